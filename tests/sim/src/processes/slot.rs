//! A process with its clock, running or crashed.

use bazaar_domain::{MonotonicTime, config::LeaseConfig};
use rand::rngs::SmallRng;

use crate::{
    clock::{Clock, Micros},
    counters::Counters,
    message::{Effects, Message, Process, Timer},
    processes::{
        catalog,
        catalog::Catalog,
        frontend::Frontend,
        replica::{Disk, Replica},
    },
};

#[derive(Debug, Clone, Copy)]
pub struct StartContext {
    /// Number of starts, including this one.
    pub incarnation: u64,
    pub leases: LeaseConfig,
    pub now: MonotonicTime,
}

#[derive(Debug)]
pub(crate) enum Running {
    Replica(Box<Replica>),
    Catalog(Box<Catalog>),
    Frontend(Box<Frontend>),
}

impl Running {
    /// Starts a process on what the last incarnation left.
    pub(crate) fn start(
        process: Process,
        storage: Storage,
        sync_max: Micros,
        context: StartContext,
        rng: &mut SmallRng,
        out: &mut Effects,
    ) -> Self {
        match (process, storage) {
            (Process::Replica(own), Storage::Replica(disk)) => {
                out.wake(context.now, Timer::Tick);
                Self::Replica(Box::new(Replica::start(own, *disk, sync_max, context, rng)))
            }
            (Process::Catalog, Storage::Catalog(disk)) => Self::Catalog(Box::new(Catalog::start(disk, context, out))),
            (Process::Frontend(own), Storage::Nothing) => Self::Frontend(Box::new(Frontend::start(own, context, out))),
            (process, storage) => unreachable!("{process} cannot start from {storage:?}"),
        }
    }

    pub(crate) fn crash(self, rng: &mut SmallRng, counters: &mut Counters) -> Storage {
        match self {
            Self::Replica(replica) => Storage::Replica(Box::new(replica.crash(rng, counters))),
            Self::Catalog(catalog) => Storage::Catalog(catalog.crash(rng, counters)),
            Self::Frontend(_) => Storage::Nothing,
        }
    }

    pub(crate) fn receive(
        &mut self,
        from: Process,
        message: Message,
        now: MonotonicTime,
        rng: &mut SmallRng,
        out: &mut Effects,
    ) {
        match self {
            Self::Replica(replica) => replica.receive(from, message, now, rng, out),
            Self::Catalog(catalog) => catalog.receive(from, message, now, out),
            Self::Frontend(frontend) => frontend.receive(from, message, now, out),
        }
    }

    pub(crate) fn wake(&mut self, timer: Timer, now: MonotonicTime, rng: &mut SmallRng, out: &mut Effects) {
        match self {
            Self::Replica(replica) => replica.wake(timer, now, rng, out),
            Self::Catalog(catalog) => catalog.wake(timer, now, out),
            Self::Frontend(frontend) => frontend.wake(timer, now, out),
        }
    }
}

/// What survives the crash of a process.
#[derive(Debug)]
pub(crate) enum Storage {
    Replica(Box<Disk>),
    Catalog(catalog::Disk),
    Nothing,
}

#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) clock: Clock,
    /// Number of starts.
    pub(crate) incarnation: u64,
    pub(crate) running: Result<Running, Storage>,
    /// Paused until this time.
    pub(crate) paused_until: Micros,
    /// The earliest scheduled tick.
    pub(crate) next_tick: Option<Micros>,
}

impl Slot {
    /// A process that has not started yet.
    pub(crate) fn new(clock: Clock, storage: Storage) -> Self {
        Self { clock, incarnation: 0, running: Err(storage), paused_until: 0, next_tick: None }
    }

    pub(crate) fn replica(&self) -> Option<&Replica> {
        if let Ok(Running::Replica(replica)) = &self.running { Some(replica) } else { None }
    }

    pub(crate) fn catalog(&self) -> Option<&Catalog> {
        if let Ok(Running::Catalog(catalog)) = &self.running { Some(catalog) } else { None }
    }

    pub(crate) fn frontend(&self) -> Option<&Frontend> {
        if let Ok(Running::Frontend(frontend)) = &self.running { Some(frontend) } else { None }
    }
}
