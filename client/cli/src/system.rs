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

/// The ids of the processes that may have the environment variable `name`. One pass over all processes is much faster
/// than asking about each.
pub(crate) fn candidates_with_variable(name: &str) -> Result<Vec<u32>> {
    let system = read_processes(ProcessesToUpdate::All, UpdateKind::Always)?;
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
