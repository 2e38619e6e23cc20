//! The replica's event log: elections, snapshots, repairs and the like. The newest events are kept in memory for
//! `GET /admin/events`, and in a file that survives a restart.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bazaar_protocol::{
    api::Role,
    status::{
        events::{EventDetails, RaftEvent},
        raft_view::{BriefEvent, RecordedLog},
    },
};
use bazaar_runtime::{Shown, http::json_line, storage::data_dir::write_durably};
use parking_lot::Mutex;

use crate::raft::{data_dir::EVENTS_FILE, fault::RETRY_PAUSE, status::ReplicaStatus};

/// The number of events that are kept in memory.
const EVENTS_MAX: usize = 1_000;
/// The number of events in `GET /admin/raft`, and the length at which their descriptions still fit on a line there.
const BRIEF_EVENTS_MAX: usize = 5;
const BRIEF_BYTES_MAX: usize = 62;
/// When the file reaches this many lines, it is rewritten with only the newest [`EVENTS_MAX`] events.
const FILE_LINES_MAX: usize = 2 * EVENTS_MAX;
/// The maximum number of events that may wait to be written to the file. Further events are kept only in memory.
const UNWRITTEN_MAX: usize = 256;
/// A file that has been unreadable for this long has a bad block, and is replaced.
const UNREADABLE_MAX: Duration = Duration::from_secs(600);
/// How long shutdown waits for pending events to be written.
const LAST_TIMEOUT: Duration = Duration::from_secs(1);

/// A callback that records an event, given the replica's current term. Code that takes it in place of [`Events`] can be
/// tested without a data directory.
pub type OnEvent = Arc<dyn Fn(u64, EventDetails) + Send + Sync>;

/// The newest events of this replica, in memory and in a file. A problem with the file never stops the replica; it only
/// shortens the history after a restart.
pub struct Events {
    /// Describes the current log. It is set once Raft runs.
    log_source: OnceLock<Box<dyn Fn() -> RecordedLog + Send + Sync>>,
    ring: Arc<Mutex<VecDeque<RaftEvent>>>,
    opened: Instant,
    /// The queue to the thread that writes the file. `None` only during drop.
    writer: Option<SyncSender<RaftEvent>>,
    /// Never carries a message. It disconnects when the writer thread exits, which drop waits for.
    written: Mutex<Receiver<()>>,
}

impl Events {
    /// Reads the events of earlier runs from a replica's data directory, and appends new ones there. Skips a line that
    /// a crash left incomplete.
    pub fn open(data: &Path) -> Self {
        let mut file = EventFile::new(data);
        if let Err(error) = file.read_earlier() {
            tracing::warn!(%error, path = %file.path.shown(), "cannot read events from earlier runs");
        }
        let ring = Arc::clone(&file.ring);
        let (writer, unwritten) = sync_channel(UNWRITTEN_MAX);
        let (writing, written) = channel();
        // A separate thread writes the file, so that a slow disk does not delay an election.
        let thread = std::thread::Builder::new().name("events".into());
        if let Err(error) = thread.spawn(move || file.run(&unwritten, writing)) {
            tracing::warn!(%error, "cannot start the event writer thread");
        }
        Self {
            log_source: OnceLock::new(),
            ring,
            opened: Instant::now(),
            writer: Some(writer),
            written: Mutex::new(written),
        }
    }

    /// From now on, records the log that `source` describes with each event that should have one.
    pub fn record_logs(&self, source: impl Fn() -> RecordedLog + Send + Sync + 'static) {
        self.log_source.get_or_init(|| Box::new(source));
    }

    /// Records an event and logs it.
    pub fn note(&self, term: u64, details: EventDetails) {
        let log = self.log_source.get().filter(|_| details.has_log()).map(|source| source());
        self.note_with_log(term, details, log);
    }

    /// Like [`Self::note`], for an event whose `log` was sampled earlier.
    pub fn note_with_log(&self, term: u64, details: EventDetails, log: Option<RecordedLog>) {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let unix_ms = u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX);
        let uptime_ms = Some(self.opened.elapsed().as_millis() as u64);
        let event = RaftEvent { uptime_ms, log, ..RaftEvent::new(unix_ms, term, details) };
        tracing::info!(term, "{}", event.what);
        push(&mut self.ring.lock(), event.clone());
        let is_lost = self.writer.as_ref().is_none_or(|writer| writer.try_send(event).is_err());
        if is_lost {
            tracing::warn!("event not written to the event file: the write queue is full");
        }
    }

    /// The few newest events, oldest first, without details and with long descriptions cut after a word.
    pub fn brief(&self) -> Vec<BriefEvent> {
        let ring = self.ring.lock();
        let brief = |RaftEvent { unix_ms, term, what, .. }: &RaftEvent| {
            let start = &what[..what.floor_char_boundary(BRIEF_BYTES_MAX - "...".len())];
            let words = start.rsplit_once(' ').map_or(start, |(words, _)| words);
            let what = if what.len() > BRIEF_BYTES_MAX { format!("{words} ...") } else { what.clone() };
            BriefEvent { unix_ms: *unix_ms, term: *term, what }
        };
        ring.range(ring.len().saturating_sub(BRIEF_EVENTS_MAX)..).map(brief).collect()
    }

    /// The events, oldest first.
    pub fn all(&self) -> Vec<RaftEvent> {
        self.ring.lock().iter().cloned().collect()
    }
}

impl Drop for Events {
    /// Closes the queue, which stops the writer thread, and waits up to `LAST_TIMEOUT` for the last events to be
    /// written.
    fn drop(&mut self) {
        self.writer = None;
        // The thread sends nothing; the channel disconnects when it ends.
        let _ = self.written.get_mut().recv_timeout(LAST_TIMEOUT);
    }
}

/// Adds an event to the list and drops the oldest one if the list is full.
fn push(ring: &mut VecDeque<RaftEvent>, event: RaftEvent) {
    if ring.len() == EVENTS_MAX {
        ring.pop_front();
    }
    ring.push_back(event);
}

/// Reads the newest events from the file and skips lines that cannot be parsed. A missing file has no events.
fn read(path: &Path) -> io::Result<VecDeque<RaftEvent>> {
    let mut ring = VecDeque::new();
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ring),
        file => file?,
    };
    for line in BufReader::new(file).split(b'\n') {
        if let Ok(event) = serde_json::from_slice(&line?) {
            push(&mut ring, event);
        }
    }
    Ok(ring)
}

/// The file, and a copy of the events that it should hold.
struct EventFile {
    path: PathBuf,
    newest: VecDeque<RaftEvent>,
    /// The file and its line count; `None` if the next write must rewrite it: initially, and after a failed write.
    open: Option<(File, usize)>,
    /// When this process started, while it has not been able to read the file.
    unread_since: Option<Instant>,
    /// The events that [`Events`] shows.
    ring: Arc<Mutex<VecDeque<RaftEvent>>>,
}

impl EventFile {
    fn new(data: &Path) -> Self {
        let unread_since = Some(Instant::now());
        Self { path: data.join(EVENTS_FILE), newest: VecDeque::new(), open: None, unread_since, ring: Arc::default() }
    }

    /// Puts the events of earlier runs before those of this one, unless that has happened. Until it succeeds, the file
    /// must not be replaced.
    fn read_earlier(&mut self) -> io::Result<()> {
        if self.unread_since.is_some_and(|since| since.elapsed() < UNREADABLE_MAX) {
            let earlier = read(&self.path)?;
            for events in [&mut self.newest, &mut self.ring.lock()] {
                std::mem::replace(events, earlier.clone()).into_iter().for_each(|event| push(events, event));
            }
        }
        self.unread_since = None;
        Ok(())
    }

    /// Writes the events from `unwritten` until that channel closes. Returning drops `_writing`, which tells the `Drop`
    /// of `Events` that this thread has finished.
    fn run(mut self, unwritten: &Receiver<RaftEvent>, _writing: Sender<()>) {
        let mut is_behind = false;
        loop {
            let written = match unwritten.recv_timeout(if is_behind { RETRY_PAUSE } else { Duration::MAX }) {
                Ok(event) => self
                    .write(event)
                    .inspect_err(|error| tracing::warn!(%error, path = %self.path.shown(), "cannot write an event")),
                Err(RecvTimeoutError::Timeout) => self.rewrite(),
                Err(RecvTimeoutError::Disconnected) => return,
            };
            is_behind = written.is_err();
        }
    }

    /// Durably adds an event to the file. Rewrites the whole file if it is not open yet or has grown too long.
    fn write(&mut self, event: RaftEvent) -> io::Result<()> {
        let line = json_line(&event);
        push(&mut self.newest, event);
        let Some((mut file, lines)) = self.open.take().filter(|(_, lines)| lines + 1 < FILE_LINES_MAX) else {
            return self.rewrite();
        };
        file.write_all(&line)?;
        file.sync_data()?;
        self.open = Some((file, lines + 1));
        Ok(())
    }

    /// Replaces the file with the newest events, and opens it for appending.
    fn rewrite(&mut self) -> io::Result<()> {
        self.read_earlier()?;
        write_durably(&self.path, &self.newest.iter().flat_map(json_line).collect::<Vec<u8>>())?;
        self.open = Some((fs::OpenOptions::new().append(true).open(&self.path)?, self.newest.len()));
        Ok(())
    }
}

/// Compares two consecutive statuses of a replica, and returns the events that occurred between them.
pub fn describe(before: &ReplicaStatus, after: &ReplicaStatus) -> Vec<EventDetails> {
    let mut events = Vec::new();
    // An election can complete between two statuses. Its winner was still a candidate first.
    if after.role == Role::Leader && before.term != after.term {
        events.extend([EventDetails::StoodForElection, EventDetails::Elected]);
    } else {
        events.extend(role_change(before, after));
    }
    if after.own_term_applied && !before.own_term_applied {
        events.push(EventDetails::Ready);
    }
    if let Some(covers) = after.snapshot
        && before.snapshot != after.snapshot
    {
        events.push(EventDetails::Snapshot { index: covers.index });
    }
    events
}

/// The event for a change of this replica's role or of its leader, if there was one.
fn role_change(before: &ReplicaStatus, after: &ReplicaStatus) -> Option<EventDetails> {
    let leader = after.leader;
    if before.role != after.role {
        return Some(match (before.role, after.role) {
            (_, Role::Leader) => EventDetails::Elected,
            (_, Role::Candidate) => EventDetails::StoodForElection,
            (Role::Leader, _) => EventDetails::SteppedDown { successor: leader },
            (_, Role::Follower) => EventDetails::LeaderChanged { leader },
            (_, Role::Learner | Role::Joining) => EventDetails::BecameLearner,
        });
    }
    if after.role == Role::Candidate && before.term != after.term {
        // The replica is still a candidate, but in a new term: its last election failed and it started another.
        return Some(EventDetails::StoodForElection);
    }
    let is_reelected = leader.is_some() && before.term != after.term;
    if (before.leader != leader || is_reelected) && after.role != Role::Leader {
        return Some(EventDetails::LeaderChanged { leader });
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_store::test_entries::log_id;

    /// Waits for the writer thread.
    fn wait_until(holds: impl Fn() -> bool) {
        for _ in 0..6_000 {
            if holds() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the events were not written");
    }

    /// Like `drop`, but without its timeout, which a single fsync on a busy disk can exceed.
    fn close(mut events: Events) {
        events.writer = None;
        events.written.get_mut().recv().unwrap_err();
    }

    fn wait_for_lines(directory: &std::path::Path, holds: impl Fn(usize) -> bool) {
        wait_until(|| holds(fs::read_to_string(directory.join(EVENTS_FILE)).unwrap_or_default().lines().count()));
    }

    fn status(role: Role, term: u64, leader: Option<u64>) -> ReplicaStatus {
        ReplicaStatus {
            role,
            leader,
            term,
            own_term_applied: false,
            quorum_ack: None,
            last_log_index: None,
            committed: None,
            applied: None,
            snapshot: None,
        }
    }

    #[test]
    fn a_candidacy_is_recorded_however_short_it_was() {
        let leader = status(Role::Leader, 2, None);
        assert_eq!(describe(&status(Role::Candidate, 2, None), &leader), [EventDetails::Elected]);
        for before in [Role::Follower, Role::Candidate, Role::Leader] {
            assert_eq!(
                describe(&status(before, 1, None), &leader),
                [EventDetails::StoodForElection, EventDetails::Elected]
            );
        }
    }

    #[test]
    fn each_change_of_the_status_is_one_event() {
        use EventDetails::{BecameLearner, LeaderChanged, Ready, Snapshot, SteppedDown, StoodForElection};
        let follower = |term, leader| status(Role::Follower, term, leader);
        let candidate = |term| status(Role::Candidate, term, None);
        let leader = || status(Role::Leader, 1, Some(1));
        let with_snapshot = |index| ReplicaStatus { snapshot: Some(log_id(1, index)), ..leader() };
        for (before, after, expected) in [
            (follower(1, Some(2)), candidate(2), Some(StoodForElection)),
            (candidate(2), candidate(3), Some(StoodForElection)),
            (candidate(2), follower(2, Some(3)), Some(LeaderChanged { leader: Some(3) })),
            (leader(), follower(2, Some(3)), Some(SteppedDown { successor: Some(3) })),
            (follower(1, Some(2)), status(Role::Learner, 1, Some(2)), Some(BecameLearner)),
            (follower(1, None), follower(1, Some(2)), Some(LeaderChanged { leader: Some(2) })),
            (follower(1, Some(2)), follower(2, Some(2)), Some(LeaderChanged { leader: Some(2) })),
            (follower(1, Some(2)), follower(2, None), Some(LeaderChanged { leader: None })),
            (follower(1, None), follower(2, None), None),
            (status(Role::Leader, 1, None), leader(), None),
            (leader(), ReplicaStatus { own_term_applied: true, ..leader() }, Some(Ready)),
            (with_snapshot(5), with_snapshot(9), Some(Snapshot { index: 9 })),
        ] {
            assert_eq!(describe(&before, &after), Vec::from_iter(expected), "{before:?} to {after:?}");
            assert_eq!(describe(&after, &after), [], "{after:?}");
        }
    }

    #[test]
    fn only_some_events_record_the_log_and_a_brief_has_the_newest_in_one_line_each() {
        let directory = tempfile::tempdir().unwrap();
        let mut events = Events::open(directory.path());
        events.opened -= Duration::from_secs(5);
        let log = || RecordedLog { last: Some(7), ..RecordedLog::default() };
        events.record_logs(log);
        let now_unix_ms = || UNIX_EPOCH.elapsed().unwrap().as_millis();
        let started = now_unix_ms();
        events.note(1, EventDetails::Elected);
        events.note(2, EventDetails::Stopping);
        assert_eq!(Vec::from_iter(events.all().into_iter().map(|event| event.log)), [Some(log()), None]);
        let RaftEvent { unix_ms, uptime_ms, .. } = events.all()[0];
        assert!((5_000..=events.opened.elapsed().as_millis()).contains(&uptime_ms.unwrap().into()), "{uptime_ms:?}");
        assert!((started..=now_unix_ms()).contains(&unix_ms.into()), "{unix_ms}");
        assert_eq!(events.brief()[0].unix_ms, unix_ms);

        let fits = "word ".repeat(12) + "é";
        assert_eq!(fits.len(), BRIEF_BYTES_MAX);
        for (term, what) in (3..).zip([fits.clone(), format!("{fits}s"), "é".repeat(40), "short".into()]) {
            push(&mut events.ring.lock(), RaftEvent { what, ..RaftEvent::new(0, term, EventDetails::Other) });
        }
        let cut = ["word ".repeat(11) + "...", "é".repeat(29) + " ..."];
        let (terms, texts): (Vec<_>, Vec<_>) = events.brief().into_iter().map(|event| (event.term, event.what)).unzip();
        assert_eq!(terms, [2, 3, 4, 5, 6]);
        assert_eq!(texts[1..], [&fits[..], &cut[0][..], &cut[1][..], "short"]);
        close(events);
    }

    #[test]
    fn events_survive_the_process_and_a_torn_line() {
        let directory = tempfile::tempdir().unwrap();
        let events = Events::open(directory.path());
        events.note(3, EventDetails::Elected);
        wait_for_lines(directory.path(), |lines| lines == 1);
        close(events);
        let mut torn = fs::read(directory.path().join(EVENTS_FILE)).unwrap();
        torn.extend_from_slice(b"{\"unix_ms\":17");
        fs::write(directory.path().join(EVENTS_FILE), torn).unwrap();
        let events = Events::open(directory.path());
        assert_eq!(events.all().len(), 1);
        events.note(4, EventDetails::Stopping);
        assert_eq!(events.all()[1].details, EventDetails::Stopping);
        wait_for_lines(directory.path(), |lines| lines == 2);
    }

    #[test]
    fn events_of_earlier_versions_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let earlier = "{\"unix_ms\":17,\"term\":3,\"kind\":\"election\",\"what\":\"elected leader\"}\n";
        fs::write(directory.path().join(EVENTS_FILE), earlier).unwrap();
        let events = Events::open(directory.path());
        events.note(4, EventDetails::Elected);
        close(events);
        let sentences: Vec<String> = Events::open(directory.path()).all().into_iter().map(|event| event.what).collect();
        assert_eq!(sentences, ["elected leader", "elected leader"]);
    }

    #[test]
    fn a_file_that_is_away_for_a_while_loses_no_event() {
        let directory = tempfile::tempdir().unwrap();
        let [file, away] = [EVENTS_FILE, "away"].map(|name| directory.path().join(name));
        let events = Events::open(directory.path());
        events.note(1, EventDetails::Stopping);
        close(events);
        fs::rename(&file, &away).unwrap();
        // A link to itself cannot be read, but can be replaced.
        std::os::unix::fs::symlink(&file, &file).unwrap();
        let events = Events::open(directory.path());
        events.note(2, EventDetails::Elected);
        // The sleep only helps the first write to fail. Correct code passes at any speed.
        std::thread::sleep(Duration::from_millis(20));
        fs::rename(&away, &file).unwrap();
        wait_for_lines(directory.path(), |lines| lines == 2);
        assert_eq!(Vec::from_iter(events.all().iter().map(|event| event.term)), [1, 2]);
        assert_eq!(Events::open(directory.path()).all(), events.all());
    }

    #[test]
    fn an_unreadable_file_is_replaced_only_after_a_long_time() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = EventFile::new(directory.path());
        std::os::unix::fs::symlink(&file.path, &file.path).unwrap();
        let error = file.write(RaftEvent::new(0, 1, EventDetails::Stopping)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::LOOP.raw_os_error()));
        file.unread_since = Instant::now().checked_sub(UNREADABLE_MAX / 100);
        assert_eq!(file.rewrite().unwrap_err().raw_os_error(), error.raw_os_error());
        file.unread_since = Instant::now().checked_sub(UNREADABLE_MAX);
        file.write(RaftEvent::new(0, 2, EventDetails::Elected)).unwrap();
        assert_eq!(Events::open(directory.path()).all().len(), 2);
    }

    #[test]
    fn only_the_newest_are_kept_in_memory_and_on_disk() {
        let directory = tempfile::tempdir().unwrap();
        let events = Events::open(directory.path());
        for number in 0..FILE_LINES_MAX {
            events.note(1, EventDetails::Snapshot { index: number as u64 });
            // A full queue would drop events.
            if number % UNWRITTEN_MAX == 0 {
                wait_for_lines(directory.path(), |lines| lines > number);
            }
        }
        wait_for_lines(directory.path(), |lines| lines == EVENTS_MAX);
        let again = Events::open(directory.path());
        assert_eq!(again.all(), events.all());
        let newest = (EVENTS_MAX..FILE_LINES_MAX).map(|index| EventDetails::Snapshot { index: index as u64 });
        assert!(again.all().into_iter().map(|event| event.details).eq(newest));
        // Later events go to the new file.
        events.note(2, EventDetails::Elected);
        let all = events.all();
        close(events);
        assert_eq!(Events::open(directory.path()).all(), all);
    }
}
