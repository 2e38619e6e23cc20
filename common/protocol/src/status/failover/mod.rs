//! The timeline of a failover: who noticed it, who voted for whom, who won, and how the old leader caught up.
//!
//! Each replica records only its own part of an election. [`Failover::all`] puts the events of several replicas together
//! into a list of steps. `bazaar cluster kill`, `bazaar failover`, the tour and the dashboard all show these steps, so
//! they tell the same story. [`CatchUp`] does the same for the return of a replica.
//!
//! # Which events belong to a failover
//!
//! Events are assigned by term, not by time. A failover covers the terms after that of the old leader, up to that of
//! the new one. Pre-votes are left out, because they start no term: a partitioned replica keeps requesting pre-votes
//! for the next term, and the responses are unrelated to the election that later starts that term.
//!
//! # The order of the steps
//!
//! Sorting by time could put an effect before its cause. Times are rounded down to milliseconds and come from several
//! clocks, and a candidate records its candidacy only after it has stored its own vote. So the steps of the election
//! are sorted in causal order, and a step that was recorded later than its effect gets the time of that effect.
//!
//! # Example
//!
//! ```text
//!    2 ms  replica 2 noticed that the leader, replica 3, has exited
//!    4 ms  replica 2 began term 8 as a candidate, and asked for votes
//!    4 ms  replica 1 voted for replica 2
//!    5 ms  replica 2 was elected, and leads term 8
//!    8 ms  replica 2 committed its first entry
//!    9 ms  frontend: 3 is down, 2 confirms that it leads term 8, 1 follows
//! ```

mod catch_up;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::RangeInclusive,
};

pub use self::catch_up::CatchUp;
use super::{
    events::{CaughtUp, EventDetails, HealthCheck, RaftEvent, Refusal},
    raft_view::RecordedLog,
};
use crate::ReplicaId;

/// Fractional milliseconds since the Unix epoch.
pub type UnixMs = f64;

/// The first vote for the winner comes before the election, unless it was recorded more than this long after it. A
/// smaller gap may be clock skew. A paused replica votes much later.
const CLOCK_SKEW_MS_MAX: f64 = 100.0;

/// The events of several replicas, in recorded order for each replica.
#[derive(Debug, Clone, Default)]
pub struct History<'a>(Vec<(ReplicaId, &'a RaftEvent)>);

impl<'a> History<'a> {
    /// Collects the events that each replica has reported.
    pub fn of(replicas: impl IntoIterator<Item = (&'a ReplicaId, &'a Vec<RaftEvent>)>) -> Self {
        replicas.into_iter().flat_map(|(id, events)| events.iter().map(|event| (*id, event))).collect()
    }

    /// The leader of each term that is known to have had one. Its followers know it too, so the leader's own events may
    /// be missing.
    pub fn leaders(&self) -> BTreeMap<u64, ReplicaId> {
        let leader_in = |(replica, event): &(ReplicaId, &RaftEvent)| match event.details {
            EventDetails::Elected | EventDetails::Transferring { .. } => Some((event.term, *replica)),
            EventDetails::LeaderChanged { leader: Some(leader) }
            | EventDetails::SteppedDown { successor: Some(leader) }
            | EventDetails::LeaderLost { leader, .. } => Some((event.term, leader)),
            _ => None,
        };
        self.0.iter().filter_map(leader_in).collect()
    }

    /// All events, each with the replica that has recorded it.
    pub fn events(&self) -> impl Iterator<Item = (ReplicaId, &'a RaftEvent)> {
        self.0.iter().copied()
    }

    /// The time of the first event of each replica that has joined later, was replaced, or has dropped old events.
    pub fn late_beginnings(&self) -> impl Iterator<Item = (ReplicaId, u64)> {
        let firsts = self.replicas().into_iter().filter_map(|id| Some((id, self.of_replica(id).next()?)));
        firsts.filter(|(_, first)| !first.is_founding()).map(|(id, first)| (id, first.unix_ms))
    }

    /// The replicas that have recorded any event.
    pub(super) fn replicas(&self) -> BTreeSet<ReplicaId> {
        self.0.iter().map(|(id, _)| *id).collect()
    }

    /// The events of one replica, oldest first.
    pub fn of_replica(&self, replica: ReplicaId) -> impl DoubleEndedIterator<Item = &'a RaftEvent> {
        self.0.iter().filter(move |(id, _)| *id == replica).map(|(_, event)| *event)
    }
}

impl<'a> FromIterator<(ReplicaId, &'a RaftEvent)> for History<'a> {
    fn from_iter<I: IntoIterator<Item = (ReplicaId, &'a RaftEvent)>>(events: I) -> Self {
        Self(events.into_iter().collect())
    }
}

/// One leader change.
#[derive(Debug, Clone, PartialEq)]
pub struct Failover {
    pub old_leader: ReplicaId,
    pub old_term: u64,
    /// The new leader. It can be the old one, re-elected.
    pub leader: ReplicaId,
    pub term: u64,
    /// When the new leader won the election.
    pub elected: UnixMs,
    /// The replicas that took part in the election, and were in the old leader's term until then.
    pub followers: BTreeSet<ReplicaId>,
    /// What was recorded, oldest first.
    pub steps: Vec<Step>,
}

/// One step of a failover. `Display` describes it in one sentence.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    pub at: UnixMs,
    /// The replica that acted. For a frontend step, the replica that it starts or stops sending trades to.
    pub replica: ReplicaId,
    pub action: Action,
    /// The replica's log, if it was recorded with this step.
    pub log: Option<RecordedLog>,
}

/// What a replica or a frontend did in a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// `bazaar cluster isolate` cut the old leader off.
    Isolated,
    /// A follower detected the loss of its leader.
    Noticed {
        leader: ReplicaId,
        exited: bool,
    },
    /// The leader asked another replica to take over.
    Transferred {
        to: ReplicaId,
        reason: String,
    },
    /// The replica started a term as a candidate.
    Stood {
        term: u64,
    },
    Voted {
        candidate: ReplicaId,
        term: u64,
    },
    Refused {
        candidate: ReplicaId,
        term: u64,
        refusal: Refusal,
    },
    Elected {
        term: u64,
    },
    /// The new leader committed an entry of its own term.
    Ready,
    /// The replica could not reach a majority, so it could neither commit nor hold an election.
    QuorumLost,
    /// The same replica reached a majority again.
    QuorumBack,
    /// The replica's partition healed.
    Healed,
    /// The replica restarted.
    Restarted,
    /// A new or replaced replica started.
    StartedEmpty,
    /// The replica resumed.
    Resumed,
    /// The replica learned of a higher term.
    SteppedDown {
        term: u64,
    },
    /// The replica removed these entries from its log.
    Truncated {
        first: u64,
        last: u64,
    },
    /// The replica installed a snapshot of the log up to `index`.
    Installed {
        from: ReplicaId,
        index: u64,
    },
    CaughtUp(CaughtUp),
    /// The frontend stopped receiving trade responses.
    TradesStalled,
    /// The frontend gave up on the old leader.
    RouteLost,
    /// The first frontend found the new leader. `checks` is what it knew of each voter, highest id first.
    RouteFound {
        checks: Vec<HealthCheck>,
    },
    /// The frontend got the first trade response from the new leader.
    TradeAcknowledged,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replica = format_args!("replica {}", self.replica);
        match &self.action {
            Action::Isolated => write!(f, "{replica} was isolated from the other replicas"),
            Action::Noticed { leader, exited } => {
                let sign = if *exited { "has exited" } else { "is silent" };
                write!(f, "{replica} noticed that the leader, replica {leader}, {sign}")
            }
            Action::Transferred { to, reason } => write!(f, "{replica} asked replica {to} to take over: {reason}"),
            Action::Stood { term } => write!(f, "{replica} began term {term} as a candidate, and asked for votes"),
            Action::Voted { candidate, .. } => write!(f, "{replica} voted for replica {candidate}"),
            Action::Refused { candidate, refusal, .. } => {
                write!(f, "{replica} refused to vote for replica {candidate}: {refusal}")
            }
            Action::Elected { term } => write!(f, "{replica} was elected, and leads term {term}"),
            Action::Ready => write!(f, "{replica} committed its first entry"),
            Action::QuorumLost => write!(f, "{replica} could not reach a majority: the quorum was lost"),
            Action::QuorumBack => write!(f, "{replica} reached a majority again: the quorum was restored"),
            Action::Resumed => write!(f, "{replica} was resumed"),
            Action::Installed { from, index } => {
                write!(f, "{replica} installed a snapshot up to entry {index} from replica {from}")
            }
            Action::CaughtUp(result) => write!(f, "{replica} {result}"),
            Action::Healed => write!(f, "{replica} was reconnected"),
            Action::Restarted => write!(f, "{replica} restarted"),
            Action::StartedEmpty => write!(f, "{replica} started with an empty log"),
            Action::SteppedDown { term } => write!(f, "{replica} learned of term {term}, and became a follower"),
            Action::Truncated { first, last } if first == last => {
                write!(f, "{replica} removed uncommitted entry {first} from its log")
            }
            Action::Truncated { first, last } => {
                write!(f, "{replica} removed uncommitted entries {first} to {last} from its log")
            }
            Action::TradesStalled => write!(f, "trades began to wait, because {replica} did not respond"),
            Action::RouteLost => write!(f, "the frontend stopped sending trades to {replica}"),
            Action::RouteFound { checks } => write!(f, "frontend: {}", HealthCheck::describe(checks)),
            Action::TradeAcknowledged => write!(f, "{replica} acknowledged its first trade"),
        }
    }
}

impl Step {
    /// A step without a recorded log.
    pub fn new(at: UnixMs, replica: ReplicaId, action: Action) -> Self {
        Self { at, replica, action, log: None }
    }

    /// Maps a replica's event to a step; `None` if failovers have no such step.
    pub fn of(replica: ReplicaId, event: &RaftEvent) -> Option<Self> {
        let action = match event.details.clone() {
            EventDetails::Isolated => Action::Isolated,
            EventDetails::LeaderLost { leader, exited } => Action::Noticed { leader, exited },
            EventDetails::Transferring { to, reason, .. } => Action::Transferred { to, reason },
            EventDetails::StoodForElection => Action::Stood { term: event.term },
            EventDetails::Voted { candidate, term, is_pre_vote: false } => Action::Voted { candidate, term },
            EventDetails::VoteRefused { candidate, term, is_pre_vote: false, refusal } => {
                Action::Refused { candidate, term, refusal }
            }
            EventDetails::Elected => Action::Elected { term: event.term },
            EventDetails::Ready => Action::Ready,
            EventDetails::FoundByFrontend { checks } => Action::RouteFound { checks },
            EventDetails::QuorumLost => Action::QuorumLost,
            EventDetails::QuorumBack => Action::QuorumBack,
            EventDetails::Healed => Action::Healed,
            EventDetails::Resumed => Action::Resumed,
            EventDetails::SnapshotInstalled { from, index, .. } => Action::Installed { from, index },
            EventDetails::CaughtUp { result } => Action::CaughtUp(result),
            EventDetails::Started { .. } if event.term == 0 => Action::StartedEmpty,
            EventDetails::Started { .. } => Action::Restarted,
            EventDetails::SteppedDown { .. } | EventDetails::LeaderChanged { leader: Some(_) } => {
                Action::SteppedDown { term: event.term }
            }
            EventDetails::Truncated { first, last } => Action::Truncated { first, last },
            _ => return None,
        };
        Some(Self { at: event.unix_ms as UnixMs, replica, action, log: event.log.clone() })
    }
}

/// The phases of an election, each of which causes the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Cause,
    Candidacy,
    Vote,
    Victory,
    FirstCommit,
}

impl Failover {
    /// Returns one failover per election recorded by its winner, oldest first. A cluster's first election replaces no
    /// leader and is omitted.
    pub fn all(history: &History<'_>) -> Vec<Self> {
        let leaders = history.leaders();
        let mut failovers = Vec::new();
        for (leader, election) in history.0.iter().filter(|(_, event)| event.is_election()) {
            let Some((&old_term, &old_leader)) = leaders.range(..election.term).next_back() else { continue };
            failovers.push(Self {
                old_leader,
                old_term,
                leader: *leader,
                term: election.term,
                elected: election.unix_ms as UnixMs,
                followers: BTreeSet::new(),
                steps: Vec::new(),
            });
        }
        failovers.sort_by_key(|failover| failover.term);
        let catch_ups = CatchUp::all(history);
        for failover in &mut failovers {
            failover.add_election(history);
            failover.add_fate_of_old_leader(history);
            failover.add_overwritten_entries(history);
            failover.add_frontend(history);
            let term = failover.term;
            for catch_up in catch_ups.iter().filter(|it| it.term == term && it.follows_failover()) {
                failover.add_catch_up(catch_up);
            }
            failover.add_lost_quorum(history);
        }
        failovers
    }

    /// Adds the catch-up steps that this failover is missing.
    pub fn add_catch_up(&mut self, catch_up: &CatchUp) {
        for step in &catch_up.steps {
            let says_the_same = |other: &Step| match (&other.action, &step.action) {
                _ if other.replica != step.replica => false,
                (Action::Voted { term: voted, .. }, Action::SteppedDown { term }) => voted == term,
                (known, new) => known == new,
            };
            if !self.steps.iter().any(says_the_same) {
                self.add(step.clone());
            }
        }
    }

    /// Inserts a step in time order, after any with the same time.
    pub fn add(&mut self, step: Step) {
        let place = self.steps.partition_point(|other| other.at <= step.at);
        self.steps.insert(place, step);
    }

    /// The time of the first step whose action `is_wanted`.
    pub fn time_of(&self, is_wanted: impl Fn(&Action) -> bool) -> Option<UnixMs> {
        self.steps.iter().find(|step| is_wanted(&step.action)).map(|step| step.at)
    }

    /// When the new leader started accepting trades; `None` if it has not done so yet.
    pub fn ready(&self) -> Option<UnixMs> {
        self.time_of(|action| *action == Action::Ready)
    }

    /// When a follower noticed that the leader was gone, or the leader asked another replica to take over. `None` if a
    /// timeout triggered the election, for example after a full cluster start.
    pub fn caused(&self) -> Option<UnixMs> {
        self.time_of(|action| matches!(action, Action::Noticed { .. } | Action::Transferred { .. }))
    }

    /// The time from the first candidacy until the new leader accepted trades.
    pub fn election(&self) -> RangeInclusive<UnixMs> {
        let stood = self.time_of(|action| matches!(action, Action::Stood { .. }));
        // The times are rounded down, so the end may have come up to 1 ms later.
        stood.unwrap_or(self.elected)..=self.ready().unwrap_or(self.elected) + 1.0
    }

    /// Adds the cause, the candidacies, the votes and their result.
    fn add_election(&mut self, history: &History<'_>) {
        let terms = self.old_term + 1..=self.term;
        let votes = history.0.iter().filter_map(|(replica, event)| Step::of(*replica, event));
        let votes = votes.filter(|step| step.action == Action::Voted { candidate: self.leader, term: self.term });
        let first_vote = votes.min_by_key(|step| step.at as u64);
        // The steps that led to the first commit, each with the term of its election and its phase.
        let mut chain = Vec::new();
        let mut later = Vec::new();
        for &(replica, event) in &history.0 {
            let Some(step) = Step::of(replica, event) else { continue };
            let (term, phase) = match step.action {
                Action::Noticed { .. } => (event.term + 1, Phase::Cause),
                Action::Transferred { to, .. } if has_caused_election(history, replica, event, to) => {
                    (event.term + 1, Phase::Cause)
                }
                Action::Stood { term } => (term, Phase::Candidacy),
                Action::Voted { term, .. } | Action::Refused { term, .. } => (term, Phase::Vote),
                Action::Elected { term } => (term, Phase::Victory),
                Action::Ready => (event.term, Phase::FirstCommit),
                _ => continue,
            };
            if !terms.contains(&term) {
                continue;
            }
            let is_late = match step.action {
                _ if Some(&step) == first_vote.as_ref() => step.at > self.elected + CLOCK_SKEW_MS_MAX,
                Action::Refused { refusal: Refusal::AlreadyWon, .. } => true,
                _ => phase < Phase::Victory && step.at > self.elected,
            };
            if is_late && phase != Phase::Cause { later.push(step) } else { chain.push((term, phase, step)) }
        }
        chain.sort_by_key(|(term, phase, step)| (*term, *phase, step.at as u64));
        self.steps = chain.into_iter().map(|(_, _, step)| step).collect();
        let mut effect_at = UnixMs::INFINITY;
        for step in self.steps.iter_mut().rev() {
            step.at = step.at.min(effect_at);
            effect_at = step.at;
        }
        let began = effect_at;
        let was_in_old_term = |replica: &ReplicaId| {
            let last = history.of_replica(*replica).rfind(|event| (event.unix_ms as UnixMs) < began);
            // A replica that has only just returned may have missed the loss of the old leader.
            *replica != self.old_leader && last.is_some_and(|event| event.term == self.old_term && !event.is_return())
        };
        self.followers = self.steps.iter().map(|step| step.replica).filter(was_in_old_term).collect();
        for step in later {
            self.add(Step { at: step.at.max(self.elected), ..step });
        }
    }

    /// Adds the old leader's records of its isolation and return.
    fn add_fate_of_old_leader(&mut self, history: &History<'_>) {
        let began = self.steps.first().map_or(self.elected, |step| step.at);
        let own = history.of_replica(self.old_leader).filter_map(|event| Step::of(self.old_leader, event));
        let (before, after): (Vec<Step>, Vec<Step>) = own.partition(|step| step.at < began);
        // A partition that healed before the election did not cause it.
        let is_about_cut = |step: &Step| matches!(step.action, Action::Isolated | Action::Healed | Action::Restarted);
        let cut = before.into_iter().rfind(is_about_cut).filter(|step| step.action == Action::Isolated);
        let was_cut = cut.is_some();
        self.steps.splice(..0, cut);
        // The return belongs to this failover only if the old leader learned of this term rather than a later one.
        // Later events are unrelated.
        let is_step_down = |step: &Step| matches!(step.action, Action::SteppedDown { term } if term > self.old_term);
        let Some(end) = after.iter().position(is_step_down) else { return };
        if matches!(after[end].action, Action::SteppedDown { term } if term > self.term) {
            return;
        }
        for step in after.into_iter().take(end + 1) {
            let is_vote = |other: &Step| other.replica == step.replica && matches!(other.action, Action::Voted { .. });
            match step.action {
                // The old leader was replaced, and the new replica has no part in this failover.
                Action::StartedEmpty => return,
                Action::Healed if was_cut => self.add(step),
                Action::Restarted | Action::Resumed => self.add(step),
                // Its vote for the successor already shows this, with the correct time.
                Action::SteppedDown { .. } if self.steps.iter().any(|it| it.at <= step.at && is_vote(it)) => {}
                Action::SteppedDown { term } if term > self.old_term => self.add(step),
                _ => {}
            }
        }
    }

    /// Adds the health checks with which the first frontend found the new leader.
    fn add_frontend(&mut self, history: &History<'_>) {
        let in_new_term = history.of_replica(self.leader).filter(|event| event.term == self.term);
        let mut steps = in_new_term.filter_map(|event| Step::of(self.leader, event));
        if let Some((step, ready)) =
            steps.find(|step| matches!(step.action, Action::RouteFound { .. })).zip(self.ready())
        {
            self.add(Step { at: step.at.max(ready), ..step });
        }
    }

    /// Adds when the quorum was lost and restored, if the election had to wait for that.
    fn add_lost_quorum(&mut self, history: &History<'_>) {
        let stood = self.time_of(|action| *action == Action::Stood { term: self.term }).unwrap_or(self.elected);
        let has_elected = |step: &&Step| match step.action {
            Action::Elected { term } | Action::Voted { term, .. } => term == self.term && step.at <= self.elected,
            _ => false,
        };
        let losses = self.steps.iter().filter(has_elected).map(|&Step { replica, .. }| {
            // A loss that was followed by a catch-up ended under an earlier leader.
            let earlier = history.of_replica(replica).rev().skip_while(|event| event.unix_ms as UnixMs > stood);
            let open: Vec<_> =
                earlier.take_while(|event| !matches!(event.details, EventDetails::CaughtUp { .. })).collect();
            let lost = open.iter().find(|event| event.details == EventDetails::QuorumLost).map(|event| event.unix_ms);
            (open.iter().any(|event| event.is_return()), lost, replica)
        });
        // Trust a replica that was present throughout. An isolated one loses its majority even if the cluster does not.
        let first = losses.min_by_key(|(was_absent, lost, _)| (*was_absent, lost.unwrap_or(u64::MAX)));
        let Some((_, Some(lost_ms), replica)) = first else { return };
        self.add(Step::new(lost_ms as UnixMs, replica, Action::QuorumLost));
        // The election proves that the quorum was back, and can precede the replica's own record of that.
        let proven = self.caused().filter(|at| *at > lost_ms as UnixMs).unwrap_or(stood);
        let mut later = history.of_replica(replica).filter(|event| event.unix_ms >= lost_ms);
        let back = later.find(|event| event.details == EventDetails::QuorumBack);
        let at = back.map_or(proven, |back| proven.min(back.unix_ms as UnixMs));
        let is_effect = |step: &Step| matches!(step.action, Action::Noticed { .. } | Action::Stood { .. });
        let place = self.steps.iter().take_while(|step| step.at < at || (step.at == at && !is_effect(step))).count();
        self.steps.insert(place, Step::new(at, replica, Action::QuorumBack));
    }

    /// Adds the entries that replicas truncated from their logs so that the new leader could overwrite them.
    fn add_overwritten_entries(&mut self, history: &History<'_>) {
        let in_new_term = history.0.iter().filter(|(_, event)| event.term == self.term);
        let steps = in_new_term.filter_map(|(replica, event)| Step::of(*replica, event));
        for step in steps.filter(|step| matches!(step.action, Action::Truncated { .. })).collect::<Vec<_>>() {
            // An old leader steps down before it removes an entry, but can record that a moment later.
            let stepped_down = self.time_of(|action| matches!(action, Action::SteppedDown { .. }));
            let earliest = stepped_down.filter(|_| step.replica == self.old_leader).unwrap_or(self.elected);
            self.add(Step { at: step.at.max(earliest), ..step });
        }
    }
}

/// Whether the `transfer` of `leader` made the replica `to` stand for election. It did not if the leader aborted the
/// transfer, or if that replica was stopped first.
fn has_caused_election(history: &History<'_>, leader: ReplicaId, transfer: &RaftEvent, to: ReplicaId) -> bool {
    let is_since = |event: &&RaftEvent| event.unix_ms >= transfer.unix_ms;
    let has_failed = history
        .of_replica(leader)
        .filter(is_since)
        .any(|event| event.term == transfer.term && matches!(event.details, EventDetails::TransferFailed { .. }));
    // The successor's clock may be skewed.
    let is_about_since = |event: &&RaftEvent| {
        event.term >= transfer.term && event.unix_ms as UnixMs + CLOCK_SKEW_MS_MAX >= transfer.unix_ms as UnixMs
    };
    let first_of_successor = history.of_replica(to).filter(is_about_since).find(|event| {
        use EventDetails::{LeaderLost, Started, StoodForElection};
        matches!(event.details, StoodForElection | Started { .. } | LeaderLost { .. })
    });
    !has_failed && first_of_successor.is_some_and(|event| event.details == EventDetails::StoodForElection)
}

#[cfg(test)]
mod tests;
