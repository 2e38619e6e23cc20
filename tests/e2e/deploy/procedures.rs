//! Runs the Docker Compose blocks in the guides as written.

use std::{fs, process::Stdio};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{refusal::check_reason, wait_until};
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
export -f docker
file=$(echo orders-*.backup)"#;

impl Project {
    /// Runs the block that contains these words.
    async fn follow_guide(&mut self, guide: &str, words: &str) -> Result<()> {
        self.follow_until(&block(guide, words)?, |_| false).await
    }

    /// Runs the guide's restore, which must refuse to lose one order. Returns the same command with consent.
    async fn restore_with_consent(&mut self) -> Result<String> {
        let restore = block("backup.md", "compose/restore")?;
        let refusal = self.follow_until(&restore, |_| false).await.err().context("the restore needed no consent")?;
        check_reason(&refusal.to_string(), "did not stop any replicas")?;
        let output = self.engine.output("operator");
        let (_, said) = output.rsplit_once("1 acknowledged order of cluster").with_context(|| output.clone())?;
        let flag = said.lines().next().and_then(|line| line.split("add: ").nth(1)).context("no flag")?;
        Ok(format!("{} {flag}", restore.trim_end()))
    }

    /// Runs these commands. A Docker call whose arguments match `is_interrupted` takes effect but reports failure. An
    /// error ends with the block's own error messages.
    async fn follow_until(&mut self, commands: &str, is_interrupted: fn(&str) -> bool) -> Result<()> {
        let scripts = format!("'{}'/deploy/", bazaar_harness::project().display());
        let script = format!("{DOCKER}\n{}", commands.replace("deploy/", &scripts));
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
            codes.write_all(if result.is_ok() && !is_interrupted(call) { b"0\n" } else { b"1\n" }).await?;
        }
        ensure!(shell.wait().await?.success(), "this block has failed:\n{script}\n{}", fs::read_to_string(errors)?);
        Ok(())
    }

    async fn docker(&mut self, arguments: &[&str], streams: &str) -> Result<()> {
        match arguments {
            ["compose", "up", .., "--detach"] => self.up().await?,
            // The restore script keeps a container of this service. Here, each command gets its own.
            ["compose", "run", "--rm", "--detach", .., "operator", "sleep", "infinity"] | ["rm", "--force", ..] => {}
            ["exec", "--interactive", _, command @ ..] => drop(self.run("operator", command, streams).await?),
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
    project.follow_guide("replicas.md", "compose stop order-2").await?;
    project.bought("lost").await?;

    let restore = project.restore_with_consent().await?;
    let interrupted = project.follow_until(&restore, |call| call.contains("\tstop\torder-1"));
    check_reason(&interrupted.await.err().context("the restore went on")?.to_string(), "run it again")?;
    for replica in ["order-1", "order-2", "order-3"] {
        project.start(replica).await?;
        project.container(replica)?.wait().await.context("a replica runs during a restore")?;
        project.running.remove(replica);
        check_reason(&project.engine.output(replica), "a restore is not finished")?;
    }
    project.follow_until(&restore, |_| false).await?;
    let number = wait_until("the restored cluster trades", || async { project.bought("next").await.ok() }).await?;
    ensure!(number == 2, "the old cluster is back");

    // Once the replicas may start, a rerun must keep their trades.
    let restore = project.restore_with_consent().await?;
    let interrupted = project.follow_until(&restore, |call| call.contains("\tup\t"));
    check_reason(&interrupted.await.err().context("the restore went on")?.to_string(), "run it again")?;
    let number = wait_until("the restored cluster trades", || async { project.bought("early").await.ok() }).await?;
    ensure!(number == 2, "the cluster of the first restore is back");
    // Once the marker may be gone, the script must not ask for another rerun.
    let interrupted = project.follow_until(&restore, |call| call.contains("rm -f order-?/restore-placed; sync"));
    check_reason(&interrupted.await.err().context("the restore went on")?.to_string(), "do not restore again")?;
    let number = wait_until("the restored cluster trades", || async { project.bought("last").await.ok() }).await?;
    ensure!(number == 3, "the repetition has lost a trade");

    project.wait_all_healthy().await?;
    project.down().await?;
    for replica in ["order-1", "order-2", "order-3"] {
        fs::remove_dir_all(project.directory.path().join("volumes").join(replica))?;
    }
    let refusal = project.up().await.err().context("an empty cluster has started")?;
    ensure!(refusal.to_string().contains("has run here"), "{refusal}");

    project.follow_guide("backup.md", "down --volumes").await?;
    project.wait_all_healthy().await?;
    ensure!(project.bought("next").await? == 1);
    Ok(())
}

#[test]
fn a_restore_under_compose_keeps_a_second_one_out_and_gives_a_hint_after_a_signal() -> Result<()> {
    // In the exported function, $0 and $$ are those of the restore script. A directory stands for the named container.
    let script = r#"docker() {
          case $* in
            *--name*) mkdir "$CONTAINERS/restore" ;;
            rm*) rmdir "$CONTAINERS/restore" ;;
            'compose stop order'*) [ -n "${INNER:-}" ] || INNER=yes "$0" README.md || :; kill $$ ;;
          esac
        }
        export -f docker
        deploy/compose/restore README.md"#;
    let containers = tempfile::tempdir()?;
    let mut shell = std::process::Command::new("bash");
    shell.args(["-c", script]).current_dir(bazaar_harness::project()).env("CONTAINERS", containers.path());
    let errors = String::from_utf8(shell.output()?.stderr)?;
    check_reason(&errors, "cannot acquire the lock")?;
    check_reason(&errors, "run it again")?;
    ensure!(fs::read_dir(&containers)?.next().is_none(), "the lock is left");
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
