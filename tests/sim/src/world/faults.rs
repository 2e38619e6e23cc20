//! Starts and ends faults.

use bazaar_service::CallError;

use crate::{
    clock::{MILLI, Micros, SECOND, WallClock},
    counters::Counter,
    message::{Message, Process},
    plan::{Fault, FaultKind, Network, Others, PROCESSES, Target},
    processes::{
        replica::Replica,
        slot::{Running, Slot, Storage},
    },
    raft::REPLICAS,
    world::{Event, World},
};

/// Longer than any lease by any clock.
const LEASE_MAX: Micros = SECOND + SECOND / 10;

/// A network fault that affects some messages until its end.
#[derive(Debug)]
pub(crate) struct MessageFault {
    route: Route,
    pub(crate) disruption: Disruption,
    pub(crate) until: Micros,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disruption {
    Lost,
    /// Delivered when the fault ends.
    Held,
    /// Delivered twice.
    Repeated,
}

/// The messages that a fault affects.
#[derive(Debug)]
enum Route {
    One(Process, Process),
    /// Between a process and these others, in both directions.
    Both(Process, Others),
    /// This frontend's lease requests.
    LeaseRequests(Process),
}

impl MessageFault {
    pub(crate) fn affects(&self, from: Process, to: Process, message: &Message) -> bool {
        match self.route {
            Route::One(first, second) => (first, second) == (from, to),
            Route::Both(process, others) => {
                (from == process && others.contain(to)) || (to == process && others.contain(from))
            }
            Route::LeaseRequests(frontend) => {
                from == frontend
                    && matches!(
                        message,
                        Message::ToCatalog(_, bazaar_domain::internal::FrontendToCatalog::Renew { .. })
                    )
            }
        }
    }
}

impl World<'_> {
    pub(crate) fn begin(&mut self, fault: Fault) {
        let until = self.now + fault.lasts;
        let millis = fault.lasts / MILLI;
        match fault.kind {
            FaultKind::PowerCut => {
                self.counters.count(Counter::PowerCut);
                for process in PROCESSES.into_iter().filter(|process| !matches!(process, Process::Frontend(_))) {
                    self.kill(process, until);
                }
            }
            FaultKind::WrongClock { seconds } => {
                let Some(leader) = self.met(Target::Leader) else { return };
                self.counters.count(Counter::WrongClock);
                self.trace(|| format!("{} for {millis} ms", fault.kind));
                if let Slot { running: Ok(Running::Replica(replica)), clock, .. } = self.slot(leader) {
                    replica.wall_clock = WallClock { wrong_by_seconds: seconds, wrong_until: clock.read(until) };
                }
            }
            FaultKind::Split => {
                let Some(leader) = self.met(Target::Leader) else { return };
                self.counters.count(Counter::Split);
                self.trace(|| {
                    format!("the other replicas are disconnected from {leader} and the catalog for {millis} ms")
                });
                for other in (0..REPLICAS).map(Process::Replica).filter(|other| *other != leader) {
                    self.add_message_fault(Route::Both(other, Others::Catalog), Disruption::Lost, until);
                }
                self.add_message_fault(Route::Both(leader, Others::Replicas), Disruption::Lost, until);
            }
            FaultKind::OneWay(from, to) => {
                self.counters.count(Counter::CutOneWay);
                self.trace(|| format!("{} for {millis} ms", fault.kind));
                self.add_message_fault(Route::One(from, to), Disruption::Lost, until);
            }
            FaultKind::Hold(from, to) => {
                self.counters.count(Counter::Held);
                self.trace(|| format!("{} for {millis} ms", fault.kind));
                self.add_message_fault(Route::One(from, to), Disruption::Held, until);
            }
            FaultKind::HoldLeaseRequests(frontend) => {
                self.counters.count(Counter::LeaseRequestsHeld);
                self.trace(|| format!("{} for {millis} ms", fault.kind));
                self.add_message_fault(Route::LeaseRequests(frontend), Disruption::Held, until);
            }
            FaultKind::Repeat(from, to) => {
                self.counters.count(Counter::RepeatedAll);
                self.trace(|| format!("{} for {millis} ms", fault.kind));
                self.add_message_fault(Route::One(from, to), Disruption::Repeated, until);
            }
            FaultKind::Crash(target) => {
                let Some(process) = self.met(target) else { return };
                self.kill(process, until);
            }
            FaultKind::Pause(target) => {
                let Some(process) = self.met(target) else { return };
                self.counters.count(match process {
                    Process::Replica(_) => Counter::ReplicaPaused,
                    Process::Catalog => Counter::CatalogPaused,
                    Process::Frontend(_) => Counter::FrontendPaused,
                });
                self.counters.add(Counter::LongPause, u64::from(fault.lasts > LEASE_MAX));
                self.trace(|| format!("{process} is paused for {millis} ms"));
                self.slot(process).paused_until = until;
            }
            FaultKind::CutOff(target, others) => {
                let Some(process) = self.met(target) else { return };
                self.counters.count(match others {
                    Others::All => Counter::CutOff,
                    Others::Replicas => Counter::Deposed,
                    Others::Catalog => Counter::CutFromCatalog,
                });
                self.trace(|| format!("{} for {millis} ms", FaultKind::CutOff(Target::Process(process), others)));
                self.add_message_fault(Route::Both(process, others), Disruption::Lost, until);
            }
        }
    }

    fn add_message_fault(&mut self, route: Route, disruption: Disruption, until: Micros) {
        self.message_faults.push(MessageFault { route, disruption, until });
    }

    /// The process that a fault affects, unless it is down.
    fn met(&mut self, target: Target) -> Option<Process> {
        let of_role = |leads: bool| {
            let is_wanted = |slot: &Slot| slot.replica().is_some_and(|replica: &Replica| replica.leads() == leads);
            PROCESSES.into_iter().zip(&self.slots).find(|(_, slot)| is_wanted(slot)).map(|(process, _)| process)
        };
        let process = match target {
            Target::Process(process) => process,
            Target::Leader => of_role(true)?,
            Target::Follower => of_role(false)?,
        };
        self.slot(process).running.is_ok().then_some(process)
    }

    /// Kills a running process, and schedules its restart.
    pub(crate) fn kill(&mut self, process: Process, until: Micros) {
        let slot = &mut self.slots[process.index()];
        slot.running = match std::mem::replace(&mut slot.running, Err(Storage::Nothing)) {
            Ok(running) => Err(running.crash(&mut self.rng, &mut self.counters)),
            Err(storage) => {
                slot.running = Err(storage);
                return;
            }
        };
        slot.paused_until = 0;
        self.counters.count(match process {
            Process::Replica(_) => Counter::ReplicaDied,
            Process::Catalog => Counter::CatalogDied,
            Process::Frontend(_) => Counter::FrontendDied,
        });
        self.trace(|| format!("{process} crashes"));
        let (own, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.open_calls).into_iter().partition(|open| open.callee == process);
        self.open_calls = others.into_iter().filter(|open| open.caller != process).collect();
        for open in own {
            self.break_call(open, CallError::Broken("the connection broke".into()));
        }
        self.schedule(until, Event::Restart(process));
    }

    /// Ends all faults. The catalog stays down if the plan says that it comes last. Paused processes resume at their
    /// time.
    pub(crate) fn heal(&mut self) {
        self.trace(|| "all faults end".into());
        self.network = Network::CALM;
        self.message_faults.clear();
        self.keep_catalog_down = self.plan.catalog_comes_last;
        if self.keep_catalog_down {
            self.kill(Process::Catalog, self.now);
        }
        for process in PROCESSES.into_iter().filter(|process| *process != Process::Catalog) {
            self.start(process);
        }
        if !self.keep_catalog_down {
            self.start(Process::Catalog);
        }
    }
}
