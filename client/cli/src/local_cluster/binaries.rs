//! Runs the server binaries, which are installed beside this one.

use std::{
    ffi::OsString,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::{Output, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;
use tokio::process::Command;

/// The path of a sibling binary. All of them are installed in one directory.
pub(crate) fn path_of(program: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe().context("cannot find the path of this binary")?.with_file_name(program))
}

/// Runs a binary to completion and collects its output.
pub(crate) async fn run(program: &Path, arguments: &[OsString]) -> Result<Output> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    match command.output().await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("{} not found; install all bazaar binaries in the same directory", program.display())
        }
        output => output.with_context(|| format!("cannot run {}", program.display())),
    }
}

/// Says why a child process failed: its first `error:` line, or else all of its stderr, or else its exit
/// status.
pub(crate) fn first_error(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let error = stderr.lines().find_map(|line| line.strip_prefix("error: ")).unwrap_or(stderr.trim());
    if error.is_empty() { output.status.to_string() } else { error.to_owned() }
}

/// Runs `bazaar-order-raft` for an offline job such as `recover`, and parses the JSON that it prints. Only that binary
/// can read and write the databases of stopped replicas.
pub(crate) async fn run_job<T: DeserializeOwned>(arguments: &[OsString]) -> Result<T> {
    let program = path_of("bazaar-order-raft")?;
    let output = run(&program, arguments).await?;
    ensure!(output.status.success(), first_error(&output));
    serde_json::from_slice(&output.stdout).with_context(|| other_version(&program))
}

/// The error message for a binary whose output cannot be parsed, which suggests that it is from another release.
pub(crate) fn other_version(program: &Path) -> String {
    format!("{} is from a different release than this CLI", program.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failure_is_explained_by_the_first_error_or_else_by_what_is_known() {
        for (stderr, reason) in [
            ("note: a\nerror: first\nerror: second\n", "first"),
            ("panicked\nat main\n", "panicked\nat main"),
            ("\n", "exit status: 7"),
        ] {
            let arguments = ["-c", "printf %s \"$0\" >&2; exit 7", stderr].map(Into::into);
            assert_eq!(first_error(&run(Path::new("/bin/sh"), &arguments).await.unwrap()), reason);
        }
    }

    #[tokio::test]
    async fn a_file_that_cannot_be_executed_is_not_called_missing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = run(file.path(), &[]).await.unwrap_err();
        assert_eq!(error.to_string(), format!("cannot run {}", file.path().display()));
    }
}
