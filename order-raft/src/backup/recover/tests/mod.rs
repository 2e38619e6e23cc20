//! Tests cluster recovery from synthetic data directories.

mod files;
mod history;

use std::{collections::BTreeMap, os::unix::fs::MetadataExt as _, time::SystemTime};

use bazaar_runtime::backup::read_archive;
use bazaar_shop::{Cents, Command, Listing, ListingChange, Quantity, Side, Trade};
use futures::executor::block_on;
use openraft::{
    EntryPayload, Membership,
    storage::{IOFlushed, RaftLogStorage as _},
};
use tempfile::TempDir;

use super::*;
use crate::{
    backup::{manifest::check_content, replacement::rebuild, tests::without_position},
    raft::{
        log_store::{LogBounds, LogOwner, LogStore, test_entries::log_id},
        records::tests::NEWER_RELEASES,
        types::{LogCommand, Member},
    },
    state_machine::tests::apply_now,
};

/// A log of consecutive entries.
#[derive(Clone)]
struct Log(Vec<Entry>);

impl Log {
    /// Entry 0 makes replicas 1 to 3 voters, and entry 1 lists a stock.
    fn new() -> Self {
        let change = ListingChange::list(Cents::new(100).unwrap(), 1_000);
        let listing = Listing { key: "list".parse().unwrap(), name: "A".parse().unwrap(), change, reference: None };
        Self(Vec::new()).voters(0, &[&[1, 2, 3]]).command(1, &Command::new(vec![listing]))
    }

    fn with(&self, entry: Entry) -> Self {
        Self(self.0.iter().cloned().chain([entry]).collect())
    }

    fn command(&self, term: u64, command: &Command) -> Self {
        let payload = EntryPayload::Normal(LogCommand::encode(command));
        self.with(Entry { log_id: log_id(term, self.0.len() as u64), payload })
    }

    fn voters(&self, term: u64, sets: &[&[u64]]) -> Self {
        let sets: Vec<BTreeSet<_>> =
            sets.iter().map(|set| set.iter().copied().map(RaftId::initial).collect()).collect();
        let members: BTreeMap<_, _> = sets.iter().flatten().map(|id| (*id, Member::default())).collect();
        let payload = EntryPayload::Membership(Membership::new(sets, members).unwrap());
        self.with(Entry { log_id: log_id(term, self.0.len() as u64), payload })
    }

    fn buys(&self, term: u64, count: usize) -> Self {
        (0..count).fold(self.clone(), |log, _| {
            let key = format!("key-{term}-{}", log.0.len()).parse().unwrap();
            let trade = Trade::new(key, "A".parse().unwrap(), Side::Buy, Quantity::new(1).unwrap());
            log.command(term, &Command::new(vec![trade]))
        })
    }
}

struct Disks(TempDir);

impl Disks {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// A replica that has applied nothing.
    fn replica(&self, id: u64, log: &Log) -> PathBuf {
        self.write("old", RaftId::initial(id), log, None)
    }

    /// A replica whose state and checkpoint end at `purged`, and whose log starts after it.
    fn purged(&self, id: u64, log: &Log, purged: usize) -> PathBuf {
        self.write("old", RaftId::initial(id), log, Some(purged))
    }

    fn write(&self, cluster: &str, id: RaftId, log: &Log, purged: Option<usize>) -> PathBuf {
        let root = TempDir::new_in(self.0.path()).unwrap().keep();
        drop(DataDir::open(&root, DATA_KIND, DATA_FORMAT).unwrap());
        let mut store = open_log(&root);
        block_on(store.claim(&LogOwner { cluster_id: cluster.parse().unwrap(), id })).unwrap();
        for entry in &log.0 {
            block_on(store.append([entry.clone()], IOFlushed::noop())).unwrap();
        }
        let state = ReplicatedState::open(&root).unwrap();
        if let Some(purged) = purged {
            log.0[..=purged].iter().for_each(|entry| drop(apply_now(&state, entry).unwrap()));
            state.flush_db().unwrap().checkpoint(&root.join("snapshots/checkpoint-1")).unwrap();
            block_on(store.purge(log.0[purged].log_id)).unwrap();
        }
        block_on(store.close()).unwrap();
        Identity::create_restored(&root, id, cluster.parse().unwrap()).unwrap();
        root
    }

    fn recover(&self, directories: &[&PathBuf]) -> Result<Recovered> {
        let _ = fs::remove_file(self.path("new"));
        let recovered = recover(&directories.iter().copied().cloned().collect::<Vec<_>>(), &self.path("new"), false);
        assert!(!self.path("new.partial").exists());
        recovered
    }

    /// The state in the backup that the last recovery has written.
    fn recovered_state(&self) -> StateDb {
        let unpacked = SnapshotDir { path: TempDir::new_in(self.0.path()).unwrap().keep() };
        let manifest =
            read_archive(File::open(self.path("new")).unwrap(), |file| unpacked.create(file)).unwrap().manifest;
        check_content(&unpacked, &manifest).unwrap();
        StateDb::open_read_only(&unpacked.path).unwrap()
    }

    /// Recovers, and checks that the result has the same rows as a replica that has applied `expected`.
    fn recovers(&self, directories: &[&PathBuf], expected: &Log) -> Recovered {
        let recovered = self.recover(directories).unwrap();
        let directory = TempDir::new().unwrap();
        let model = ReplicatedState::open(directory.path()).unwrap();
        expected.0.iter().for_each(|entry| drop(apply_now(&model, entry).unwrap()));
        let expected = without_position(&model.flush_db().unwrap());
        assert!(without_position(&self.recovered_state()) == expected, "{recovered:?}");
        recovered
    }

    fn refuses(&self, directories: &[&PathBuf], words: &str) {
        let error = format!("{:#}", self.recover(directories).unwrap_err());
        assert!(error.contains(words) && !self.path("new").exists(), "{error}");
    }
}

/// Opens the log of the data directory `data`.
fn open_log(data: &Path) -> LogStore {
    LogStore::open(&data.join(LOG_DIRECTORY), |fault| panic!("{fault}")).unwrap()
}

/// Each file's contents, hard link count and modification time.
fn files(directory: &Path) -> BTreeMap<PathBuf, (Vec<u8>, u64, SystemTime)> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        let found = path.metadata().unwrap();
        if found.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), (fs::read(path).unwrap(), found.nlink(), found.modified().unwrap()));
        }
    }
    all
}

/// Flips a bit of `text` in every file that contains it.
fn corrupt(directory: &Path, text: &str) {
    let mut found = 0;
    for (path, (mut bytes, ..)) in files(directory) {
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
            found += 1;
        }
    }
    assert!(found > 0, "no file contains {text}");
}

#[test]
fn one_survivor_gives_its_whole_log_and_stays_untouched() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 8);
    let survivor = disks.purged(2, &log, 4);
    let before = files(&survivor);
    let recovered = disks.recovers(&[&survivor], &log);
    assert_eq!((recovered.complete, recovered.unread_voters), (false, [1, 3].into()));
    assert_eq!((recovered.committed_orders, recovered.orders, recovered.lost_through), (3, 8, None));
    for (backup, why) in
        [(survivor.join("new"), "is inside a directory to recover from"), (disks.path("new"), "already exists")]
    {
        let error = recover(slice::from_ref(&survivor), &backup, false).unwrap_err().to_string();
        assert_eq!(error, format!("{} {why}; choose another file", backup.display()));
    }
    assert!(files(&survivor) == before);
    assert_eq!(recovered.skipped, [""; 0]);
    let directory = survivor.display().to_string();
    let log_end = Some(position(log_id(1, 9)));
    assert_eq!(recovered.sources, [RecoverySource { directory, replica: Some(2), log_end, corruption: None }]);
}

#[test]
fn the_count_of_old_orders_includes_the_log_and_compares_histories() {
    let disks = Disks::new();
    let shared = Log::new().buys(1, 3);
    let backed_up = shared.buys(1, 2);
    disks.recover(&[&disks.replica(1, &backed_up)]).unwrap();
    let backup = disks.recovered_state();
    for (what, log, expected) in [
        ("the same orders", backed_up.clone(), (5, 0)),
        ("fewer orders", shared.clone(), (3, 0)),
        ("later orders, which only the log has", backed_up.buys(1, 4), (9, 4)),
        ("as many orders, of which two differ", shared.buys(2, 2), (5, 2)),
        ("another history", Log::new().buys(2, 7), (7, 7)),
    ] {
        let old = disks.purged(1, &log, 2);
        let contents = || files(&old).into_iter().map(|(path, (bytes, ..))| (path, bytes)).collect::<Vec<_>>();
        let before = contents();
        let count = count_orders(&old, &backup, &disks.path("scratch")).unwrap();
        assert_eq!((count.total, count.not_in_backup), expected, "{what}");
        assert!(contents() == before && !disks.path("scratch").exists(), "{what}");
    }
}

#[test]
fn the_later_term_wins_and_then_the_longer_log() {
    let disks = Disks::new();
    let common = Log::new().buys(1, 2);
    let newest = common.buys(2, 2);
    let deposed = disks.purged(1, &common.buys(1, 9), 3);
    let behind = disks.replica(2, &common.buys(2, 1));
    let ahead = disks.replica(3, &newest);
    for order in [[&deposed, &behind, &ahead], [&ahead, &behind, &deposed]] {
        assert!(disks.recovers(&order, &newest).complete);
    }
}

#[test]
fn only_a_majority_of_the_newest_voters_proves_that_nothing_is_missing() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 2);
    let [one, two, four] = [1, 2, 4].map(|id| disks.replica(id, &log));
    let replaced = disks.write("old", RaftId { replica: 2, incarnation: 7 }, &log, None);
    assert!(disks.recovers(&[&one, &two], &log).complete);
    assert!(!disks.recovers(&[&one, &one, &replaced, &four], &log).complete);

    let joint = log.voters(1, &[&[1, 2, 3], &[1, 2, 3, 4, 5]]).buys(1, 1);
    let ahead = disks.replica(1, &joint);
    assert!(!disks.recovers(&[&ahead, &two], &joint).complete);
    assert!(disks.recovers(&[&ahead, &two, &four], &joint).complete);
}

#[test]
fn neither_a_copied_log_nor_that_of_a_diverged_replica_completes_a_majority() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 2);
    let [one, copied, diverged] = [1, 1, 3].map(|id| disks.replica(id, &log));
    Identity::create_restored(&copied, RaftId::initial(2), "old".parse().unwrap()).unwrap();
    fs::write(diverged.join("DIVERGED"), "other orders").unwrap();
    let recovered = disks.recover(&[&one, &copied, &diverged]).unwrap();
    let sources = Vec::from_iter(recovered.sources.iter().map(|it| (it.replica, it.corruption.as_deref())));
    assert_eq!(sources, [(Some(1), None), (Some(1), None), (Some(3), Some("other orders"))]);
    assert_eq!((recovered.complete, recovered.unread_voters), (false, [2, 3].into()));
}

#[test]
fn files_that_were_set_aside_are_mentioned_and_count_as_corrupt() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 2);
    let joining = disks.path("joining");
    let aside = disks.path("joining/corrupt-2");
    drop(DataDir::open(&joining, DATA_KIND, DATA_FORMAT).unwrap());
    fs::rename(disks.replica(1, &log), &aside).unwrap();
    fs::write(aside.join("CORRUPT"), "an old copy").unwrap();
    fs::remove_file(aside.join("LOCK")).unwrap();
    disks.refuses(&[&joining], "corrupt-2 holds earlier files");
    let recovered = disks.recovers(&[&joining, &aside, &disks.replica(2, &Log::new())], &log);
    assert_eq!((recovered.complete, recovered.skipped), (false, Vec::new()));
    let corruption = Vec::from_iter(recovered.sources.iter().map(|source| source.corruption.as_deref()));
    assert_eq!(corruption, [Some("an old copy"), None, Some("it has no Raft log")]);
}

#[test]
fn running_replicas_other_clusters_and_different_orders_are_refused() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 2);
    let one = disks.purged(1, &log, 3);
    let other = disks.write("other", RaftId::initial(2), &log, None);
    let clusters = format!("{} belongs to cluster old, but {} to cluster other", one.display(), other.display());
    disks.refuses(&[&one, &other], &clusters);
    disks.refuses(&[&one, &one, &other], &clusters);
    // The log says whose entries it holds.
    Identity::create_restored(&other, RaftId::initial(2), "old".parse().unwrap()).unwrap();
    disks.refuses(&[&one, &other], &clusters);
    let different = disks.purged(2, &Log::new().buys(2, 2), 3);
    disks.refuses(&[&one, &different], "hold different orders");
    let before_they_diverged = disks.purged(3, &Log::new(), 1);
    disks.refuses(&[&one, &different, &before_they_diverged], "hold different orders");
    // Without their checkpoints, there is only one pair of states to compare.
    [&one, &different].iter().for_each(|data| fs::remove_dir_all(data.join("snapshots")).unwrap());
    let [newer, older] = [&different, &one].map(|data| data.join("state/generation-1"));
    disks.refuses(&[&one, &different], &format!("{} and {} hold different orders", newer.display(), older.display()));
    disks.refuses(&[&one, &disks.path("typo")], "not found");
    let _running = DataDir::open(&one, DATA_KIND, DATA_FORMAT).unwrap();
    disks.refuses(&[&disks.replica(2, &log), &one], "in use by another process");
}

#[test]
fn a_lost_state_is_replaced_by_a_checkpoint_or_by_the_log_of_another_replica() {
    let disks = Disks::new();
    let early = Log::new().buys(1, 2);
    let log = early.buys(1, 2).buys(2, 3);
    let newest = disks.purged(1, &log, 5);
    fs::write(newest.join("state/generation-1/CURRENT"), "nonsense").unwrap();
    assert_eq!(disks.recovers(&[&newest], &log).skipped.len(), 1);

    corrupt(&newest.join("snapshots"), "key-1-2");
    disks.refuses(&[&newest], "nothing to recover");
    assert!(disks.recovers(&[&newest, &disks.replica(2, &early.buys(1, 9))], &log).complete);

    let with_gap = disks.recovers(&[&newest, &disks.replica(2, &early)], &early);
    assert_eq!((with_gap.complete, with_gap.lost_through), (false, Some(position(log_id(2, 8)))));
}

#[test]
fn states_that_are_corrupt_in_different_places_give_all_orders_together() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 1_500);
    for ends in [[1_400, 1_400, 1_400], [1_300, 1_400, 1_500]] {
        let replicas = [1, 2, 3].map(|id| {
            let data = disks.purged(id as u64, &log, ends[id - 1]);
            // The two largest files hold the orders and the outcomes. The checkpoint shares them.
            let mut tables: Vec<_> = files(&data.join("state")).into_iter().collect();
            tables.retain(|(path, _)| path.extension().is_some_and(|end| end == "sst"));
            tables.sort_by_key(|(_, (bytes, ..))| Reverse(bytes.len()));
            for (path, (mut bytes, ..)) in tables.into_iter().take(2) {
                let at = bytes.len() * (2 * id - 1) / 8;
                bytes[at] ^= 1;
                fs::write(path, bytes).unwrap();
            }
            disks.refuses(&[&data], "nothing to recover");
            data
        });
        assert!(disks.recovers(&replicas.each_ref(), &log).complete);
        if ends[0] == ends[1] {
            // Without their checkpoints, each of two states has only the other one to fill its gaps.
            let pair = [&replicas[0], &replicas[2]];
            pair.iter().for_each(|data| fs::remove_dir_all(data.join("snapshots")).unwrap());
            assert_eq!(disks.recover(&pair).unwrap().orders, 1_000, "one for each listed unit");
        }
    }
}

#[test]
fn a_corrupt_log_is_used_up_to_the_corruption() {
    let disks = Disks::new();
    let readable = Log::new().buys(1, 4);
    let broken = disks.replica(1, &readable.buys(1, 3));
    corrupt(&broken, "key-1-6");
    let [two, three] = [2, 3].map(|id| disks.replica(id, &Log::new()));
    let with_majority = disks.recover(&[&two, &three, &broken]).unwrap();
    assert_eq!((with_majority.complete, with_majority.lost_through), (true, None), "the lost entries had no quorum");
    let recovered = disks.recovers(&[&two, &broken], &readable);
    assert!(!recovered.complete && recovered.sources[0].corruption.is_some(), "{recovered:?}");
    assert_eq!(recovered.lost_through, Some(position(log_id(1, 8))), "the sync mark knows the real end");
}

#[test]
fn no_corruption_in_one_file_spoils_a_recovery_that_has_an_intact_directory() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 8);
    // The corrupt replica has the newer state, so that it is tried first.
    let (early, late) = log.0.split_at(8);
    let corrupt = disks.purged(1, &Log(early.to_vec()), 6);
    let intact = disks.purged(2, &log, 3);
    // Reopening the log moves its entries to SST files, so only the later ones are in the write-ahead log.
    let mut store = LogStore::open(&corrupt.join(LOG_DIRECTORY), |_| {}).unwrap();
    block_on(store.append(late.to_vec(), IOFlushed::noop())).unwrap();
    drop(store);
    fs::remove_dir_all(corrupt.join("snapshots")).unwrap();
    // Creating databases dominates the run time, so compute the expected rows once.
    disks.recovers(&[&intact], &log);
    let expected = without_position(&disks.recovered_state());
    for (path, (bytes, ..)) in files(&corrupt) {
        // RocksDB only writes these, and each recovery takes many fsyncs.
        if ["LOG", "OPTIONS"].iter().any(|name| path.file_name().unwrap().to_string_lossy().starts_with(name))
            || bytes.is_empty()
        {
            continue;
        }
        let mut flipped = bytes.clone();
        flipped[10.min(bytes.len() - 1)] ^= 1;
        // A write-ahead file ends with padding, whose loss would mean nothing.
        let used = bytes.iter().rposition(|byte| *byte != 0xff).unwrap_or(0);
        let is_log = path.starts_with(corrupt.join(LOG_DIRECTORY)) && path.extension().is_some_and(|end| end == "log");
        for content in [Some(&flipped[..]), Some(&bytes[..used * 3 / 4]), None] {
            println!("{}: {:?} of {} bytes", path.display(), content.map(<[u8]>::len), bytes.len());
            content.map_or_else(|| fs::remove_file(&path), |content| fs::write(&path, content)).unwrap();
            let recovered = disks.recover(&[&corrupt, &intact]).unwrap();
            assert!(without_position(&disks.recovered_state()) == expected, "{recovered:?}");
            let is_noticed = recovered.sources.iter().any(|source| source.corruption.is_some());
            assert!(is_noticed || !is_log, "{recovered:?}");
        }
        fs::write(path, bytes).unwrap();
    }
}

/// Skipping such data like corrupt data would silently lose its orders, and a repair would replace it.
#[test]
fn what_a_newer_release_has_written_is_neither_skipped_nor_corrupt() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 2);
    let intact = disks.purged(2, &log, 2);
    for upgrade in NEWER_RELEASES {
        for database in [LOG_DIRECTORY, "state/generation-1"] {
            let newer = disks.purged(1, &log, 3);
            upgrade(&newer.join(database));
            disks.refuses(&[&intact, &newer], "a newer release has written this");
            let opened = LogStore::open(&newer.join(LOG_DIRECTORY), |_| {}).and_then(|_| ReplicatedState::open(&newer));
            let fault = Fault::within(&opened.unwrap_err()).unwrap();
            assert!(fault.is_incompatible(), "{fault}");
        }
    }
}

#[test]
fn a_rebuild_passes_over_a_corrupt_checkpoint() {
    let disks = Disks::new();
    let log = Log::new().buys(1, 4);
    let data = disks.purged(1, &log, 4);
    let [newer, replacement] = ["snapshots/checkpoint-2", "replacement"].map(|name| data.join(name));
    StateDb::open_read_only(&data.join("snapshots/checkpoint-1")).unwrap().copy_rows(&newer).unwrap();
    corrupt(&newer, "key-1-2");
    assert!(StateDb::position_in(&newer).is_ok(), "only a verification finds the corruption");
    let bounds = LogStore::open(&data.join(LOG_DIRECTORY), |_| {}).unwrap().bounds();
    let purged_further = LogBounds { purged: Some(log_id(1, 5)), ..bounds };
    assert!(!rebuild(&data, purged_further).unwrap(), "the log does not continue these checkpoints");
    assert!(rebuild(&data, bounds).unwrap());
    assert_eq!(StateDb::position_in(&replacement).unwrap().last_applied, bounds.purged);
    fs::remove_dir_all(&replacement).unwrap();

    corrupt(&data.join("snapshots/checkpoint-1"), "key-1-2");
    assert!(!rebuild(&data, bounds).unwrap() && !replacement.exists());
    assert!(rebuild(&data, LogBounds { first: Some(0), purged: None, ..bounds }).unwrap(), "the log has everything");
    assert_eq!(StateDb::position_in(&replacement).unwrap().last_applied, None);
}
