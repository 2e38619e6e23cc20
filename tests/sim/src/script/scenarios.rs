//! Combinations of faults and traffic. Each makes a situation likely that random faults rarely cause, and that a rule
//! of `docs/leases.md` is about.

use rand::RngExt;

use crate::{
    clock::{MILLI, Micros, SECOND},
    message::Process,
    plan::{FaultKind, Others, Target},
    raft::REPLICAS,
    script::Script,
};

const SCENARIOS: [fn(&mut Script, Micros); 14] = [
    leader_without_catalog,
    deposed_leader,
    paused_frontend,
    paused_catalog,
    restarted_catalog,
    unreachable_frontend,
    lagging_follower,
    deposed_leader_with_catalog,
    last_trade_without_catalog,
    replicas_without_recent_entries,
    held_answers,
    held_lease_requests,
    repeated_acks,
    crash_under_load,
];

const CATALOG: Target = Target::Process(Process::Catalog);

impl Script {
    /// Adds a random scenario.
    pub(crate) fn add_scenario(&mut self, at: Micros) {
        SCENARIOS[self.rng.random_range(0..SCENARIOS.len())](self, at);
    }

    /// A random fault of the leader. Most keep it running, which is harder to handle.
    fn loss_of_leader(&mut self) -> FaultKind {
        match self.rng.random_range(0..5) {
            0 => FaultKind::Crash(Target::Leader),
            1 => FaultKind::Pause(Target::Leader),
            2 => FaultKind::CutOff(Target::Leader, Others::All),
            _ => FaultKind::CutOff(Target::Leader, Others::Replicas),
        }
    }
}

/// Trades are answered without the catalog. Then the leader fails, and its successor must account for that.
fn leader_without_catalog(script: &mut Script, at: Micros) {
    let lasts = script.fault(at, 1_300..2_200, FaultKind::CutOff(Target::Leader, Others::Catalog));
    let end = at + lasts * script.rng.random_range(80..120) / 100;
    let lost = script.loss_of_leader();
    script.fault(end, 300..1_500, lost);
    script.add_traffic(end - 300 * MILLI..end + SECOND, 20);
}

/// A leader is replaced and does not know it.
fn deposed_leader(script: &mut Script, at: Micros) {
    let lost = script.loss_of_leader();
    let lasts = script.fault(at, 400..1_500, lost);
    script.add_traffic(at + 300 * MILLI..at + lasts + 100 * MILLI, 16);
    script.add_reads(at + 300 * MILLI..at + 650 * MILLI, 8);
}

/// A frontend is paused until about the end of its lease.
fn paused_frontend(script: &mut Script, at: Micros) {
    let frontend = Process::Frontend(script.frontend());
    let lasts = script.fault(at, 600..1_500, FaultKind::Pause(Target::Process(frontend)));
    script.add_traffic(at - 50 * MILLI..at + lasts, 10);
    script.add_traffic(at + lasts..at + lasts + 20 * MILLI, 8);
}

/// The catalog is paused until about the end of its lease.
fn paused_catalog(script: &mut Script, at: Micros) {
    let lasts = script.fault(at, 600..1_500, FaultKind::Pause(CATALOG));
    script.add_traffic(at - 50 * MILLI..at + lasts, 10);
    script.add_traffic(at + lasts..at + lasts + 20 * MILLI, 8);
}

/// The catalog restarts faster than the leases that it granted expire.
fn restarted_catalog(script: &mut Script, at: Micros) {
    let lasts = script.fault(at, 1..150, FaultKind::Crash(CATALOG));
    script.add_traffic(at - 20 * MILLI..at + lasts + 300 * MILLI, 20);
}

/// A frontend gets no invalidations, or its acks are lost.
fn unreachable_frontend(script: &mut Script, at: Micros) {
    let frontend = Process::Frontend(script.frontend());
    let is_deaf = script.rng.random_bool(0.5);
    let (from, to) = if is_deaf { (Process::Catalog, frontend) } else { (frontend, Process::Catalog) };
    let lasts = script.fault(at, 300..1_400, FaultKind::OneWay(from, to));
    script.add_traffic(at..at + lasts + 200 * MILLI, 20);
}

/// A follower falls so far behind that it needs a snapshot. Then the leader fails, and the follower may have to lead.
fn lagging_follower(script: &mut Script, at: Micros) {
    let lasts = script.fault(at, 300..900, FaultKind::CutOff(Target::Follower, Others::All));
    script.add_traffic(at..at + lasts, 20);
    let lost = script.loss_of_leader();
    script.fault(at + lasts + 300 * MILLI, 300..900, lost);
    script.add_traffic(at + lasts..at + lasts + SECOND, 10);
}

/// A deposed leader continues to grant leases to the catalog.
fn deposed_leader_with_catalog(script: &mut Script, at: Micros) {
    let lasts = script.fault(at, 1_500..2_200, FaultKind::Split);
    script.add_traffic(at + 300 * MILLI..at + 1_300 * MILLI, 6);
    script.add_traffic(at + 1_300 * MILLI..at + lasts, 20);
}

/// The last trade is answered without the catalog, and only the leader knows that it is committed. Then the leader
/// fails, and its successor first hears from a follower that lacks the trade.
fn last_trade_without_catalog(script: &mut Script, at: Micros) {
    let lasts = script.fault(at, 1_600..2_200, FaultKind::CutOff(Target::Leader, Others::Catalog));
    let late = at + 1_200 * MILLI;
    script.fault(late, 100..300, FaultKind::CutOff(Target::Follower, Others::All));
    script.add_traffic(late..late + 150 * MILLI, 8);
    let lost = script.loss_of_leader();
    script.fault(late + 150 * MILLI, 500..1_500, lost);
    script.add_traffic(late + 400 * MILLI..at + lasts + 100 * MILLI, 16);
}

/// No replica has the recent entries that the catalog lacks, so the catalog needs an inventory snapshot while caches
/// hold leases.
fn replicas_without_recent_entries(script: &mut Script, at: Micros) {
    script.add_traffic(at - 150 * MILLI..at, 8);
    // Ends before the next election, because the new leader's first call would be lost otherwise.
    script.fault(at, 200..400, FaultKind::CutOff(CATALOG, Others::Replicas));
    script.add_traffic(at..at + 40 * MILLI, 8);
    for replica in 0..REPLICAS {
        script.fault(at + 40 * MILLI, 5..30, FaultKind::Crash(Target::Process(Process::Replica(replica))));
    }
    script.add_traffic(at + 300 * MILLI..at + 900 * MILLI, 14);
}

/// The catalog's responses reach a frontend after its lease has ended.
fn held_answers(script: &mut Script, at: Micros) {
    let frontend = Process::Frontend(script.frontend());
    let held = script.fault(at, 950..1_250, FaultKind::Hold(Process::Catalog, frontend));
    script.add_traffic(at + 100 * MILLI..at + held, 16);
    script.add_traffic(at + held..at + held + 100 * MILLI, 8);
}

/// A lease request is answered when the lease is over, and the next one is late too.
fn held_lease_requests(script: &mut Script, at: Micros) {
    let frontend = Process::Frontend(script.frontend());
    let first = script.fault(at, 800..1_200, FaultKind::HoldLeaseRequests(frontend));
    let second = script.fault(at + first, 50..400, FaultKind::HoldLeaseRequests(frontend));
    script.add_traffic(at + first - 50 * MILLI..at + first + second, 12);
    script.add_traffic(at + first + second..at + first + second + 200 * MILLI, 8);
}

/// A frontend's old acks arrive again while it misses the next invalidation.
fn repeated_acks(script: &mut Script, at: Micros) {
    let frontend = Process::Frontend(script.frontend());
    let repeated = script.fault(at, 200..500, FaultKind::Repeat(frontend, Process::Catalog));
    script.add_traffic(at..at + repeated, 12);
    let unreachable = script.fault(at + repeated, 300..900, FaultKind::OneWay(Process::Catalog, frontend));
    script.add_traffic(at + repeated..at + repeated + unreachable, 12);
}

/// A crash while many operations are in progress.
fn crash_under_load(script: &mut Script, at: Micros) {
    script.add_traffic(at..at + 10 * MILLI, 20);
    let crash = script.rng.random_range(at..at + 10 * MILLI);
    let kind = if script.rng.random_bool(0.5) { FaultKind::PowerCut } else { FaultKind::Crash(Target::Leader) };
    script.fault(crash, 1..500, kind);
}
