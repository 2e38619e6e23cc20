//! What `bazaar cluster` does without a running process.

use std::{
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Output, Stdio},
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::{TcpListener, TcpStream},
    process::Command,
};

use crate::{
    fake::Fake,
    support::{closed_port, command, ended, in_time, text, write_config},
};

/// The directory of a stopped cluster, with the log of its catalog.
struct Stopped {
    fake: Fake,
    directory: TempDir,
    config: String,
    _ports: [((TcpStream, TcpListener), SocketAddr); 4],
}

impl Stopped {
    async fn new() -> Self {
        // On the file system of the binary, so that it can have a hard link to it.
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let ports = [closed_port().await, closed_port().await, closed_port().await, closed_port().await];
        let config = write_config(directory.path(), ports.each_ref().map(|(_, address)| *address));
        let this = Self { fake: Fake::start().await, directory, config, _ports: ports };
        fs::create_dir(this.path("log")).unwrap();
        fs::write(this.log(), "first\n").unwrap();
        this
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn log(&self) -> PathBuf {
        self.path("log/catalog.log")
    }

    fn arguments<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let data = self.directory.path().to_str().unwrap();
        ["cluster", "--config", &self.config, "--data", data].into_iter().chain(line.split(' ')).collect()
    }

    async fn run(&self, line: &str) -> Output {
        in_time(command(&self.fake, &self.arguments(line)).output()).await.unwrap()
    }
}

#[tokio::test]
async fn a_stopped_cluster_has_no_status_and_nothing_to_compact() {
    let cluster = Stopped::new().await;
    ended(&cluster.run("status").await, 3, "no cluster is running in");
    ended(&cluster.run("compact").await, 3, "all replicas are stopped or paused");
    ended(&cluster.run("replace catalog").await, 2, "only a replica can be replaced");
}

#[tokio::test]
async fn logs_prints_the_whole_file_and_waits_for_more_only_with_follow() {
    let cluster = Stopped::new().await;
    ended(&cluster.run("logs 1").await, 1, "replica-1 was never started");
    // More than `tail` prints by default.
    let content = "earlier\n".repeat(50);
    fs::write(cluster.log(), &content).unwrap();
    let output = cluster.run("logs catalog").await;
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), content));

    fs::write(cluster.log(), "first\n").unwrap();
    let mut follow = command(&cluster.fake, &cluster.arguments("logs catalog --follow"));
    let mut child = follow.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(in_time(lines.next_line()).await.unwrap().unwrap(), "first");
    File::options().append(true).open(cluster.log()).unwrap().write_all(b"second\n").unwrap();
    assert_eq!(in_time(lines.next_line()).await.unwrap().unwrap(), "second");
}

/// `script` gives the command a terminal.
#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs script of util-linux")]
async fn on_a_terminal_a_reset_deletes_only_after_a_yes() {
    let cluster = Stopped::new().await;
    let arguments = cluster.arguments("reset").join("' '");
    for (reply, code, said) in [("", 2, "not confirmed"), ("n", 2, "not confirmed"), ("y", 0, "deleted the cluster")] {
        let line = format!("echo {reply} | script -qec \"'{}' '{arguments}'\" /dev/null", env!("CARGO_BIN_EXE_bazaar"));
        let output = in_time(Command::new("sh").args(["-c", &line]).output()).await.unwrap();
        assert_eq!((output.status.code(), cluster.log().exists()), (Some(code), code != 0), "{output:?}");
        assert!(text(&output.stdout).contains(said), "{output:?}");
    }
}

#[tokio::test]
async fn the_configuration_of_other_machines_controls_nothing_here() {
    let cluster = Stopped::new().await;
    fs::write(cluster.path("operator.toml"), "").unwrap();
    for line in ["start", "stop", "kill 1", "reset --yes"] {
        ended(&cluster.run(line).await, 2, "run on others");
    }
    assert!(cluster.log().exists());
}

#[tokio::test]
async fn secure_does_not_replace_the_tokens_of_the_configuration() {
    let cluster = Stopped::new().await;
    let config = fs::read_to_string(&cluster.config).unwrap();
    fs::write(&cluster.config, config + "[auth]\ntokens = \"tokens.toml\"\n").unwrap();
    ended(&cluster.run("start --secure").await, 1, "has [tls] or [auth], but a cluster with --secure uses");
    assert!(!cluster.path("cluster-credentials").exists());
}

#[tokio::test]
async fn a_start_needs_the_servers_of_its_own_release_beside_it() {
    let cluster = Stopped::new().await;
    fs::hard_link(env!("CARGO_BIN_EXE_bazaar"), cluster.path("bazaar")).unwrap();
    let start =
        async || in_time(Command::new(cluster.path("bazaar")).args(cluster.arguments("start")).output()).await.unwrap();
    ended(&start().await, 1, "not found; install all bazaar binaries in the same directory");
    for server in ["bazaar-order-raft", "bazaar-catalog", "bazaar-frontend"] {
        symlink("/bin/echo", cluster.path(server)).unwrap();
    }
    ended(&start().await, 1, "is from a different release than this CLI");
}
