//! No block of a guide stops, deletes or replaces anything after one of its commands has failed, and none leaves a
//! backup readable for other users.
//!
//! These are properties of the shell code, so the commands here only record their calls. That covers every platform and
//! every failing command. The end-to-end tests run the same blocks for real, and twice.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::project;
use regex::Regex;
use tempfile::TempDir;

const DESTRUCTIVE: &str = r"\b(rm|mv|sed -i|stop|kill|restart|reset|down|delete|restore|replace|remove|compact|renew|rotate|import|deploy install|apply --kustomize|keep)\b";

/// Records each command in the file `calls`, and fails the one in `$failing`. Like the real one, `restore -` does
/// nothing without input.
const RECORDERS: &str = r#"
record() {
  local call="$*"; call=${call//$'\n'/ }
  case $call in *' | '*) ;; *'restore - '*) read -r _ || return ;; esac
  echo "$call" >>calls
  [ "$call" != "$failing" ] && echo output
}
for name in bazaar bin/bazaar scripts/cluster bundles/deploy sudo sh ssh docker kubectl tar cp mkdir mv rm; do eval "$name() { record $name \"\$@\"; }"; done
sed() { [ "$1" != -i ] || record sed "$@"; }
for name in cat cd curl date head jq sleep tee .; do eval "$name() { :; }"; done
tr() { echo entry; }; : >client.entry; : >config/tokens.toml
echo backup >backup; file=backup; PATH=/nonexistent
"#;

/// The `sh` blocks of all guides.
fn blocks() -> Result<Vec<String>> {
    let mut blocks = Vec::new();
    for guide in fs::read_dir(project().join("docs/guides"))? {
        let text = fs::read_to_string(guide?.path())?;
        blocks.extend(text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).map(str::to_owned));
    }
    Ok(blocks)
}

/// Runs a block in a new directory, and returns that.
fn run(block: &str, failing: &str) -> Result<TempDir> {
    let directory = tempfile::tempdir()?;
    ["config", "bundles"].into_iter().try_for_each(|name| fs::create_dir(directory.path().join(name)))?;
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("{RECORDERS}{block}")]).env("failing", failing).current_dir(&directory).output()?;
    Ok(directory)
}

fn calls(block: &str, failing: &str) -> Result<Vec<String>> {
    Ok(fs::read_to_string(run(block, failing)?.path().join("calls"))?.lines().map(str::to_owned).collect())
}

#[test]
fn no_destructive_command_follows_a_failed_one() -> Result<()> {
    let destructive = Regex::new(DESTRUCTIVE)?;
    let mut count = 0;
    // The lab's `compact=true` is an exercise with curl, and deletes no order.
    for block in blocks()?.iter().filter(|block| destructive.is_match(&block.replace("compact=true", ""))) {
        count += 1;
        println!("{}", block.lines().next().unwrap_or_default());
        for failing in calls(block, "")? {
            let mut later = calls(block, &failing)?.into_iter().skip_while(|call| *call != failing).skip(1);
            let harm = later.find(|call| destructive.is_match(call));
            ensure!(harm.is_none(), "{harm:?} runs after '{failing}' has failed; join them with &&:\n{block}");
        }
    }
    ensure!(count > 30, "only {count} blocks were found");
    Ok(())
}

#[test]
fn a_backup_that_the_shell_writes_is_readable_only_by_its_owner() -> Result<()> {
    let redirects = Regex::new(r"(backup|--to) - .*>")?;
    let mut count = 0;
    for block in blocks()?.iter().filter(|block| redirects.is_match(block)) {
        let directory = run(&format!("umask 022\n{block}"), "")?;
        for file in fs::read_dir(&directory)? {
            let file = file?;
            if file.file_name().to_string_lossy().contains(".backup") {
                count += 1;
                ensure!(file.metadata()?.permissions().mode() & 0o077 == 0, "others can read the backup of:\n{block}");
            }
        }
    }
    ensure!(count >= 3, "only {count} backups were written");
    Ok(())
}
