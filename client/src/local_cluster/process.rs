//! Finds and signals processes safely, although the system reuses pids.

use std::{
    fmt,
    fs::{self, File},
    io::{ErrorKind, Read},
    os::fd::OwnedFd,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bazaar_service::listener_line;
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process},
};
use tokio::time::{sleep, timeout};

use super::names::{Listener, Name};
use crate::output::terminal::print_note;

/// The environment variable with the data directory, set in every process of a cluster.
pub(crate) const DATA_VARIABLE: &str = "BAZAAR_CLUSTER";
/// How long a process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(5);

/// What is written down about a process when it starts. Its first line is the pid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) pid: i32,
    /// See [`Status::started`].
    started: String,
    /// The addresses at the start of the process. The configuration may have changed since.
    pub(crate) listeners: Vec<Listener>,
}

impl Record {
    pub(crate) fn new(pid: u32, listeners: Vec<Listener>) -> Result<Self> {
        let pid = i32::try_from(pid)?;
        let status = Status::of(pid)?.context("the process exited immediately")?;
        Ok(Self { pid, started: status.started, listeners })
    }

    pub(crate) fn parse(name: Name, text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let pid = lines.next()?.trim().parse().ok().filter(|pid| *pid > 0)?;
        let started = lines.next()?.to_owned();
        Some(Self { pid, started, listeners: Listener::parse_all(name, lines)? })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.pid)?;
        writeln!(f, "{}", self.started)?;
        self.listeners.iter().try_for_each(|listener| f.write_str(&listener_line(&listener.name, &listener.address)))
    }
}

/// The state of a process in `/proc`.
struct Status {
    state: char,
    /// Clock ticks from the boot to the start of the process, and the id of the boot. Together with the pid, this identifies
    /// a process.
    started: String,
}

impl Status {
    /// Returns `None` if the process has exited.
    fn of(pid: i32) -> Result<Option<Self>> {
        let mut stat = String::new();
        let read = File::open(format!("/proc/{pid}/stat")).and_then(|mut file| file.read_to_string(&mut stat));
        match read {
            Ok(_) => {}
            Err(error)
                if error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) =>
            {
                // Some systems hide the processes of other users.
                let exists = Pid::from_raw(pid).map(test_kill_process) == Some(Err(Errno::PERM));
                return if exists { bail!(wrong_user(pid)) } else { Ok(None) };
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read the state of process {pid}")),
        }
        let (state, start) = state_and_start(&stat).with_context(|| format!("cannot parse /proc/{pid}/stat"))?;
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        // The state is that of the main thread. Another one may still wait for the disk, and keeps the ports open.
        let has_other_threads = || fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1);
        let has_exited = matches!(state, 'Z' | 'X' | 'x') && !has_other_threads();
        if has_exited {
            return Ok(None);
        }
        Ok(Some(Self { state, started: format!("{start} {}", boot.trim()) }))
    }
}

/// Skips the name of the program, which is in parentheses and can contain any character.
fn state_and_start(stat: &str) -> Option<(char, &str)> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.chars().next()?, fields.nth(18)?))
}

fn wrong_user(pid: i32) -> String {
    format!("process {pid} belongs to another user; run this as the user who started the cluster")
}

/// A running process. Its handle makes sure that signals never reach another process that got the same pid.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) pid: i32,
    started: String,
    handle: OwnedFd,
}

impl Running {
    /// Returns `None` if the process has exited.
    pub(crate) fn find(record: &Record) -> Result<Option<Self>> {
        let pid = record.pid;
        let handle = match pidfd_open(Pid::from_raw(pid).context("invalid pid 0")?, PidfdFlags::empty()) {
            Ok(handle) => handle,
            // INVAL and NOENT mean that the pid now belongs to a thread.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot open process {pid}")),
        };
        // Read after opening the handle, so that both belong to the same process.
        let Some(status) = Status::of(pid)? else { return Ok(None) };
        if status.started != record.started {
            // The process has exited, and the system has given its pid to another one.
            return Ok(None);
        }
        Ok(Some(Self { pid, started: status.started, handle }))
    }

    pub(crate) fn is_paused(&self) -> Result<bool> {
        Ok(Status::of(self.pid)?.is_some_and(|status| status.state == 'T'))
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        match pidfd_send_signal(&self.handle, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(Errno::PERM) => bail!(wrong_user(self.pid)),
            Err(error) => Err(error).with_context(|| format!("cannot signal process {}", self.pid)),
        }
    }

    /// Stops the process with SIGTERM, or with SIGKILL if that takes too long.
    pub(crate) async fn stop(&self, name: Name) -> Result<()> {
        self.signal(Signal::TERM)?;
        // A paused process handles SIGTERM only after SIGCONT.
        self.signal(Signal::CONT)?;
        if let Ok(exited) = timeout(EXIT_TIMEOUT, self.exited()).await {
            return exited;
        }
        print_note(&format!("{name} did not stop within {} s; killing it", EXIT_TIMEOUT.as_secs()));
        self.kill().await
    }

    pub(crate) async fn kill(&self) -> Result<()> {
        self.signal(Signal::KILL)?;
        let exited = timeout(EXIT_TIMEOUT, self.exited()).await;
        exited.with_context(|| format!("process {} was killed but does not exit; check the disk", self.pid))?
    }

    async fn exited(&self) -> Result<()> {
        while Status::of(self.pid)?.is_some_and(|status| status.started == self.started) {
            sleep(PAUSE).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// A process that is killed when this is dropped.
    struct Sleeper(Child);

    impl Sleeper {
        fn start() -> Self {
            Self(Command::new("sleep").arg("600").spawn().unwrap())
        }
    }

    impl Drop for Sleeper {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    #[test]
    fn a_program_name_can_contain_anything() {
        let rest = "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20";
        assert_eq!(state_and_start(&format!("7 (a) Z 9 (b)) T {rest}")), Some(('T', "4711")));
        assert_eq!(state_and_start("7 (short) T 1"), None);
    }

    #[test]
    fn records_survive_a_round_trip_and_invalid_ones_are_ignored() {
        let listener =
            Listener { process: Name::Catalog, name: "service".into(), address: "127.0.0.1:1".parse().unwrap() };
        let record = Record { pid: 7, started: "4711 boot".into(), listeners: vec![listener] };
        let parsed = |text: &str| Record::parse(Name::Catalog, text);
        assert_eq!(parsed(&record.to_string()), Some(record));
        assert!(["", "7\n", "\n", "x\n", "0\n", "-1\n"].into_iter().all(|text| parsed(text).is_none()));
    }

    #[tokio::test]
    async fn a_process_with_a_reused_pid_is_not_touched() {
        let mut sleeper = Sleeper::start();
        let record = Record::new(sleeper.0.id(), Vec::new()).unwrap();
        let earlier = Record { started: "4711 boot".into(), ..record.clone() };
        assert!(Running::find(&earlier).unwrap().is_none());
        let running = Running::find(&record).unwrap().unwrap();
        assert!(!running.is_paused().unwrap());
        running.kill().await.unwrap();
        assert!(Running::find(&record).unwrap().is_none(), "a zombie is not running");
        assert!(!sleeper.0.wait().unwrap().success());
        running.kill().await.unwrap();
    }
}
