//! Runs a plan: virtual time, network, processes and clients. A seed always gives the same run.

pub(crate) mod faults;
pub mod queue;
pub(crate) mod recovery;

use std::rc::Rc;

use bazaar_domain::config::LeaseConfig;
use bazaar_service::CallError;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    clock::{Clock, MILLI, Micros, SECOND},
    counters::{Counter, Counters},
    message::{CallId, Effect, Effects, Message, Process, Reply, Timer},
    oracle::{Before, Oracle, Violation},
    plan::{Network, Op, OpId, PROCESSES, Plan, listings},
    processes::{
        catalog,
        replica::Disk,
        slot::{Running, Slot, StartContext, Storage},
    },
    raft::{Position, QUORUM, REPLICAS},
    state::Applied,
    world::{
        faults::{Disruption, MessageFault},
        queue::Queue,
    },
};

/// Longest delay of a repeated message.
const REPEAT_AFTER_MAX: Micros = 3 * SECOND;
/// The same during a fault that repeats every message.
const REPEAT_SOON_MAX: Micros = SECOND;
/// Shortest delay of a message.
const DELAY_MIN: Micros = 20;
/// Longest time until a caller notices a refused or broken connection.
const NOTICE_MAX: Micros = 500;
/// More events than this mean an endless loop.
const EVENTS_MAX: u64 = 5_000_000;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    Arrive { from: Process, to: Process, message: Box<Message>, is_copy: bool },
    Wake { process: Process, incarnation: u64, timer: Timer },
    Ask(OpId),
    Begin(usize),
    Restart(Process),
}

/// A call that arrived and is not answered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenCall {
    pub(crate) caller: Process,
    pub(crate) callee: Process,
    pub(crate) call: CallId,
}

/// Receives the trace of a run, line by line.
pub struct Tracer<'a> {
    pub line: &'a mut dyn FnMut(&str),
    /// Whether to include every message and timer.
    pub verbose: bool,
}

pub(crate) struct World<'a> {
    pub(crate) now: Micros,
    pub(crate) plan: &'a Plan,
    pub(crate) network: Network,
    pub(crate) rng: SmallRng,
    queue: Queue<Event>,
    /// Indexed by `Process::index`.
    pub(crate) slots: Vec<Slot>,
    pub(crate) message_faults: Vec<MessageFault>,
    /// Prevents restarts of the catalog.
    pub(crate) keep_catalog_down: bool,
    pub(crate) open_calls: Vec<OpenCall>,
    /// The plan's operations, and those added during recovery.
    pub(crate) ops: Vec<Op>,
    pub(crate) before: Vec<Before>,
    pub(crate) replies: Vec<Option<Reply>>,
    pub(crate) oracle: Oracle,
    pub(crate) counters: Counters,
    leases: LeaseConfig,
    /// Reused to avoid allocations.
    effects: Effects,
    tracer: Option<Tracer<'a>>,
}

pub(crate) type Verdict = Result<(), Violation>;

/// Runs a plan to its end, and returns the first broken promise as an error.
pub fn run<'a>(plan: &'a Plan, tracer: Option<Tracer<'a>>) -> Result<Counters, Violation> {
    let mut world = World::new(plan, tracer);
    world.run_until(plan.healed_at)?;
    world.end()?;
    Ok(world.counters)
}

impl<'a> World<'a> {
    fn new(plan: &'a Plan, tracer: Option<Tracer<'a>>) -> Self {
        let (stocks, note) = Applied::with_stocks(listings());
        let stocks = Rc::new(stocks);
        let slot = |(process, drift): (&Process, &i64)| {
            let storage = match *process {
                Process::Replica(own) => Storage::Replica(Box::new(Disk::bootstrapped(own, &stocks))),
                Process::Catalog => Storage::Catalog(catalog::Disk::new()),
                Process::Frontend(_) => Storage::Nothing,
            };
            Slot::new(Clock::drifting(*drift), storage)
        };
        let mut world = Self {
            now: 0,
            plan,
            network: plan.network,
            rng: SmallRng::seed_from_u64(plan.seed ^ 0x5eed),
            queue: Queue::default(),
            slots: PROCESSES.iter().zip(&plan.drifts_ppm).map(slot).collect(),
            message_faults: Vec::new(),
            keep_catalog_down: false,
            open_calls: Vec::new(),
            ops: plan.ops.clone(),
            before: vec![Before::default(); plan.ops.len()],
            replies: vec![None; plan.ops.len()],
            oracle: Oracle::new(note),
            counters: Counters::default(),
            // Fewer renewals than by default make runs shorter, and lapses more likely.
            leases: LeaseConfig { renew_ms: 200, ..LeaseConfig::default() },
            effects: Effects::default(),
            tracer,
        };
        for process in PROCESSES {
            world.start(process);
        }
        for (id, op) in plan.ops.iter().enumerate() {
            world.schedule(op.at, Event::Ask(id));
        }
        for (id, fault) in plan.faults.iter().enumerate() {
            world.schedule(fault.at, Event::Begin(id));
        }
        world
    }

    pub(crate) fn slot(&mut self, process: Process) -> &mut Slot {
        &mut self.slots[process.index()]
    }

    pub(crate) fn trace(&mut self, text: impl FnOnce() -> String) {
        if let Some(tracer) = &mut self.tracer {
            (tracer.line)(&format!("{:>10.3} ms  {}", self.now as f64 / MILLI as f64, text()));
        }
    }

    /// Only traced if the tracer is verbose.
    fn trace_detail(&mut self, text: impl FnOnce() -> String) {
        if self.tracer.as_ref().is_some_and(|tracer| tracer.verbose) {
            self.trace(text);
        }
    }

    pub(crate) fn schedule(&mut self, at: Micros, event: Event) {
        self.queue.schedule(at.max(self.now), event);
    }

    /// Processes all events up to this time.
    pub(crate) fn run_until(&mut self, until: Micros) -> Verdict {
        while let Some((at, event)) = self.queue.next_until(until) {
            self.now = at;
            self.counters.count(Counter::Event);
            if self.counters.of(Counter::Event) > EVENTS_MAX {
                return Err(Violation(format!("the run does not end after {EVENTS_MAX} events")));
            }
            self.dispatch(event)?;
        }
        self.now = until;
        Ok(())
    }

    fn dispatch(&mut self, event: Event) -> Verdict {
        let met = match &event {
            Event::Arrive { to, .. } => Some(*to),
            Event::Wake { process, .. } => Some(*process),
            Event::Ask(op) => Some(Process::Frontend(self.ops[*op].frontend)),
            Event::Begin(_) | Event::Restart(_) => None,
        };
        // Events for a paused process wait until it resumes.
        let paused_until = met.map_or(0, |process| self.slot(process).paused_until);
        if paused_until > self.now {
            self.schedule(paused_until, event);
            return Ok(());
        }
        match event {
            Event::Arrive { from, to, message, is_copy } => self.arrive(from, to, message, is_copy),
            Event::Wake { process, incarnation, timer } => self.wake(process, incarnation, timer),
            Event::Ask(op) => self.ask(op),
            Event::Begin(fault) => {
                self.begin(self.plan.faults[fault]);
                Ok(())
            }
            Event::Restart(process) => {
                if process != Process::Catalog || !self.keep_catalog_down {
                    self.start(process);
                }
                Ok(())
            }
        }
    }

    fn arrive(&mut self, from: Process, to: Process, message: Box<Message>, is_copy: bool) -> Verdict {
        self.trace_detail(|| format!("{from} to {to}{}: {message:?}", if is_copy { ", again" } else { "" }));
        if self.slot(to).running.is_err() {
            self.counters.count(Counter::Lost);
            if let (Message::Call(call, _), false) = (&*message, is_copy) {
                self.break_call(OpenCall { caller: from, callee: to, call: *call }, CallError::Refused);
            }
            return Ok(());
        }
        if let Message::Call(call, _) = &*message {
            self.open_calls.push(OpenCall { caller: from, callee: to, call: *call });
        }
        self.act(to, |running, now, rng, out| running.receive(from, *message, now, rng, out))
    }

    fn wake(&mut self, process: Process, incarnation: u64, timer: Timer) -> Verdict {
        let now = self.now;
        let slot = self.slot(process);
        if slot.incarnation != incarnation {
            return Ok(());
        }
        if timer == Timer::Tick && slot.next_tick.is_some_and(|at| at <= now) {
            slot.next_tick = None;
        }
        self.trace_detail(|| format!("{process} is woken: {timer:?}"));
        self.act(process, |running, now, rng, out| running.wake(timer, now, rng, out))
    }

    fn ask(&mut self, op: OpId) -> Verdict {
        let Op { frontend, action, .. } = self.ops[op].clone();
        let process = Process::Frontend(frontend);
        self.before[op] = self.oracle.before(&action);
        self.trace(|| format!("a client asks {process}: {action} (operation {op})"));
        self.act(process, |running, now, _, out| match running {
            Running::Frontend(frontend) => frontend.asked(op, &action, now, out),
            _ => unreachable!("clients ask frontends"),
        })
    }

    /// Runs a process's handler, unless the process is down, and carries out the effects.
    fn act(
        &mut self,
        process: Process,
        act: impl FnOnce(&mut Running, bazaar_domain::MonotonicTime, &mut SmallRng, &mut Effects),
    ) -> Verdict {
        let slot = &mut self.slots[process.index()];
        let now = slot.clock.read(self.now);
        let Ok(running) = &mut slot.running else { return Ok(()) };
        act(running, now, &mut self.rng, &mut self.effects);
        self.carry_out(process)
    }

    fn carry_out(&mut self, process: Process) -> Verdict {
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.list.drain(..) {
            match effect {
                Effect::Send(to, message) => self.send(process, to, message),
                Effect::Wake(moment, timer) => {
                    let at = self.slot(process).clock.when(moment);
                    self.wake_at(process, at, timer);
                }
                Effect::WakeWithin(micros, timer) => {
                    let at = self.now + self.rng.random_range(1..=micros);
                    self.wake_at(process, at, timer);
                }
                Effect::Applied(note) => {
                    self.trace(|| format!("{process} applied {}: {} orders", note.position, note.orders));
                    self.oracle.applied(*note)?;
                }
                Effect::Reply(op, reply) => self.reply(op, *reply)?,
                Effect::Violation(text) => return Err(Violation(text)),
                Effect::Count(counter) => {
                    if counter == Counter::Election {
                        self.trace(|| format!("{process} wins the election"));
                    }
                    self.counters.count(counter);
                }
            }
        }
        self.effects = effects;
        Ok(())
    }

    fn wake_at(&mut self, process: Process, at: Micros, timer: Timer) {
        // Otherwise a tick without work would repeat at the same time forever.
        let at = at.max(self.now + u64::from(timer == Timer::Tick));
        let slot = self.slot(process);
        if timer == Timer::Tick {
            if slot.next_tick.is_some_and(|tick| tick <= at) {
                return;
            }
            slot.next_tick = Some(at);
        }
        let incarnation = slot.incarnation;
        self.schedule(at, Event::Wake { process, incarnation, timer });
    }

    fn send(&mut self, from: Process, to: Process, message: Box<Message>) {
        if let Message::Answer(answered, _) = &*message {
            self.open_calls.retain(|open| open.call != *answered || open.callee != from);
        }
        let network = self.network;
        let meeting = |fault: &&MessageFault| fault.until > self.now && fault.affects(from, to, &message);
        let met = |disruption: Disruption| {
            self.message_faults.iter().filter(meeting).find(|fault| fault.disruption == disruption)
        };
        let is_cut = met(Disruption::Lost).is_some();
        let is_repeated = met(Disruption::Repeated).is_some();
        let held_until = met(Disruption::Held).map_or(self.now, |fault| fault.until);
        let mut delay = held_until - self.now + self.rng.random_range(DELAY_MIN..=network.delay_max);
        if self.chance(network.late_ppm) {
            self.counters.count(Counter::Late);
            delay += self.rng.random_range(0..=network.late_max);
        }
        if !is_cut && (is_repeated || self.chance(network.repeated_ppm)) {
            self.counters.count(Counter::Repeated);
            let after_max = if is_repeated { REPEAT_SOON_MAX } else { REPEAT_AFTER_MAX };
            let later = self.now + delay + self.rng.random_range(1..=after_max);
            self.schedule(later, Event::Arrive { from, to, message: Box::new(message.repetition()), is_copy: true });
        }
        if is_cut || self.chance(network.lost_ppm) {
            self.counters.count(Counter::Lost);
            self.trace_detail(|| format!("what {from} sends to {to} is lost: {message:?}"));
            return;
        }
        self.schedule(self.now + delay, Event::Arrive { from, to, message, is_copy: false });
    }

    fn chance(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.rng.random_ratio(ppm, 1_000_000)
    }

    fn reply(&mut self, op: OpId, reply: Reply) -> Verdict {
        let action = &self.ops[op].action;
        if let Some(tracer) = &mut self.tracer {
            let at = self.now as f64 / MILLI as f64;
            (tracer.line)(&format!("{at:>10.3} ms  operation {op} ({action}) is answered: {reply:?}"));
        }
        let shown = self.oracle.answered(action, self.before[op], &reply)?;
        if let Some(position) = shown {
            self.is_durable(position)?;
        }
        self.replies[op] = Some(reply);
        Ok(())
    }

    /// Checks that a quorum has this entry on disk.
    fn is_durable(&self, position: Position) -> Verdict {
        let holders = self.slots.iter().filter(|slot| match &slot.running {
            Ok(Running::Replica(replica)) => replica.holds_durably(position),
            Err(Storage::Replica(disk)) => disk.holds_durably(position),
            _ => false,
        });
        match holders.count() {
            QUORUM.. => Ok(()),
            count => Err(Violation(format!("{position} was answered while {count} of {REPLICAS} disks had it"))),
        }
    }

    /// Does nothing if the process is running.
    pub(crate) fn start(&mut self, process: Process) {
        let slot = &mut self.slots[process.index()];
        if slot.running.is_ok() {
            return;
        }
        slot.incarnation += 1;
        slot.next_tick = None;
        let context =
            StartContext { incarnation: slot.incarnation, leases: self.leases, now: slot.clock.read(self.now) };
        let storage = std::mem::replace(&mut slot.running, Err(Storage::Nothing)).expect_err("it does not run");
        let running = Running::start(process, storage, self.plan.sync_max, context, &mut self.rng, &mut self.effects);
        self.slot(process).running = Ok(running);
        self.trace(|| format!("{process} starts"));
        self.carry_out(process).expect("a start shows nothing");
    }

    /// Reports a failed call to the caller after a short delay.
    pub(crate) fn break_call(&mut self, open: OpenCall, error: CallError) {
        let at = self.now + self.rng.random_range(1..=NOTICE_MAX);
        let message = Box::new(Message::Answer(open.call, Err(error)));
        self.schedule(at, Event::Arrive { from: open.callee, to: open.caller, message, is_copy: true });
    }
}
