//! `bazaar cluster` with running processes. Shells stand in for them, and a [`Scripted`] cluster responds for them.

mod start;
mod verbs;

use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::PathBuf,
    process::{Output, Stdio},
};

use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::process::start::LABEL_VARIABLE;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
};

use super::scripted::Scripted;
use crate::support::in_time;

const ALL: [&str; 5] = ["replica-1", "replica-2", "replica-3", "catalog", "frontend"];

/// Each server binary. It reads its listeners from a file, logs its arguments, and ends with the test.
const SERVER: &str = r#"#!/bin/sh
case $1$2 in
  --id*) name=replica-$2 ;;
  --instance1) name=frontend ;;
  --instance*) name=frontend-$2 ;;
  *) name=catalog ;;
esac
case $* in *--check) exec cat $name.listeners ;; esac
echo "$*"
while [ -e cluster.toml ]; do sleep 1; done
"#;

struct Local {
    scripted: Scripted,
    config: ClusterConfig,
    data: PathBuf,
    binaries: TempDir,
    children: Vec<Child>,
}

impl Local {
    /// A cluster that was started before, and of which these processes run. The others seem to run by hand.
    async fn with(names: &[&str]) -> Self {
        let scripted = Scripted::start().await;
        let config = ClusterConfig::parse(&fs::read_to_string(scripted.path("cluster.toml")).unwrap()).unwrap();
        // On the file system of the binary, so that it can have a hard link to it.
        let binaries = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        fs::hard_link(env!("CARGO_BIN_EXE_bazaar"), binaries.path().join("bazaar")).unwrap();
        // If this process wrote the script, a concurrent test could inherit the open file, and Linux would not run it.
        let install = ["-c", "printf %s \"$0\" >server && chmod +x server", SERVER];
        assert!(Command::new("sh").args(install).current_dir(&binaries).status().await.unwrap().success());
        for server in ["bazaar-order-raft", "bazaar-catalog", "bazaar-frontend"] {
            symlink("server", binaries.path().join(server)).unwrap();
        }
        let data = scripted.path("").canonicalize().unwrap().join("data");
        ["run", "log"].iter().for_each(|name| fs::create_dir_all(data.join(name)).unwrap());
        ["run/lock", "bootstrapped"].iter().for_each(|name| fs::write(data.join(name), "").unwrap());

        let mut this = Self { scripted, config, data, binaries, children: Vec::new() };
        for it in &this.config.replicas {
            this.listens(&format!("replica-{}", it.id), &format!("service {}\npeers {}", it.service, it.peers));
        }
        this.listens("catalog", &format!("service {}", this.config.catalog.service));
        let frontend = &this.config.frontend;
        this.listens("frontend", &format!("public {}\nadmin {}", frontend.public, frontend.admin));
        for name in names {
            this.start(this.label(name)).await;
        }
        this
    }

    /// Sets what the server of a process prints with `--check`.
    fn listens(&self, name: &str, lines: &str) {
        fs::write(self.scripted.path(&format!("{name}.listeners")), lines).unwrap();
    }

    /// The label that the process would get now.
    fn label(&self, name: &str) -> Value {
        let read = |file: &str| fs::read_to_string(self.scripted.path(file)).unwrap();
        let listeners = read(&format!("{name}.listeners"));
        let listeners = listeners.lines().filter_map(|line| line.split_once(' '));
        let listener = |(listener, address)| json!({"process": name, "listener": listener, "address": address});
        json!({
            "name": name,
            "data": self.data,
            "data_inode": fs::metadata(&self.data).unwrap().ino(),
            "config": self.scripted.path("cluster.toml"),
            "config_text": read("cluster.toml"),
            "binary_modified": fs::metadata(self.binaries.path().join("server")).unwrap().modified().unwrap(),
            "listeners": Vec::from_iter(listeners.map(listener)),
        })
    }

    /// Starts a stand-in, as an earlier command would have.
    async fn start(&mut self, label: Value) {
        let mut shell = Command::new("sh");
        shell.args(["-c", "trap '' USR1 USR2; echo; read line"]).env(LABEL_VARIABLE, label.to_string());
        shell.process_group(0).kill_on_drop(true).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        child.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let pid_file = self.data.join(format!("run/{}.pid", label["name"].as_str().unwrap()));
        fs::write(pid_file, child.id().unwrap().to_string()).unwrap();
        self.children.push(child);
    }

    /// Whether each stand-in still runs, in the order of their start.
    fn alive(&mut self) -> Vec<bool> {
        self.children.iter_mut().map(|child| child.try_wait().unwrap().is_none()).collect()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(self.binaries.path().join("bazaar"));
        command.args(line.split(' ')).args(["--config", "cluster.toml"]).current_dir(self.scripted.path(""));
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    async fn run(&self, line: &str) -> Output {
        in_time(self.command(line).output()).await.unwrap()
    }
}
