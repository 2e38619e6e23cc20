//! Helpers that run the binary.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Output, Stdio},
    time::Duration,
};

use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::fake::Fake;

/// Generous, so that only a bug causes a timeout.
const TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(10);

/// The binary, isolated from the user's environment variables.
pub(crate) fn command(fake: &Fake, args: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_bazaar"));
    let own = std::env::vars_os().map(|(name, _)| name).filter(|name| name.to_string_lossy().starts_with("BAZAAR_"));
    for name in own.chain(["NO_COLOR", "CLICOLOR_FORCE"].map(Into::into)) {
        command.env_remove(name);
    }
    command.env("BAZAAR_URL", fake.url()).args(args).stdin(Stdio::null()).kill_on_drop(true);
    command
}

pub(crate) async fn in_time<T>(awaited: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, awaited).await.expect("timeout")
}

pub(crate) async fn until(mut is_true: impl FnMut() -> bool) {
    in_time(async {
        while !is_true() {
            tokio::time::sleep(PAUSE).await;
        }
    })
    .await;
}

/// Runs the binary and returns its output.
pub(crate) async fn bazaar(fake: &Fake, args: &[&str]) -> Output {
    in_time(command(fake, args).output()).await.unwrap()
}

/// An address that refuses connections. The port is reserved until the sockets are dropped.
pub(crate) async fn closed_port() -> ((TcpStream, TcpListener), SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    // macOS ignores connections to a port that is only bound, but refuses them on a connected one.
    let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = socket.connect(peer.local_addr().unwrap()).await.unwrap();
    let address = socket.local_addr().unwrap();
    ((socket, peer), address)
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Asserts that a command exited with this code and printed `hint` to stderr.
#[track_caller]
pub(crate) fn ended(output: &Output, code: i32, hint: &str) {
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(hint), "'{hint}' is missing: {stderr}");
    assert!(stderr.lines().filter(|line| line.starts_with("error: ")).count() <= 1, "{stderr}");
}

/// Writes a single-replica configuration whose addresses all point to the fake.
pub(crate) async fn cluster_of_one(fake: &Fake, directory: &Path) -> String {
    let catalog = fake.another().await;
    let service = fake.another().await;
    let admin = fake.another().await;
    write_config(directory, [catalog, service, fake.another().await, admin])
}

/// Writes a single-replica configuration with these addresses.
pub(crate) fn write_config(directory: &Path, [catalog, service, peers, admin]: [SocketAddr; 4]) -> String {
    let text = format!(
        "[catalog]\nservice = \"{catalog}\"\n\
         [[replica]]\nid = 1\nservice = \"{service}\"\npeers = \"{peers}\"\nadmin = \"{admin}\"\n"
    );
    // Marks the directory as managed by 'bazaar cluster'.
    fs::create_dir_all(directory.join("run")).unwrap();
    fs::write(directory.join("run/lock"), "").unwrap();
    let path = directory.join("cluster.toml");
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}
