//! The simulated kernel. It owns the time and the network, and knows nothing about the bazaar.
//!
//! It gives one process a turn at a time. The process gets its clock and the packets that have arrived, runs until all
//! its threads wait, and reports what it has sent and when it wants to run again. Then the time jumps to the next
//! event. Nothing runs concurrently and all choices come from one seed, so a run is deterministic.

pub(crate) mod call;
mod network;
mod process;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::{
    call::{Call, Exit, Host, KERNEL, Program, Setting, Signal},
    network::{Network, Socket, UNLIMITED_ROOM},
    process::{Machine, Process},
    wire::{Kind, Message, append_words},
};
use crate::shim::Shim;

/// A time or a duration in nanoseconds. True time starts at 0.
type Nanos = i64;

const RUNTIME: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/runtime.so"));
const RUNTIME_FILE: &str = "runtime.so";
/// The driver exits much earlier, because all its waits have timeouts.
const RUN_MAX: Nanos = 3_600_000_000_000;
/// Connection buffer sizes per direction; the seed chooses one. Messages are small in a simulated run, so only buffers
/// that are smaller than real ones fill up.
const BUFFER_BYTES: [i64; 3] = [1 << 10, 8 << 10, 256 << 10];
/// The index of the first process.
const DRIVER: usize = 0;

/// The outcome of a run.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) simulated: Duration,
    /// A hash over every turn of every process, with its time and all bytes that it has sent.
    pub(crate) trace: String,
    pub(crate) partial_writes: u64,
}

pub(crate) struct Kernel {
    now: Nanos,
    rng: StdRng,
    buffer_bytes: i64,
    directory: PathBuf,
    preload: String,
    machines: BTreeMap<Host, Machine>,
    processes: BTreeMap<usize, Process>,
    started: usize,
    network: Network,
    /// The sockets that are connected to the kernel itself.
    callers: BTreeSet<Socket>,
    /// Calls are deferred until the caller's turn ends.
    calls: Vec<(Socket, Call)>,
    trace: blake3::Hasher,
}

impl Kernel {
    /// Runs `driver` in `directory` until it exits, and then kills all processes that it started.
    ///
    /// `binaries` are those that the driver will start. Nothing runs unless the kernel can control them all.
    pub(crate) fn run(seed: u64, directory: &Path, driver: &Program, binaries: &[PathBuf]) -> Result<Ended> {
        let shim = Shim::install(directory)?.library();
        fs::write(directory.join(RUNTIME_FILE), RUNTIME)?;
        // The shim comes first, so that it calls the runtime in place of the C library. The paths are relative, because
        // LD_PRELOAD has no way to quote a space or a colon.
        let preload = format!("./{}:./{RUNTIME_FILE}", shim.strip_prefix(directory)?.display());
        for binary in binaries.iter().chain([&driver.path]) {
            let probe = Program { path: binary.clone(), arguments: vec!["--help".into()], ..driver.clone() };
            check_control(&probe, directory, &preload)?;
        }
        let mut rng = StdRng::seed_from_u64(seed);
        let mut kernel = Self {
            now: 0,
            network: Network::new(StdRng::from_rng(&mut rng)),
            buffer_bytes: BUFFER_BYTES[rng.random_range(0..BUFFER_BYTES.len())],
            rng,
            directory: directory.to_owned(),
            preload,
            machines: BTreeMap::new(),
            processes: BTreeMap::new(),
            started: 0,
            callers: BTreeSet::new(),
            calls: Vec::new(),
            trace: blake3::Hasher::new(),
        };
        kernel.start(driver, None)?;
        while kernel.processes.contains_key(&DRIVER) {
            kernel.step()?;
        }
        let trace = kernel.trace.finalize().to_hex()[..16].to_owned();
        Ok(Ended {
            simulated: Duration::from_nanos(kernel.now as u64),
            trace,
            partial_writes: kernel.network.partial_writes,
        })
    }

    /// Handles the next event.
    fn step(&mut self) -> Result<()> {
        let wanted = self.processes.iter().filter(|(_, process)| !process.is_paused).map(|(index, process)| {
            let time = if process.inbox.is_empty() { self.machines[&process.host].when(process.deadline) } else { 0 };
            (time.max(self.now), *index)
        });
        let (time, index) = wanted.min().expect("the driver is never paused");
        if let Some(event) = self.network.next_event().filter(|event| *event <= time) {
            self.now = event;
            self.network.handle_next();
        } else {
            ensure!(time < RUN_MAX, "the driver is blocked forever");
            self.now = time;
            let process = self.processes.get_mut(&index).expect("it was just found");
            process.begin_turn(time, &self.machines[&process.host], self.buffer_bytes, self.rng.random())?;
            self.finish_turn(index)?;
        }
        for (caller, call) in std::mem::take(&mut self.calls) {
            self.execute(caller, call)?;
        }
        for (index, message) in std::mem::take(&mut self.network.delivered) {
            self.tell(index, &message);
        }
        Ok(())
    }

    fn start(&mut self, program: &Program, parent: Option<Socket>) -> Result<()> {
        let index = self.started;
        self.started += 1;
        self.machines.entry(program.host).or_default();
        self.processes.insert(index, Process::start(program, parent, &self.directory, &self.preload)?);
        self.finish_turn(index)
    }

    /// Handles the messages of a process until it is idle or has exited.
    fn finish_turn(&mut self, index: usize) -> Result<()> {
        let mut traced = Vec::new();
        loop {
            let process = self.processes.get_mut(&index).expect("it has the turn");
            let Some(message) = process.next_message()? else {
                let exit = process.wait()?;
                self.end(index, exit);
                break;
            };
            let Message { kind, value, .. } = message;
            let socket = Socket { process: index, id: message.socket };
            // Calls contain the name of the directory, which differs between runs.
            if !self.callers.contains(&socket) {
                append_words(&mut traced, &[self.now, index as i64]);
                message.append_to(&mut traced);
            }
            match kind {
                Kind::Start if !process.may_start() => {
                    self.end(index, Exit::Restarted);
                    break;
                }
                Kind::Start => {
                    process.has_started = true;
                    self.network.close_all(self.now, index);
                }
                Kind::Idle => {
                    process.deadline = value;
                    break;
                }
                Kind::Connect if value >> 16 == i64::from(KERNEL.ip().to_bits()) => {
                    self.callers.insert(socket);
                    self.tell(index, &Message::new(Kind::Connected, socket.id, 0));
                    // A call must arrive in one piece.
                    self.tell(index, &Message::new(Kind::Room, socket.id, UNLIMITED_ROOM));
                }
                Kind::Data if self.callers.remove(&socket) => {
                    self.calls.push((socket, serde_json::from_slice(&message.bytes)?));
                }
                _ => self.network.handle(self.now, process.host, socket, message),
            }
        }
        self.trace.update(&traced);
        Ok(())
    }

    fn tell(&mut self, index: usize, message: &Message) {
        if let Some(process) = self.processes.get_mut(&index) {
            message.append_to(&mut process.inbox);
        }
    }

    fn reply(&mut self, caller: Socket, exit: Option<Exit>) {
        let bytes = serde_json::to_vec(&exit).expect("an exit can be serialized");
        self.tell(caller.process, &Message { bytes, ..Message::new(Kind::Data, caller.id, 0) });
        self.tell(caller.process, &Message::new(Kind::End, caller.id, 0));
    }

    /// Removes a process, and kills it if it is still running.
    fn end(&mut self, index: usize, exit: Exit) {
        let parent = self.processes.remove(&index).and_then(|process| process.parent);
        self.network.close_all(self.now, index);
        if let Some(parent) = parent {
            self.reply(parent, Some(exit));
        }
    }

    fn execute(&mut self, caller: Socket, call: Call) -> Result<()> {
        match call {
            Call::Run(program) => return self.start(&program, Some(caller)),
            Call::Signal(host, signal) => self.signal(host, signal),
            Call::Set(host, setting) => self.set(host, setting),
            Call::Impair(id, links, impairment) => _ = self.network.impairments.insert(id, (links, impairment)),
            Call::Mend(id) => _ = self.network.impairments.remove(&id),
            Call::Reset(host) => self.network.reset_all(self.now, host),
        }
        self.reply(caller, None);
        Ok(())
    }

    fn signal(&mut self, host: Host, signal: Signal) {
        let Some((&index, process)) = self.processes.iter_mut().find(|(_, process)| process.host == host) else {
            return;
        };
        match signal {
            Signal::Kill => self.end(index, Exit::Killed),
            Signal::Terminate => {
                let number = rustix::process::Signal::TERM.as_raw();
                Message::new(Kind::Signal, 0, number.into()).append_to(&mut process.inbox);
            }
            Signal::Pause => process.is_paused = true,
            Signal::Resume => process.is_paused = false,
        }
    }

    fn set(&mut self, host: Host, setting: Setting) {
        let machine = self.machines.entry(host).or_default();
        match setting {
            Setting::Power(true) => _ = self.network.unpowered.remove(&host),
            Setting::Power(false) => _ = self.network.unpowered.insert(host),
            Setting::ClockPercent(percent) => machine.set_clock_percent(self.now, percent),
            Setting::SyncTime(time) => machine.sync_time = time.as_nanos() as Nanos,
            Setting::StallMax(time) => machine.stall_max = time.as_nanos() as Nanos,
            Setting::FreeBytes(bytes) => machine.free_bytes = bytes.unwrap_or(i64::MAX),
        }
    }
}

/// Fails unless a binary loads the runtime. If the dynamic linker cannot preload a library, it runs the binary anyway,
/// on the real network. So `probe` must have harmless arguments. Under control, it is killed before its `main`.
fn check_control(probe: &Program, directory: &Path, preload: &str) -> Result<()> {
    let first = Process::start(probe, None, directory, preload)?.next_message()?;
    ensure!(
        first.is_some_and(|message| matches!(message.kind, Kind::Start)),
        "cannot simulate {}: it did not load {RUNTIME_FILE}; it must be linked dynamically, without setuid or capabilities",
        probe.path.display()
    );
    Ok(())
}

/// Whether the calling process runs under the simulated kernel.
pub(crate) fn is_in_control() -> bool {
    fs::read_to_string("/proc/self/maps").is_ok_and(|maps| maps.contains(&format!("/{RUNTIME_FILE}\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
    fn a_simulated_process_cannot_list_the_hosts_processes() -> Result<()> {
        let directory = crate::create_run_directory(&std::env::current_exe()?)?;
        let list = Program {
            host: Host::DRIVER,
            path: "/bin/ls".into(),
            arguments: vec![".".into(), "/proc".into()],
            variables: Vec::new(),
            output: "listing".into(),
            restart_reasons: Vec::new(),
        };
        Kernel::run(1, directory.path(), &list, &[])?;
        let listing = fs::read_to_string(directory.path().join(&list.output))?;
        assert!(listing.contains(RUNTIME_FILE), "other directories must stay readable: {listing}");
        assert!(!listing.lines().any(|name| name.parse::<u32>().is_ok()), "found process ids: {listing}");
        Ok(())
    }
}
