//! Runs a test in a process of its own. `tests/runtime` includes this file too.
//!
//! Logs, metrics, warnings, signals, the environment and the current directory belong to the whole process, and
//! `cargo test` runs all tests in one. So a test that depends on them starts its binary again, for that test only.
//! So does a test that releases a file lock and takes it again: while a child starts, it has copies of all open files.

use std::{env, io, path::Path, process::Command, thread, time::Duration};

use parking_lot::Mutex;

const CHILD_VARIABLE: &str = "IS_CHILD_OF_TEST";
const TIMEOUT: Duration = Duration::from_secs(60);

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// Whether this process was started by [`child`].
pub(crate) fn is_child() -> bool {
    env::var_os(CHILD_VARIABLE).is_some()
}

/// The command that runs the current test again in `directory`, without the settings in the user's environment.
pub(crate) fn child(directory: &Path) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    for (name, _) in env::vars_os() {
        if ["BAZAAR_", "OTEL_", "RUST_LOG"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    // The test runner names each thread after its test.
    command.args(["--exact", thread::current().name().unwrap(), "--nocapture"]);
    command.env(CHILD_VARIABLE, "1").current_dir(directory);
    command
}

/// Runs `test` in a new process, in an empty directory. It must be the whole body of the calling test.
pub(crate) fn alone(test: impl AsyncFnOnce()) {
    alone_with(&[], test);
}

/// Like [`alone`], with these environment variables.
pub(crate) fn alone_with(variables: &[(&str, &str)], test: impl AsyncFnOnce()) {
    if is_child() {
        tracing_subscriber::fmt().without_time().with_target(false).with_ansi(false).with_writer(|| Log).init();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        return runtime.block_on(async { tokio::time::timeout(TIMEOUT, test()).await }).expect("the test is not stuck");
    }
    let directory = tempfile::tempdir().unwrap();
    let output = child(directory.path()).envs(variables.iter().copied()).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}{stderr}");
}

/// Within [`alone`], takes the log lines since the last call, such as `WARN text field=1`. It omits the level `debug`.
pub(crate) fn logged() -> Vec<String> {
    let text = String::from_utf8(std::mem::take(&mut *LOG.lock())).unwrap();
    text.lines().map(|line| line.trim().to_owned()).collect()
}

/// Polls a condition, and fails if it stays false.
pub(crate) async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.expect(what);
}

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
