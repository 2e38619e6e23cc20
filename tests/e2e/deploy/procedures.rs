//! Runs the Docker Compose blocks in the guides as written.

use std::{fs, process::Stdio};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{checkout::pasted_again, refusal::check_reason};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::Command,
};

use super::{Project, block};

/// Sends its I/O redirections and arguments to the test, tab-separated and NUL-terminated, then reads the exit code.
const DOCKER: &str = r#"exec 3<&0 4>&1 </dev/null >/dev/null
docker() {
  local IFS=$'\t'
  exec 5<&0 6>&1
  printf '%s\t%s\0' "</proc/$BASHPID/fd/5 >>/proc/$BASHPID/fd/6" "$*" >&4
  read -r -u 3 code
  return "$code"
}
file=$(echo orders-*.backup)"#;

impl Project {
    /// Runs the block that contains these words.
    async fn follow_guide(&mut self, guide: &str, words: &str) -> Result<()> {
        self.follow(&block(guide, words)?).await
    }

    /// Runs a block of the backup guide twice, with `$cluster` set to the id of the current cluster.
    async fn follow_with_consent(&mut self, words: &str) -> Result<()> {
        let orders: Value = serde_json::from_str(&self.bazaar(&["orders", "--output", "json"]).await?)?;
        let block = block("backup.md", words)?;
        self.follow(&format!("cluster={}\n{block}{}", orders["cluster_id"], pasted_again(&block))).await
    }

    /// Runs these commands. An error ends with the block's own error messages.
    async fn follow(&mut self, commands: &str) -> Result<()> {
        let script = format!("{DOCKER}\n{commands}");
        let errors = self.directory.path().join("errors");
        let mut shell = Command::new("timeout");
        shell.current_dir(&self.directory).stderr(fs::File::create(&errors)?);
        let mut shell =
            shell.args(["200", "bash", "-ec", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut codes = shell.stdin.take().context("no input")?;
        let mut calls = BufReader::new(shell.stdout.take().context("no output")?).split(0);
        while let Some(call) = calls.next_segment().await? {
            let call = String::from_utf8(call)?;
            let (streams, call) = call.split_once('\t').context("no arguments")?;
            let result = self.docker(&call.split('\t').collect::<Vec<_>>(), streams).await;
            println!("docker {call}: {result:?}");
            codes.write_all(if result.is_ok() { b"0\n" } else { b"1\n" }).await?;
        }
        ensure!(shell.wait().await?.success(), "this block has failed:\n{script}\n{}", fs::read_to_string(errors)?);
        Ok(())
    }

    async fn docker(&mut self, arguments: &[&str], streams: &str) -> Result<()> {
        match arguments {
            ["compose", "up", .., "--detach"] => self.up().await?,
            ["compose", "run", "--rm", "-T", name, command @ ..] | ["compose", "run", "--rm", name, command @ ..] => {
                self.run(name, command, streams).await?;
            }
            ["compose", "exec", "frontend", "bazaar", rest @ ..] => drop(self.bazaar(rest).await?),
            ["compose", "exec", name, command @ ..] if command[0] == "curl" => {
                let (_, shown) = self.exec(name, command).await?;
                ensure!(shown.contains(r#""role":"#) && shown.contains(r#""events":["#), "{shown}");
            }
            ["compose", "start", name] => self.start(name).await?,
            ["compose", "kill", name] => self.kill(name).await?,
            ["compose", "stop", names @ ..] => {
                for name in names {
                    if self.running.contains_key(*name) {
                        self.kill(name).await?;
                    }
                }
            }
            ["compose", "down", "--volumes"] => {
                self.down().await?;
                fs::remove_dir_all(self.directory.path().join("volumes"))?;
            }
            _ => bail!("this test does not know the command"),
        }
        Ok(())
    }

    async fn down(&mut self) -> Result<()> {
        while let Some(name) = self.running.keys().next().cloned() {
            self.kill(&name).await?;
        }
        Ok(())
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn the_procedures_for_compose_work_and_missing_volumes_start_no_new_cluster() -> Result<()> {
    let mut project = Project::new()?;
    project.up().await?;
    project.wait_all_healthy().await?;
    project.bought("kept").await?;
    project.follow_guide("backup.md", "operator bazaar backup -").await?;
    let inside = project.run("operator", &["bazaar", "backup", "orders.backup"], "").await;
    let refusal = inside.err().context("a backup was written where it is deleted with the cluster")?;
    check_reason(&refusal.to_string(), "orders.backup.partial: Read-only file system")?;
    for _ in 0..2 {
        project.follow_guide("replicas.md", "compose stop order-2").await?;
    }
    project.bought("lost").await?;

    project.follow_with_consent("operator bazaar restore -").await?;
    ensure!(project.bought("next").await? == 2, "the old cluster is back");
    project.follow_with_consent("/data/order-?").await?;
    ensure!(project.bought("lost").await? == 2 && project.bought("last").await? == 3, "the restore was not undone");

    project.wait_all_healthy().await?;
    project.down().await?;
    for replica in ["order-1", "order-2", "order-3"] {
        fs::remove_dir_all(project.directory.path().join("volumes").join(replica))?;
    }
    let refusal = project.up().await.err().context("an empty cluster has started")?;
    ensure!(refusal.to_string().contains("has run here"), "{refusal}");

    for _ in 0..2 {
        project.follow_guide("backup.md", "down --volumes").await?;
    }
    project.wait_all_healthy().await?;
    ensure!(project.bought("next").await? == 1);
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_user_of_compose_can_start_trade_kill_the_leader_and_inspect_raft() -> Result<()> {
    let mut project = Project::new()?;
    // Unlike Docker's, these containers accept no command while they start.
    project.up().await?;
    project.wait_all_healthy().await?;
    for words in ["compose up --detach", "compose kill order-3", "/admin/raft"] {
        project.follow_guide("deploy.md", words).await?;
    }
    Ok(())
}
