//! Starts child processes that exit with this process.

use std::{ffi::OsStr, path::Path, process::Output, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::process::Process;
use tokio::{process::Command, time::timeout};

/// Replaces the shell with the binary, in an empty environment so that the user's settings do not change the results.
/// Exits instead if the parent exited before setpriv could set the parent-death signal.
const EXEC_SCRIPT: &str = r#"[ "$PPID" = "$0" ] && exec env -i "$@""#;

/// The command that starts every child. The kernel kills the child when this process exits. Root can switch the user.
pub fn wrapper(user: Option<&str>) -> Vec<String> {
    let own = std::process::id().to_string();
    let switch = user.map_or(vec![], |user| vec!["--reuid", user, "--regid", user, "--clear-groups"]);
    let words = ["setpriv"].into_iter().chain(switch).chain(["--pdeathsig", "KILL", "sh", "-c", EXEC_SCRIPT, &own]);
    words.map(str::to_owned).collect()
}

/// Starts a command in the background and writes its output to `log`.
pub fn start<A: AsRef<OsStr>>(
    wrapper: &[String],
    program: &Path,
    arguments: impl IntoIterator<Item = A>,
    log: &Path,
) -> Result<Process> {
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    Process::start_wrapped(&wrapper, &program.to_string_lossy(), arguments, log)
}

/// Runs a command to completion; kills it after `limit`.
pub async fn output<A: AsRef<OsStr>>(
    wrapper: &[String],
    program: &Path,
    arguments: impl IntoIterator<Item = A>,
    limit: Duration,
) -> Result<Output> {
    let (first, rest) = wrapper.split_first().context("the wrapper command is empty")?;
    let mut command = Command::new(first);
    // The child's user may have no access to the current directory.
    command.args(rest).arg(program).args(arguments).current_dir("/").kill_on_drop(true);
    let name = program.display();
    let ended =
        timeout(limit, command.output()).await.with_context(|| format!("{name} did not finish within {limit:?}"))?;
    ended.with_context(|| format!("cannot start {name}"))
}

/// Like [`output`], but fails if the command does; returns its stdout.
pub async fn succeeds<A: AsRef<OsStr>>(
    wrapper: &[String],
    program: &Path,
    arguments: impl IntoIterator<Item = A>,
    limit: Duration,
) -> Result<String> {
    let ended = output(wrapper, program, arguments, limit).await?;
    let stderr = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "{} exited with {}: {}", program.display(), ended.status, stderr.trim());
    Ok(String::from_utf8(ended.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs setpriv")]
    async fn a_child_has_only_the_given_variables() {
        let printed = succeeds(&wrapper(None), Path::new("A=b"), ["/usr/bin/env"], LIMIT).await.unwrap();
        assert_eq!(printed, "A=b\n");
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs setpriv")]
    async fn a_child_exits_if_its_parent_has_ended() {
        let mut words = wrapper(None);
        *words.last_mut().unwrap() = "1".into();
        assert!(!output(&words, Path::new("/bin/true"), [""; 0], LIMIT).await.unwrap().status.success());
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs setpriv")]
    async fn the_error_of_a_failed_program_has_its_output() {
        let error = succeeds(&wrapper(None), Path::new("/bin/sh"), ["-c", "echo no luck >&2; exit 3"], LIMIT).await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains("no luck") && error.contains("exit status: 3"), "{error}");
    }
}
