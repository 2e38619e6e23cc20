//! Platform-specific code. The rest of the CLI needs only POSIX.

use std::{fs, os::unix::ffi::OsStrExt, thread::sleep, time::Duration};

use anyhow::{Context as _, Result};
use rustix::process::{getpgid, test_kill_process};
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System, UpdateKind};

/// The maximum number of attempts to read an environment, which briefly appears empty during exec.
const ENVIRONMENT_READS_MAX: usize = 20;
const ENVIRONMENT_PAUSE: Duration = Duration::from_millis(5);

/// Whether a process is running, has been paused by a signal, or has exited and released its ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Running,
    Paused,
    Exited,
}

/// Reads processes from the operating system. `environment` says whether to read their environment variables too.
fn read_processes(which: ProcessesToUpdate, environment: UpdateKind) -> Result<System> {
    let mut system = System::new().context("cannot list the processes")?;
    let details = ProcessRefreshKind::nothing().without_tasks().with_environ(environment);
    let forgets_exited = true;
    system.refresh_processes_specifics(which, forgets_exited, details);
    Ok(system)
}

/// The value of the environment variable `name` of a process.
fn variable<'a>(process: &'a Process, name: &str) -> Option<&'a str> {
    process.environ().iter().find_map(|variable| variable.to_str()?.strip_prefix(name)?.strip_prefix('='))
}

/// Our servers re-execute their binary after a restore or for a repair, and their environment looks empty for that
/// moment.
fn is_server_in_exec(process: &Process) -> bool {
    let is_server = process.name().as_bytes().starts_with(b"bazaar-");
    is_server && process.environ().is_empty() && process.status() != ProcessStatus::Zombie
}

/// On Linux, the processes whose environment this user can read. Most others are kernel threads and system services,
/// and one system call excludes each, whereas sysinfo would make dozens.
fn readable_processes() -> Option<Vec<Pid>> {
    let entries = fs::read_dir("/proc").ok().filter(|_| cfg!(target_os = "linux"))?;
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Some(pids.filter(|pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok()).collect())
}

/// The ids of the processes that may have the environment variable `name`. One pass over all processes is much faster
/// than asking about each.
pub(crate) fn candidates_with_variable(name: &str) -> Result<Vec<u32>> {
    let readable = readable_processes();
    let which = readable.as_deref().map_or(ProcessesToUpdate::All, ProcessesToUpdate::Some);
    let system = read_processes(which, UpdateKind::Always)?;
    let may_have_it = |process: &&Process| variable(process, name).is_some() || is_server_in_exec(process);
    Ok(system.processes().values().filter(may_have_it).map(|process| process.pid().as_u32()).collect())
}

/// Whether `ps` still lists a process, and not as a zombie. On macOS, that reveals a process that is in the middle of
/// exiting.
fn is_exiting(pid: Pid) -> bool {
    let listed = std::process::Command::new("/bin/ps").args(["-o", "stat=", "-p", &pid.to_string()]).output();
    listed.is_ok_and(|listed| listed.stdout.trim_ascii().first().is_some_and(|state| *state != b'Z'))
}

/// Reads the state of a process. A process that is exiting counts as running until it has released its ports.
pub(crate) fn process_state(pid: u32) -> Result<ProcessState> {
    let pid = Pid::from_u32(pid);
    // Linux reports the state of the main thread only. Another thread may still be blocked on disk I/O and keep the
    // ports open, so a zombie counts as exited only if it has no other threads.
    let has_other_threads = || fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1);
    Ok(match read_processes(ProcessesToUpdate::Some(&[pid]), UpdateKind::Never)?.process(pid).map(Process::status) {
        // macOS hides a process as soon as it starts exiting, before it has closed its ports.
        None if cfg!(target_os = "macos") && is_exiting(pid) => ProcessState::Running,
        None => ProcessState::Exited,
        Some(ProcessStatus::Zombie | ProcessStatus::Dead) if !has_other_threads() => ProcessState::Exited,
        Some(ProcessStatus::Stop) => ProcessState::Paused,
        Some(_) => ProcessState::Running,
    })
}

/// Whether a process has been stopped by a signal, such as that of Ctrl-Z.
pub(crate) fn is_suspended(pid: u32) -> bool {
    process_state(pid).is_ok_and(|state| state == ProcessState::Paused)
}

/// Reads the environment variable `name` of another process.
///
/// Returns `None` unless this user may signal the process and it leads its process group. The second condition excludes
/// the children of a server, which have inherited the variable.
pub(crate) fn variable_of_group_leader(pid: u32, name: &str) -> Result<Option<String>> {
    let Some(id) = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw) else { return Ok(None) };
    // Skip container processes, which Linux also shows: for them, the same path means a different directory. Also skip
    // processes that this user may not signal.
    if !shares_namespace(pid, "pid") || test_kill_process(id).is_err() {
        return Ok(None);
    }
    let pid = Pid::from_u32(pid);
    for _ in 0..ENVIRONMENT_READS_MAX {
        let system = read_processes(ProcessesToUpdate::Some(&[pid]), UpdateKind::Always)?;
        let Some(process) = system.process(pid) else { break };
        if let Some(value) = variable(process, name) {
            return Ok(if getpgid(Some(id)) == Ok(id) { Some(value.to_owned()) } else { None });
        }
        if !is_server_in_exec(process) {
            break;
        }
        sleep(ENVIRONMENT_PAUSE);
    }
    Ok(None)
}

/// Whether a process is in the same Linux namespace as the CLI. `kind` is the kind of namespace, such as `net` or
/// `pid`. On other systems, this is always true.
pub(crate) fn shares_namespace(pid: u32, kind: &str) -> bool {
    fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok() == fs::read_link(format!("/proc/self/ns/{kind}")).ok()
}

/// Whether SIGHUP is ignored, as under `nohup`.
pub(crate) fn ignores_hangup() -> bool {
    if cfg!(target_os = "linux") {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        // `SigIgn` is a hexadecimal mask of the ignored signals. Bit 0 is signal 1, SIGHUP.
        ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
    } else {
        // Have a shell send SIGHUP to itself. A child inherits ignored signals, so the shell survives only if this
        // process ignores SIGHUP.
        std::process::Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).status().is_ok_and(|end| end.success())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{
        io::{Read, Write},
        os::unix::{fs::symlink, process::CommandExt},
        process::{Child, Command, Stdio},
        time::Instant,
    };

    use rustix::process::{Signal, kill_process};

    use super::*;

    const NAME: &str = "MARK_OF_A_TEST";

    /// A shell that waits for input. It is killed when it is dropped.
    struct Shell(Child);

    impl Shell {
        /// Starts it under this name, with no other variables than these.
        fn start(name: &str, variables: &[(&str, &str)]) -> Self {
            let directory = tempfile::tempdir().unwrap();
            let program = directory.path().join(name);
            symlink("/bin/sh", &program).unwrap();
            let mut command = Command::new(program);
            command.arg0("sh").env_clear().envs(variables.iter().copied()).process_group(0);
            let mut shell = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
            // Its reply shows that exec is over.
            shell.0.stdin.as_mut().unwrap().write_all(b"echo\n").unwrap();
            shell.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            shell
        }

        fn signal_and_await(&self, signal: Signal, state: ProcessState) {
            kill_process(rustix::process::Pid::from_child(&self.0), signal).unwrap();
            let began = Instant::now();
            while process_state(self.0.id()).unwrap() != state {
                assert!(began.elapsed() < Duration::from_secs(60), "the shell never became {state:?}");
                sleep(ENVIRONMENT_PAUSE);
            }
        }
    }

    impl Drop for Shell {
        fn drop(&mut self) {
            self.0.kill().and_then(|()| self.0.wait()).unwrap();
        }
    }

    #[test]
    fn a_process_is_running_paused_or_has_exited_even_before_it_is_reaped() {
        let mut shell = Shell::start("shell", &[]);
        let pid = shell.0.id();
        assert_eq!((process_state(pid).unwrap(), is_suspended(pid)), (ProcessState::Running, false));
        shell.signal_and_await(Signal::STOP, ProcessState::Paused);
        assert!(is_suspended(pid));
        shell.signal_and_await(Signal::KILL, ProcessState::Exited);
        shell.0.wait().unwrap();
        assert_eq!(process_state(pid).unwrap(), ProcessState::Exited);
    }

    #[test]
    fn a_candidate_has_the_variable_or_is_a_live_server_without_an_environment() {
        let shells = [
            Shell::start("shell", &[(NAME, "a=b")]),
            Shell::start("bazaar-in-exec", &[]),
            Shell::start("bazaar-other", &[(&format!("{NAME}_TOO"), "a")]),
            Shell::start("shell", &[]),
            Shell::start("bazaar-zombie", &[]),
        ];
        shells[4].signal_and_await(Signal::KILL, ProcessState::Exited);
        let pids = shells.each_ref().map(|shell| shell.0.id());
        let candidates = candidates_with_variable(NAME).unwrap();
        assert_eq!(pids.map(|pid| candidates.contains(&pid)), [true, true, false, false, false]);
        assert_eq!(variable_of_group_leader(pids[0], NAME).unwrap().as_deref(), Some("a=b"));
        assert_eq!(variable_of_group_leader(pids[2], NAME).unwrap(), None);
        assert!(shares_namespace(pids[0], "pid") && !shares_namespace(u32::MAX, "pid"));
    }
}
