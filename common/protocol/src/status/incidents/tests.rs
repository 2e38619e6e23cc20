//! A few nights that a person can read; the simulation judges all others. `nights.txt` has the history of each. To accept
//! a change, read the diff after `UPDATE_DOCS=1 scripts/test incidents`.

use std::fmt::Write as _;

use super::*;
use crate::status::events::EventDetails::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/status/incidents/nights.txt");
/// 2027-01-02 00:00:00 UTC.
const MIDNIGHT_MS: u64 = 1_798_848_000_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Records events in the order in which three real replicas do.
#[derive(Default)]
struct Night {
    events: BTreeMap<ReplicaId, Vec<RaftEvent>>,
    now: u64,
    /// How far the wall clocks have been set forward.
    jump_ms: u64,
    term: u64,
}

impl Night {
    /// A new cluster, which replica 3 has led for an hour.
    fn new() -> Self {
        let mut night = Self::default();
        for id in 1..=3 {
            night.note(id, Started { starts: 1, last_entry_unix_ms: None });
        }
        night.elect(3, &[1, 2]).wait(HOUR_MS);
        night
    }

    /// Each event takes 5 ms.
    fn note(&mut self, id: ReplicaId, details: EventDetails) -> &mut Self {
        self.now += 5;
        let event = RaftEvent::new(MIDNIGHT_MS + self.now + self.jump_ms, self.term, details);
        self.events.entry(id).or_default().push(RaftEvent { uptime_ms: Some(self.now), ..event });
        self
    }

    fn wait(&mut self, ms: u64) -> &mut Self {
        self.now += ms;
        self
    }

    fn elect(&mut self, winner: ReplicaId, followers: &[ReplicaId]) -> &mut Self {
        self.term += 1;
        self.note(winner, StoodForElection).note(winner, Elected);
        for id in followers {
            self.note(*id, LeaderChanged { leader: Some(winner) });
        }
        self.note(winner, Ready)
    }

    fn miss(&mut self, leader: ReplicaId, replica: ReplicaId) -> &mut Self {
        self.wait(1_000).note(leader, FollowerLost { replica, reason: "silent".into() })
    }

    fn start(&mut self, id: ReplicaId) -> &mut Self {
        self.note(id, Started { starts: 2, last_entry_unix_ms: None })
    }

    /// The entries that a screen shows if the replicas in `down` send no events.
    fn history(&self, down: &[ReplicaId]) -> String {
        let history = History::of(self.events.iter().filter(|(id, _)| !down.contains(id)));
        let all = Incident::all(&history);
        let mut lines = gaps(&history, &down.iter().copied().collect());
        for it in shown(&all).into_iter().map(|place| &all[place]) {
            let mark = if it.stands_out() { "! " } else { "" };
            lines.push(format!("{}  {mark}{} [{:?}]", utc(it.at), it.title(), it.intent));
            lines.extend((!it.detail.is_empty()).then(|| format!("  {}", it.detail)));
        }
        lines.iter().map(|line| format!("{line}\n")).collect()
    }
}

#[test]
fn the_history_of_each_night_reads_as_recorded() {
    let mut text = String::new();
    let mut show = |name: &str, history: String| writeln!(text, "# {name}\n{history}").unwrap();
    show("A quiet night", Night::new().history(&[]));

    let mut night = Night::new();
    night.note(2, LeaderLost { leader: 3, exited: true }).elect(2, &[1]).miss(2, 3);
    show("The leader has just crashed", night.history(&[3]));
    night.wait(HOUR_MS).note(1, QuorumLost).wait(2_000).note(1, NoLeader { reason: "alone".into() });
    show("Its successor crashes too", night.history(&[2, 3]));
    night.wait(50 * HOUR_MS).jump_ms = 24 * HOUR_MS;
    night.start(3).note(1, QuorumBack).note(1, LeaderLost { leader: 2, exited: true }).elect(1, &[3]).start(2);
    show("Both return after the weekend, during which the clocks were set a day ahead", night.history(&[]));

    let mut night = Night::new();
    night.note(3, QuorumLost).miss(3, 1).miss(3, 2).wait(9_000).start(1).start(2).note(3, QuorumBack);
    night
        .note(3, FollowerBack { replica: 1, silent_ms: 11_000 })
        .note(3, FollowerBack { replica: 2, silent_ms: 11_000 });
    show("Both followers crash", night.history(&[]));
    night.wait(HOUR_MS).note(2, LeaderLost { leader: 3, exited: false }).elect(2, &[1]).wait(MINUTE_MS);
    let empty = RaftEvent::new(MIDNIGHT_MS + night.now, 0, Started { starts: 1, last_entry_unix_ms: None });
    night.events.insert(3, vec![RaftEvent { log: Some(Default::default()), ..empty }]);
    for id in 1..=3 {
        night.note(id, VotersChanged { voters: vec![1, 2, 3] });
    }
    show("Their leader is replaced later, and its records go with it", night.history(&[]));

    let mut night = Night::new();
    let stored = r#"{"event": "transferring", "to": 2, "reason": "requested by an operator"}"#;
    night.note(3, serde_json::from_str(stored).unwrap()).elect(2, &[1, 3]).wait(HOUR_MS);
    night.note(2, Stopping).note(2, EventDetails::transferring(1, TransferCause::Stop)).elect(1, &[3]).start(2);
    night.wait(HOUR_MS).note(1, EventDetails::transferring(3, TransferCause::FullDisk)).elect(3, &[1, 2]).wait(HOUR_MS);
    night.note(2, SetAside { directory: "corrupt-1".into(), reason: "a bit".into() }).start(2);
    night.wait(HOUR_MS).note(1, ReadFailed).start(1);
    show("A transfer under an older release, a restart of the leader, and three bad disks", night.history(&[]));

    let mut night = Night::new();
    night.note(3, Snapshot { index: 9 }).wait(3 * HOUR_MS).start(1).start(2).start(3).elect(3, &[1, 2]).wait(HOUR_MS);
    for ms in [10 * MINUTE_MS].into_iter().chain([200; SHOWN_MAX]) {
        night.note(3, QuorumLost).wait(ms).note(3, QuorumBack).wait(MINUTE_MS);
    }
    for _ in 0..SHOWN_MAX {
        night.wait(MINUTE_MS).start(1);
    }
    show("Neither brief outages nor a crash loop hide a power failure and a long outage", night.history(&[]));

    let mut night = Night::new();
    night.start(1).wait(10_000).note(2, Snapshot { index: 9 }).wait(10_000).start(2);
    show("One follower crashes only after the other is back", night.history(&[]));

    let mut night = Night::new();
    night.note(1, Stopping).start(1).wait(HOUR_MS).note(1, Snapshot { index: 9 }).wait(HOUR_MS).start(1);
    show("A follower is restarted, and later crashes", night.history(&[]));

    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(FILE).unwrap());
}
