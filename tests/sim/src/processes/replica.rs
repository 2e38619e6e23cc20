//! An order replica: the real proposer, state machine, publisher and release gate over an abstract Raft. The code around
//! them follows the tasks of the real replica (`node/mod.rs`, `proposer/task.rs`, `catalog_sync/task.rs`).

use std::{
    collections::BTreeMap,
    rc::Rc,
    sync::LazyLock,
    time::{Duration, Instant},
};

use bazaar_domain::{
    ApiError, Command, CommitStatus, ErrorKind, MonotonicTime, Operation, api,
    internal::{LeaseGrant, PublishBatch, StatusReport, Submitted},
    query::Query,
};
use bazaar_order_raft::{
    catalog_sync::{
        lease::{Release, read_may_be_answered},
        publisher::{Effect as PublishEffect, Event as PublishEvent, Publisher},
    },
    proposer::{Effect as ProposerEffect, Event as ProposerEvent, ProposalKey, Proposer, RequestKey},
    raft::status::ReplicaStatus,
    state_machine::recent::{RecentEntries, RecentRange},
};
use bazaar_service::CallError;
use rand::{RngExt, rngs::SmallRng};

use crate::{
    clock::{Micros, WallClock},
    counters::{Counter, Counters},
    message::{CallId, CallIds, Effects, Message, Process, Request, Response, Timer},
    processes::slot::StartContext,
    raft::{ELECTION_MIN_MICROS, ELECTION_SPREAD_MICROS, Outgoing, Position, Raft, Role},
    state::Applied,
};

/// The default of the configuration.
const QUORUM_ACK_AGE_MAX_MS: u64 = 600;
/// How long an order read may take at the leader.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// Committed entries are applied within this time, in microseconds.
const APPLY_MICROS_MAX: u64 = 400;
/// Few, so that short runs purge the log and send snapshots.
const KEPT_ENTRIES_MAX: u64 = 12;
/// Few, so that a catalog that is behind needs several calls.
const PUBLISH_CHANGES_MAX: usize = 16;

/// Converts [`MonotonicTime`] to the `Instant`s of [`ReplicaStatus`].
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

fn instant(moment: MonotonicTime) -> Instant {
    *ORIGIN + moment.since_origin()
}

#[derive(Debug)]
pub struct Disk {
    raft: Raft,
    /// Sent to followers that need purged entries.
    snapshot: Rc<Applied>,
    /// The applied state, as far as it is durable.
    state: Applied,
}

impl Disk {
    /// The disk of a new replica, which has only the initial stocks.
    pub fn bootstrapped(own: usize, stocks: &Rc<Applied>) -> Self {
        Self { raft: Raft::new(own, stocks.last), snapshot: Rc::clone(stocks), state: Applied::clone(stocks) }
    }

    pub fn holds_durably(&self, position: Position) -> bool {
        self.raft.holds_durably(position)
    }
}

/// A request on its way into the log.
#[derive(Debug)]
struct Submission {
    trades: Vec<Operation>,
    from: Process,
    call: CallId,
}

/// An order read on its way.
#[derive(Debug)]
struct Reading {
    reads: Vec<Query>,
    from: Process,
    call: CallId,
    read_index: u64,
    /// A message sent then or later must be answered by a quorum.
    confirmed_by: MonotonicTime,
    term: u64,
    give_up: MonotonicTime,
}

#[derive(Debug)]
pub struct Replica {
    raft: Raft,
    snapshot: Rc<Applied>,
    state: Applied,
    recent: RecentEntries,
    release: Release,
    proposer: Proposer,
    submissions: BTreeMap<RequestKey, Submission>,
    next_request: RequestKey,
    /// Proposals by log index, with their term.
    proposals: BTreeMap<u64, (u64, ProposalKey)>,
    readings: Vec<Reading>,
    publisher: Publisher,
    publishing: Option<CallId>,
    /// The incarnation of the connected catalog. A lease request opens the connection, and a lost call closes it.
    catalog: Option<u64>,
    /// Half of the replicas ignore R10. It serves speed, and must not hide a bug in the rules that give safety.
    waits_for_acks: bool,
    is_applying: bool,
    calls: CallIds,
    lease_ttl: Duration,
    publish_timeout: Duration,
    sync_max: Micros,
    pub wall_clock: WallClock,
    next_sweep: MonotonicTime,
}

impl Replica {
    /// A sync takes at most `sync_max`.
    pub fn start(own: usize, disk: Disk, sync_max: Micros, context: StartContext, rng: &mut SmallRng) -> Self {
        let Disk { mut raft, snapshot, state } = disk;
        let StartContext { incarnation, leases, now } = context;
        raft.reset_election_timer(now, election_micros(rng));
        let recent = RecentEntries::starting_at(state.last.index);
        Self {
            raft,
            snapshot,
            state,
            recent,
            release: Release::new(leases),
            proposer: Proposer::default(),
            submissions: BTreeMap::new(),
            next_request: 0,
            proposals: BTreeMap::new(),
            readings: Vec::new(),
            publisher: Publisher::default(),
            publishing: None,
            catalog: None,
            waits_for_acks: rng.random_bool(0.5),
            is_applying: false,
            calls: CallIds::of(Process::Replica(own), incarnation),
            lease_ttl: leases.ttl(),
            publish_timeout: leases.granted(leases.ttl()) * 3,
            sync_max,
            wall_clock: WallClock::RIGHT,
            next_sweep: now,
        }
    }

    /// Returns what survives a crash. Of the unsynced data, a random prefix survives, both in the log and in the state.
    pub fn crash(self, rng: &mut SmallRng, counters: &mut Counters) -> Disk {
        let unsynced = self.raft.unsynced();
        let kept = rng.random_range(0..=unsynced);
        let applied = rng.random_range(self.snapshot.last.index..=self.state.last.index);
        counters.add(Counter::EntriesLost, u64::from(kept < unsynced));
        counters.add(Counter::AppliedLost, u64::from(applied < self.state.last.index));
        let state = self.state_at(applied);
        let raft = self.raft.after_crash(kept, state.last);
        // The log begins after the applied state, so an older snapshot could not help a follower.
        let snapshot = if raft.purged == state.last { Rc::new(state.clone()) } else { self.snapshot };
        Disk { raft, snapshot, state }
    }

    /// The state as it was after an entry that is in the log behind the snapshot.
    fn state_at(&self, index: u64) -> Applied {
        let mut state = Applied::clone(&self.snapshot);
        for next in state.last.index + 1..=index {
            let entry = self.raft.entry(next);
            let position = Position { term: entry.term, index: next };
            state.apply(position, entry.command.as_ref(), &mut RecentEntries::starting_at(next - 1));
        }
        state
    }

    /// Whether it leads and accepts trades.
    pub fn is_ready(&self, now: MonotonicTime) -> bool {
        self.admit(now).is_ok()
    }

    pub fn leads(&self) -> bool {
        self.raft.role == Role::Leader
    }

    pub fn state(&self) -> &Applied {
        &self.state
    }

    /// Its term and the end of its log, for people.
    pub fn summary(&self) -> String {
        let last = self.raft.last();
        format!(
            "term {} log {} committed {} applied {}",
            self.raft.term, last.index, self.raft.committed, self.state.last.index
        )
    }

    pub fn holds_durably(&self, position: Position) -> bool {
        self.raft.holds_durably(position)
    }

    pub fn receive(
        &mut self,
        from: Process,
        message: Message,
        now: MonotonicTime,
        rng: &mut SmallRng,
        out: &mut Effects,
    ) {
        let mut outgoing = Vec::new();
        match (message, from) {
            (Message::Raft(message), Process::Replica(peer)) => {
                self.raft.receive(peer, message, now, election_micros(rng), &mut outgoing);
            }
            (Message::Snapshot { term, state }, Process::Replica(peer)) => {
                if self.raft.restored(peer, term, state.last, now, election_micros(rng)) {
                    self.state = Applied::clone(&state);
                    self.recent = RecentEntries::starting_at(state.last.index);
                    self.snapshot = state;
                    out.count(Counter::SnapshotInstalled);
                    outgoing.push(Outgoing::Message(peer, self.raft.restored_answer(MonotonicTime::ZERO)));
                }
            }
            (Message::Call(call, request), from) => self.handle_call(from, call, request, now, out),
            (Message::Answer(call, result), _) => self.answered(call, result, now, out),
            (message, from) => unreachable!("{from} does not send {message:?} to a replica"),
        }
        self.settle(outgoing, now, out);
    }

    pub fn wake(&mut self, timer: Timer, now: MonotonicTime, rng: &mut SmallRng, out: &mut Effects) {
        let mut outgoing = Vec::new();
        match timer {
            Timer::Tick => self.raft.tick(now, election_micros(rng), &mut outgoing),
            Timer::Synced => self.raft.synced(&mut outgoing),
            Timer::Apply => self.apply(now, out),
            Timer::CallTimeout(call) => self.answered(call, Err(CallError::Timeout), now, out),
            timer => unreachable!("a replica does not ask for {timer:?}"),
        }
        self.settle(outgoing, now, out);
    }

    fn status(&self) -> ReplicaStatus {
        let leads = self.leads();
        ReplicaStatus {
            role: match self.raft.role {
                Role::Leader => api::Role::Leader,
                Role::Follower => api::Role::Follower,
                Role::Candidate => api::Role::Candidate,
            },
            leader: self.raft.leader.map(id_of),
            term: self.raft.term,
            own_term_applied: leads && self.state.last.index >= self.raft.own_first,
            quorum_ack: self.raft.quorum_ack().map(instant),
            last_log_index: Some(self.raft.last().index),
            committed: None,
            applied: None,
            snapshot: None,
            voters: Vec::new(),
        }
    }

    fn admit(&self, now: MonotonicTime) -> Result<ReplicaStatus, ApiError> {
        let status = self.status();
        status.admit(QUORUM_ACK_AGE_MAX_MS, instant(now))?;
        Ok(status)
    }

    fn handle_call(&mut self, from: Process, call: CallId, request: Request, now: MonotonicTime, out: &mut Effects) {
        let result = match request {
            Request::Health => Ok(Response::Health(Box::new(self.health(now)))),
            Request::Lease(incarnation) => self.grant(incarnation, now, out).map(Response::Lease),
            Request::Trades(trades) => match self.admit(now) {
                Ok(_) => return self.submit(Submission { trades, from, call }, now, out),
                Err(error) => Err(error),
            },
            Request::Reads(reads) => match self.admit(now) {
                Ok(_) => return self.read(reads, from, call, now, out),
                Err(error) => Err(ApiError { outcome: None, ..error }),
            },
            request => unreachable!("nobody asks a replica for {request:?}"),
        };
        out.answer(from, call, result);
    }

    fn health(&self, now: MonotonicTime) -> StatusReport {
        let status = self.status();
        let ready = match status.role {
            api::Role::Leader => self.admit(now).is_ok(),
            api::Role::Follower => status.leader.is_some(),
            _ => false,
        };
        StatusReport {
            role: status.role,
            leader: status.leader,
            term: status.term,
            ready,
            is_stalled: false,
            quorum_ack_age_ms: status.quorum_ack_age_ms(instant(now)),
            cluster_version: bazaar_domain::version::NEWEST,
            voters: (0..crate::raft::REPLICAS)
                .map(|own| api::ServiceAddress { id: id_of(own), service: String::new() })
                .collect(),
        }
    }

    fn grant(&mut self, incarnation: u64, now: MonotonicTime, out: &mut Effects) -> Result<LeaseGrant, ApiError> {
        if self.catalog.replace(incarnation) != Some(incarnation) {
            self.publishing = None;
            self.publish(PublishEvent::Connected(true), now, out);
        }
        self.admit(now).map_err(|error| ApiError { outcome: None, ..error })?;
        let refuse = || ApiError::new(ErrorKind::NoLeader, "no lease can be given now");
        let ack = self.raft.quorum_ack().ok_or_else(refuse)?;
        let acknowledged = if self.waits_for_acks { self.publisher.acknowledged_until(now) } else { Some(now) };
        let ack = ack.min(acknowledged.ok_or_else(refuse)?);
        let floor = self.raft.committed.max(self.state.last.index);
        self.release.grant(ack.plus(self.lease_ttl), floor, now).ok_or_else(refuse)
    }

    fn submit(&mut self, submission: Submission, now: MonotonicTime, out: &mut Effects) {
        let request = self.next_request;
        self.next_request += 1;
        let operations = submission.trades.len();
        let items = submission.trades.iter().map(Operation::weight).sum();
        self.submissions.insert(request, submission);
        self.proposer(ProposerEvent::Submit { request, operations, items }, now, out);
    }

    fn proposer(&mut self, event: ProposerEvent, now: MonotonicTime, out: &mut Effects) {
        for effect in self.proposer.step(event) {
            match effect {
                ProposerEffect::Propose { proposal, requests, .. } => {
                    let trades =
                        |request| std::mem::take(&mut self.submissions.get_mut(request).expect("it waits").trades);
                    let command = Command::new(requests.iter().flat_map(trades).collect());
                    self.propose(proposal, Command { time: self.wall_clock.read(now), ..command }, now, out);
                }
                ProposerEffect::Answer { request, index, decisions } => {
                    let submission = self.submissions.remove(&request).expect("each request is answered once");
                    let submitted = Response::Submitted(Submitted { log_index: index, decisions });
                    out.answer(submission.from, submission.call, Ok(submitted));
                }
                ProposerEffect::Unknown { request } => {
                    let error = ApiError::new(ErrorKind::OutcomeUnknown, "the leadership changed");
                    self.refuse(request, error.with_outcome(CommitStatus::Unknown), out);
                }
                ProposerEffect::Overloaded { request } => {
                    let error = ApiError::new(ErrorKind::Overloaded, "too much to do");
                    self.refuse(request, error.with_outcome(CommitStatus::NotApplied), out);
                }
            }
        }
    }

    fn refuse(&mut self, request: RequestKey, error: ApiError, out: &mut Effects) {
        let submission = self.submissions.remove(&request).expect("each request is answered once");
        out.answer(submission.from, submission.call, Err(error));
    }

    fn propose(&mut self, proposal: ProposalKey, command: Command, now: MonotonicTime, out: &mut Effects) {
        if self.raft.role != Role::Leader {
            return self.proposer(ProposerEvent::ProposalFailed { proposal }, now, out);
        }
        let mut outgoing = Vec::new();
        let position = self.raft.propose(command, now, &mut outgoing);
        self.proposals.insert(position.index, (position.term, proposal));
        self.send(outgoing, out);
    }

    fn read(&mut self, reads: Vec<Query>, from: Process, call: CallId, now: MonotonicTime, out: &mut Effects) {
        let read_index = self.raft.committed.max(self.raft.own_first);
        let term = self.raft.term;
        let give_up = now.plus(READ_TIMEOUT);
        // Only a message that is sent from now on proves that this replica still led when the read arrived.
        let confirmed_by = now.plus(Duration::from_micros(1));
        self.readings.push(Reading { reads, from, call, read_index, confirmed_by, term, give_up });
        out.wake(confirmed_by, Timer::Tick);
        self.raft.heartbeat_now(confirmed_by);
    }

    /// Answers the reads that may be answered.
    fn answer_reads(&mut self, now: MonotonicTime, out: &mut Effects) {
        let released = self.released(now);
        for reading in std::mem::take(&mut self.readings) {
            if !self.leads() || self.raft.term != reading.term || now >= reading.give_up {
                let error = ApiError::new(ErrorKind::NoLeader, "the leadership changed while the read was confirmed");
                out.answer(reading.from, reading.call, Err(error));
                continue;
            }
            let is_confirmed = self.raft.quorum_ack().is_some_and(|ack| ack >= reading.confirmed_by);
            let is_applied = self.state.last.index >= reading.read_index;
            if is_confirmed && is_applied && read_may_be_answered(reading.read_index, released) {
                let (answers, shown): (Vec<_>, Vec<_>) = reading.reads.iter().map(|read| self.state.read(read)).unzip();
                // What it shows beyond the read index must be released too; if not, it is read again later.
                if shown.into_iter().all(|index| read_may_be_answered(index, released)) {
                    out.answer(reading.from, reading.call, Ok(Response::Reads(answers)));
                    continue;
                }
            }
            out.wake(reading.give_up, Timer::Tick);
            self.readings.push(reading);
        }
    }

    fn released(&self, now: MonotonicTime) -> u64 {
        self.release.released(self.state.last.index, now)
    }

    fn apply(&mut self, now: MonotonicTime, out: &mut Effects) {
        self.is_applying = false;
        while self.state.last.index < self.raft.committed {
            let index = self.state.last.index + 1;
            let entry = self.raft.entry(index);
            let position = Position { term: entry.term, index };
            let command = entry.command.clone();
            let (decisions, note) = self.state.apply(position, command.as_ref(), &mut self.recent);
            out.applied(note);
            if let Some((_, proposal)) = self.proposals.remove(&index).filter(|(term, _)| *term == position.term) {
                self.proposer(ProposerEvent::Applied { proposal, index, decisions }, now, out);
            }
        }
        self.publish(PublishEvent::Applied(self.state.last.index), now, out);
        // A snapshot of what is not in the own log yet would be ahead of it after a crash.
        let is_long = self.state.last.index - self.raft.purged.index > KEPT_ENTRIES_MAX;
        if is_long && self.raft.holds_durably(self.state.last) {
            self.snapshot = Rc::new(self.state.clone());
            self.raft.purge(self.state.last.index - KEPT_ENTRIES_MAX / 2);
        }
    }

    fn publish(&mut self, event: PublishEvent, now: MonotonicTime, out: &mut Effects) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for effect in self.publisher.step(event, now) {
                match effect {
                    PublishEffect::Exposed(index) => self.release.exposed(index),
                    PublishEffect::AskPosition => {
                        self.send_to_catalog(Request::Publish(Rc::new(PublishBatch::empty())), now, out)
                    }
                    PublishEffect::SendAfter { previous } => match self.recent.after(previous, PUBLISH_CHANGES_MAX) {
                        Some(RecentRange { through, changes, .. }) => {
                            let batch = PublishBatch { previous, through, changes };
                            self.send_to_catalog(Request::Publish(Rc::new(batch)), now, out);
                        }
                        None => events.push(PublishEvent::Missing),
                    },
                    PublishEffect::SendInventory => {
                        out.count(Counter::InventorySent);
                        self.send_to_catalog(Request::Inventory(Rc::new(self.state.inventory())), now, out);
                    }
                }
            }
        }
    }

    fn send_to_catalog(&mut self, request: Request, now: MonotonicTime, out: &mut Effects) {
        let call = self.calls.next_id();
        self.publishing = Some(call);
        out.send(Process::Catalog, Message::Call(call, request));
        out.wake(now.plus(self.publish_timeout), Timer::CallTimeout(call));
    }

    fn answered(&mut self, call: CallId, result: Result<Response, CallError>, now: MonotonicTime, out: &mut Effects) {
        if self.publishing != Some(call) {
            return;
        }
        self.publishing = None;
        let event = match result {
            Ok(Response::Published(reply)) => PublishEvent::Replied(reply),
            _ => {
                self.catalog = None;
                PublishEvent::Connected(false)
            }
        };
        self.publish(event, now, out);
    }

    /// Runs after every event: starts syncs, applies entries, answers requests and sets the next timer.
    fn settle(&mut self, mut outgoing: Vec<Outgoing>, now: MonotonicTime, out: &mut Effects) {
        self.follow_term(now, out);
        self.sweep_holds(now, &mut outgoing, out);
        if self.raft.begins_sync() {
            out.wake_within(self.sync_max, Timer::Synced);
        }
        if !self.is_applying && self.raft.committed > self.state.last.index {
            self.is_applying = true;
            out.wake_within(APPLY_MICROS_MAX, Timer::Apply);
        }
        if self.proposer.waits_for().is_some() {
            self.proposer(ProposerEvent::Released(self.released(now)), now, out);
        }
        self.answer_reads(now, out);
        self.send(std::mem::take(&mut outgoing), out);
        let waits = self.proposer.waits_for().is_some() || !self.readings.is_empty();
        let gate = if waits { self.release.next_change(now) } else { None };
        let wake = [Some(self.raft.wake_at()), gate].into_iter().flatten().min();
        if let Some(at) = wake {
            out.wake(at, Timer::Tick);
        }
    }

    /// Needs no timer, because heartbeats wake a leader.
    fn sweep_holds(&mut self, now: MonotonicTime, outgoing: &mut Vec<Outgoing>, out: &mut Effects) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now.plus(SWEEP_EVERY);
        let time = self.wall_clock.read(now);
        if self.state.holds().next_expired(time).is_some() && self.is_ready(now) {
            out.count(Counter::Sweep);
            self.raft.propose(Command { time, ..Command::new(Vec::<Operation>::new()) }, now, outgoing);
        }
    }

    /// Informs the other parts when the leadership changes.
    fn follow_term(&mut self, now: MonotonicTime, out: &mut Effects) {
        let leads = self.leads().then_some(self.raft.term);
        if self.release.term() == leads {
            return;
        }
        match leads {
            Some(term) => {
                out.count(Counter::Election);
                self.release.lead(term, now);
            }
            None => self.release.follow(),
        }
        for (_, (_, proposal)) in std::mem::take(&mut self.proposals) {
            self.proposer(ProposerEvent::ProposalFailed { proposal }, now, out);
        }
        self.proposer(ProposerEvent::Leading(leads.is_some()), now, out);
        self.publish(PublishEvent::Applied(self.state.last.index), now, out);
        self.publish(PublishEvent::Leading(leads.is_some()), now, out);
    }

    fn send(&self, outgoing: Vec<Outgoing>, out: &mut Effects) {
        for outgoing in outgoing {
            match outgoing {
                Outgoing::Message(to, message) => out.send(Process::Replica(to), Message::Raft(message)),
                Outgoing::Snapshot(to) => {
                    let message = Message::Snapshot { term: self.raft.term, state: Rc::clone(&self.snapshot) };
                    out.send(Process::Replica(to), message);
                }
            }
        }
    }
}

/// The replica's id, from 1.
pub fn id_of(replica: usize) -> u64 {
    replica as u64 + 1
}

fn election_micros(rng: &mut SmallRng) -> u64 {
    ELECTION_MIN_MICROS + rng.random_range(0..ELECTION_SPREAD_MICROS)
}
