//! What `bazaar cluster` does without a running process.

use std::{
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
    process::{Output, Stdio},
};

use bazaar_runtime::security::auth::tokens::hash;
use futures::future::join_all;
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
    _ports: [((TcpStream, TcpListener), SocketAddr); 7],
}

impl Stopped {
    async fn new() -> Self {
        // On the file system of the binary, so that it can have a hard link to it.
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let ports: [_; 7] = join_all([(); 7].map(|()| closed_port())).await.try_into().unwrap();
        let [public, internal, admin, others @ ..] = ports.each_ref().map(|(_, address)| *address);
        let config = write_config(directory.path(), others);
        // A stop looks for a frontend that was started by hand, and the default ports may belong to another cluster.
        let frontend = format!("[frontend]\npublic = '{public}'\ninternal = '{internal}'\nadmin = '{admin}'\n");
        fs::write(&config, frontend + &fs::read_to_string(&config).unwrap()).unwrap();
        let this = Self { fake: Fake::start().await, directory, config, _ports: ports };
        fs::create_dir(this.path("log")).unwrap();
        fs::write(this.log(), "first\n").unwrap();
        this
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn data(&self) -> String {
        self.directory.path().canonicalize().unwrap().display().to_string()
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
    ended(&cluster.run("replace 9").await, 2, "unknown replica 9");
    fs::write(cluster.path("bootstrapped"), "").unwrap();
    ended(&cluster.run("replace 1").await, 3, "there is no leader");
}

#[tokio::test]
async fn logs_prints_the_whole_file_and_waits_for_more_only_with_follow() {
    let cluster = Stopped::new().await;
    ended(&cluster.run("logs 1").await, 1, &format!("replica-1 was never started in {}\n", cluster.data()));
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
        let question = format!("This stops the cluster in {}, and deletes all its orders", cluster.data());
        assert!(text(&output.stdout).contains(&question), "{output:?}");
        assert!(text(&output.stdout).contains("? [y/N] "), "{output:?}");
    }
}

#[tokio::test]
async fn the_configuration_of_other_machines_controls_nothing_here() {
    let cluster = Stopped::new().await;
    fs::write(cluster.path("operator.toml"), "").unwrap();
    for line in ["start", "stop", "kill 1", "reset --yes"] {
        let output = cluster.run(line).await;
        ended(&output, 2, &format!("those of {} run on others", cluster.config));
        ended(&output, 2, "bazaar status --url ");
    }
    assert!(cluster.log().exists());
}

#[tokio::test]
async fn secure_does_not_replace_the_credentials_of_the_configuration() {
    let cluster = Stopped::new().await;
    let config = fs::read_to_string(&cluster.config).unwrap();
    for own in ["[auth]\ntokens = 'tokens.toml'\n", "[tls]\nca = 'ca.pem'\ncertificate = 'own.pem'\nkey = 'own.key'\n"]
    {
        fs::write(&cluster.config, format!("{config}{own}")).unwrap();
        let both = format!(
            "cluster.toml has [tls] or [auth], but a cluster with --secure uses {}/cluster-credentials;",
            cluster.data()
        );
        ended(&cluster.run("start --secure").await, 1, &both);
        assert!(!cluster.path("cluster-credentials").exists());
    }
    assert!(cluster.log().exists(), "the refused start has deleted what it had not created");
}

#[tokio::test]
async fn a_secure_cluster_keeps_its_ca_and_its_token_until_a_reset() {
    let cluster = Stopped::new().await;
    let read = |file: &str| fs::read(cluster.path("cluster-credentials").join(file)).ok();
    // Without the servers beside it, a start ends after its preparations.
    fs::hard_link(env!("CARGO_BIN_EXE_bazaar"), cluster.path("bazaar")).unwrap();
    let start = async |line| {
        let output = in_time(Command::new(cluster.path("bazaar")).args(cluster.arguments(line)).output()).await;
        ended(&output.unwrap(), 1, "not found; install all bazaar binaries");
    };
    // What an interrupted start has left.
    fs::create_dir(cluster.path("cluster-credentials.new")).unwrap();
    fs::write(cluster.path("cluster-credentials.new/client.token"), "").unwrap();
    start("start --secure").await;
    for name in ["cluster-credentials", "cluster-credentials/client.token", "cluster-credentials/env"] {
        assert_eq!(fs::metadata(cluster.path(name)).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    let lasting = || ["ca.pem", "client.token", "tokens.toml"].map(|file| read(file).unwrap());
    let first = lasting();
    let [_, token, entry] = first.each_ref().map(|bytes| text(bytes));
    let scopes = r#"["trade", "manage", "admin"]"#;
    assert_eq!(entry, format!("[[token]]\nname = \"local\"\nhash = \"{}\"\nscopes = {scopes}\n", hash(&token)));
    let certificate = read("catalog.pem");
    let script =
        r#". "$0" && cat "$BAZAAR_CA" "$BAZAAR_CERTIFICATE" "$BAZAAR_CERTIFICATE_KEY" && printf %s "$BAZAAR_TOKEN""#;
    let mut shell = Command::new("sh");
    let loaded = in_time(shell.args(["-c", script]).arg(cluster.path("cluster-credentials/env")).output()).await;
    let files = ["ca.pem", "operator.pem", "operator.key", "client.token"].map(|file| read(file).unwrap());
    assert_eq!(text(&loaded.unwrap().stdout), text(&files.concat()));

    // A command for one process issues certificates only if one is missing.
    let unstarted = format!("{} has no cluster yet; start it first", cluster.data());
    let replace = async || ended(&cluster.run("replace 1").await, 1, &unstarted);
    replace().await;
    assert_eq!(read("catalog.pem"), certificate);
    start("start").await;
    assert_ne!(read("catalog.pem"), certificate);
    fs::remove_file(cluster.path("cluster-credentials/replica-1.pem")).unwrap();
    replace().await;
    assert!(read("replica-1.pem").is_some() && lasting() == first);

    let output = cluster.run("reset --yes").await;
    ended(&output, 0, "run: unset BAZAAR_CA BAZAAR_CERTIFICATE BAZAAR_CERTIFICATE_KEY BAZAAR_TOKEN\n");
    assert!(text(&output.stdout).ends_with(" --secure\n") && !cluster.path("cluster-credentials").exists());
}

#[tokio::test]
async fn a_reset_deletes_data_that_no_start_has_used_and_creates_no_directory() {
    let cluster = Stopped::new().await;
    fs::remove_dir_all(cluster.path("run")).unwrap();
    let output = cluster.run("reset").await;
    assert_eq!(
        text(&output.stdout),
        format!("no cluster is running in {}; there is no data to delete\n", cluster.data())
    );
    assert!(!cluster.path("run").exists());
    let output = cluster.run("kill 1").await;
    let data = fs::canonicalize(&cluster.directory).unwrap();
    ended(&output, 3, &format!("no cluster in {}; check --data", data.display()));
    ended(&output, 3, "bazaar cluster start --data ");

    fs::create_dir(cluster.path("replica-1")).unwrap();
    fs::write(cluster.path("replica-1/BAZAAR"), "").unwrap();
    ended(&cluster.run("reset").await, 2, "confirm it with --yes");
    let output = cluster.run("reset --yes").await;
    assert!(output.status.success() && !cluster.path("replica-1").exists(), "{output:?}");
    assert!(text(&output.stdout).starts_with(&format!("deleted the cluster in {}; ", cluster.data())), "{output:?}");
    assert!(!text(&output.stdout).contains("--secure") && !text(&output.stderr).contains("unset"), "{output:?}");
}

#[tokio::test]
async fn a_stop_or_a_reset_says_once_that_it_waits_for_another_command() {
    for words in ["stop", "reset --yes"] {
        let cluster = Stopped::new().await;
        let lock = File::open(cluster.path("run/lock")).unwrap();
        lock.lock().unwrap();
        let mut waiting = command(&cluster.fake, &cluster.arguments(words));
        let mut child = waiting.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let data = fs::canonicalize(&cluster.directory).unwrap();
        let note = format!("waiting for another command on the cluster in {}", data.display());
        assert_eq!(in_time(lines.next_line()).await.unwrap(), Some(note));
        // A command that needs no lock works meanwhile.
        ended(&cluster.run("kill 9").await, 2, "unknown replica 9");
        assert!(cluster.log().exists(), "{words}");
        lock.unlock().unwrap();
        while let Some(line) = in_time(lines.next_line()).await.unwrap() {
            assert!(!line.contains("another command"), "{line}");
        }
        assert!(in_time(child.wait()).await.unwrap().success());
    }
}

#[tokio::test]
async fn a_start_needs_the_servers_of_its_own_release_beside_it() {
    let cluster = Stopped::new().await;
    fs::hard_link(env!("CARGO_BIN_EXE_bazaar"), cluster.path("bazaar")).unwrap();
    let start =
        async || in_time(Command::new(cluster.path("bazaar")).args(cluster.arguments("start")).output()).await.unwrap();
    let servers = ["bazaar-order-raft", "bazaar-catalog", "bazaar-frontend"];
    // They are checked at the same time, so any of them can be the first to fail.
    let blames_a_server = async |reason| {
        let output = start().await;
        ended(&output, 1, reason);
        assert!(servers.iter().any(|name| text(&output.stderr).contains(&format!("/{name} {reason}"))), "{output:?}");
    };
    blames_a_server("not found; install all bazaar binaries in the same directory").await;
    for server in servers {
        symlink("/bin/echo", cluster.path(server)).unwrap();
    }
    blames_a_server("is from a different release than this CLI").await;
}
