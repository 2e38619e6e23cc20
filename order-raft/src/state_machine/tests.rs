//! Tests of the replicated state: determinism, one outcome per key, order numbers, quantities, digests and snapshots.

use std::collections::BTreeMap;

use bazaar_domain::{
    self, Cents, Command, IdempotencyKey, Listing, ListingChange, Quantity, Reference, Rejection, Side, StockName,
    Timestamp, Trade,
    limits::STOCK_QUANTITY_MAX,
    order::{Decision, Outcome},
    query::{NewestOrder, OrderByNumber, OutcomeByKey, Query, StocksFrom, TypedQuery},
    records::digest::Digest,
};
use openraft::{EntryPayload, RaftSnapshotBuilder, storage::RaftStateMachine, vote::RaftLeaderId};
use proptest::prelude::*;

use super::*;
use crate::{
    raft::types::{LogCommand, LogId},
    snapshot_dir::SnapshotDir,
};

type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

fn log_id(index: u64) -> LogId {
    LogId { leader_id: LeaderId::new(1, 1).to_committed(), index }
}

fn entry(index: u64, command: &Command) -> Entry {
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(LogCommand::encode(command)) }
}

fn name(text: &str) -> StockName {
    text.parse().unwrap()
}

fn key(text: &str) -> IdempotencyKey {
    text.parse().unwrap()
}

fn listing(stock: &str, quantity: u64) -> Listing {
    let change = ListingChange::List { price: Cents::new(1_599).unwrap(), quantity, max_quantity: Some(200) };
    Listing { key: key(&format!("list-{stock}")), name: name(stock), change }
}

fn trade(key_text: &str, stock: &str, side: Side, quantity: u64) -> Trade {
    Trade::new(key(key_text), name(stock), side, Quantity::new(quantity).unwrap())
}

fn listed() -> Command {
    Command::new(vec![listing("A", 100), listing("B", 50)])
}

fn open() -> (tempfile::TempDir, Arc<State>) {
    let folder = tempfile::tempdir().unwrap();
    let state = State::open(folder.path()).unwrap();
    (folder, state)
}

fn ordered(outcome: Outcome) -> Decision {
    let Outcome::Accepted { number, stock_version } = outcome else { panic!("{outcome:?}") };
    Decision::Ordered { number, stock_version, price: Cents::new(1_599).unwrap(), time: None }
}

fn query<Q: TypedQuery>(state: &State, query: Q) -> (Q::Output, u64) {
    let (result, shown) = state.read(&query.clone().into()).unwrap();
    (query.decode_output(&result).unwrap(), shown)
}

/// Applies a buy of two units of A, in an entry with the bytes of cluster version 1, 2 or 3.
fn apply_old_buy(state: &State, index: u64, version: u8, key: &str) -> Decision {
    let time = if version == 1 { &[][..] } else { &[7] };
    let bytes = [&[version], time, &[0, 1, key.len() as u8], key.as_bytes(), &[1, b'A', 0, 2]].concat();
    apply_bytes(state, index, bytes)
}

/// Lists 100 units of A at 0.09 in an entry of version 1.
fn apply_old_listing(state: &State) {
    apply_bytes(state, 1, vec![1, 1, 1, 1, b'l', 1, b'A', 0, 9, 100, 0]);
}

fn apply_bytes(state: &State, index: u64, bytes: Vec<u8>) -> Decision {
    let payload = EntryPayload::Normal(LogCommand { bytes: bytes.into(), context: None });
    state.apply(&[&Entry { log_id: log_id(index), payload }]).unwrap()[0].decisions[0]
}

fn apply(state: &State, index: u64, command: &Command) -> Vec<Decision> {
    state.apply(&[&entry(index, command)]).unwrap().remove(0).decisions
}

#[test]
fn a_replayed_key_returns_its_outcome_and_changes_nothing() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    let buy = Command::new(vec![trade("k", "A", Side::Buy, 30)]);
    let accepted = Outcome::Accepted { number: 1, stock_version: 2 };
    assert_eq!(apply(&state, 2, &buy), [ordered(accepted)]);
    let before = state.inventory().unwrap().1;
    assert_eq!(apply(&state, 3, &buy), [Decision::Replayed(accepted)]);
    let other = Command::new(vec![trade("k", "A", Side::Buy, 31)]);
    assert_eq!(apply(&state, 4, &other), [Decision::KeyReused]);
    assert_eq!(state.inventory().unwrap().1, before);
    assert_eq!(state.totals().orders, 1);
}

#[test]
fn a_key_that_an_earlier_version_stored_with_quotes_or_spaces_is_still_found() {
    let (_folder, state) = open();
    apply_old_listing(&state);
    for (index, key) in (2..).zip(["\"old\"", "padded ", "old"]) {
        apply_old_buy(&state, index, 2, key);
    }
    let buys = ["\"old\"", "padded ", "old", "\"new\"", " new", "new"].map(|key| trade(key, "A", Side::Buy, 2));
    let outcomes = apply(&state, 5, &Command::new(buys.to_vec())).into_iter().map(Decision::outcome);
    assert!(
        outcomes.eq([1, 2, 3, 4, 4, 4].map(|number| Some(Outcome::Accepted { number, stock_version: number + 1 })))
    );
    for (sent, stored) in [("\"old\"", "\"old\""), ("\"new\"", "new")] {
        assert_eq!(query(&state, OutcomeByKey(key(sent))).0.unwrap().1.unwrap().key, key(stored));
    }
}

#[test]
fn a_key_repeated_within_one_entry_is_decided_once() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    let buy = trade("k", "A", Side::Buy, 1);
    let accepted = Outcome::Accepted { number: 1, stock_version: 2 };
    let decisions = apply(&state, 2, &Command::new(vec![buy.clone(), buy]));
    assert_eq!(decisions, [ordered(accepted), Decision::Replayed(accepted)]);
}

#[test]
fn a_rejected_key_stays_rejected_even_if_the_trade_becomes_possible() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    let too_many = Command::new(vec![trade("k", "B", Side::Buy, 60)]);
    let first = apply(&state, 2, &too_many);
    apply(&state, 3, &Command::new(vec![trade("more", "B", Side::Sell, 100)]));
    let Decision::Fresh(outcome @ Outcome::Rejected(_)) = first[0] else { panic!("{first:?}") };
    assert_eq!(apply(&state, 4, &too_many), [Decision::Replayed(outcome)]);
}

#[test]
fn an_order_keeps_its_time_and_reference() {
    let folder = tempfile::tempdir().unwrap();
    let (time, reference) = (Some(Timestamp::from_millis(1_700_000_000_123)), Reference::new("cart 17").ok());
    {
        let state = State::open(folder.path()).unwrap();
        apply(&state, 1, &listed());
        let buy = Command::new(vec![Trade { reference: reference.clone(), ..trade("k", "A", Side::Buy, 1) }]);
        let decisions = apply(&state, 2, &Command { time, ..buy });
        assert!(matches!(decisions[..], [Decision::Ordered { time: found, .. }] if found == time));
    }
    let order = query(&State::open(folder.path()).unwrap(), OrderByNumber(1)).0.unwrap();
    assert_eq!((order.time, order.reference), (time, reference));
}

/// Sets counters of the stock A that only millions of trades could reach.
fn change_record(state: &State, change: impl FnOnce(&mut StockRecord)) {
    change(state.inner.write().state.stocks.get_mut(&name("A")).unwrap());
}

#[test]
fn a_full_volume_rejects_trades_only_in_entries_of_earlier_versions() {
    let (folder, state) = open();
    apply_old_listing(&state);
    change_record(&state, |record| record.stock.trade_volume = STOCK_QUANTITY_MAX - 1);
    let rejected = Outcome::Rejected(Rejection::QuantityLimit { max: STOCK_QUANTITY_MAX });
    assert_eq!(apply_old_buy(&state, 2, 1, "first"), Decision::Fresh(rejected));
    assert_eq!(apply_old_buy(&state, 3, 2, "second"), Decision::Fresh(rejected));
    assert!(matches!(apply_old_buy(&state, 4, 3, "third"), Decision::Ordered { .. }));
    assert_eq!(apply_old_buy(&state, 5, 2, "second"), Decision::Replayed(rejected));
    drop(state);
    let state = State::open(folder.path()).unwrap();
    assert_eq!(state.applied_version(), Some(3), "the version is stored, and never falls");
    let stock = state.inventory().unwrap().1[0].stock;
    assert_eq!((stock.quantity, stock.trade_volume), (98, STOCK_QUANTITY_MAX));
}

#[test]
fn a_stock_can_be_restocked_however_much_was_listed_before() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    change_record(&state, |record| record.listed = i64::MAX);
    let restock = Listing { key: key("more"), name: name("A"), change: ListingChange::Restock { quantity: 1 } };
    let decisions = apply(&state, 2, &Command::new(vec![restock]));
    assert_eq!(decisions, [Decision::Fresh(Outcome::Listed { stock_version: 2 })]);
}

#[test]
fn the_state_survives_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let (inventory, totals) = {
        let state = State::open(folder.path()).unwrap();
        apply(&state, 1, &listed());
        apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 30)]));
        (state.inventory().unwrap(), state.totals())
    };
    let state = State::open(folder.path()).unwrap();
    assert_eq!((state.inventory().unwrap(), state.totals()), (inventory, totals));
    assert_eq!(state.applied_index(), 2);
    let (found, log_index) = query(&state, OutcomeByKey(key("k")));
    let order = found.unwrap().1.unwrap();
    assert_eq!((order.number, order.stock_version, log_index), (1, 2, 2));
    assert_eq!(query(&state, NewestOrder), (Some(order), 2));
}

#[test]
fn a_snapshot_transfers_orders_outcomes_and_the_digest() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    for index in 2..40 {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, 1)]));
    }
    let (position, path) = state.generations.make_checkpoint(&state.db().unwrap()).unwrap();
    let (other_folder, other) = open();
    apply(&other, 1, &Command::new(vec![listing("OLD", 1)]));
    let received = other_folder.path().join("received");
    copy_folder(&path, &received);
    other.install(&received, position.last_applied).unwrap();
    assert_eq!(other.db().unwrap().dump().unwrap(), state.db().unwrap().dump().unwrap());
    assert_eq!(other.totals(), state.totals());
    let replay = Command::new(vec![trade("k5", "A", Side::Buy, 1)]);
    assert!(matches!(apply(&other, 40, &replay)[0], Decision::Replayed(_)), "the snapshot contains outcomes");
    drop(other);
    assert_eq!(State::open(other_folder.path()).unwrap().applied_index(), 40, "the installed state is durable");
}

#[tokio::test]
async fn a_failed_snapshot_is_retried_until_it_succeeds() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    let obstacle = folder.path().join("snapshots/draft");
    std::fs::write(&obstacle, "").unwrap();
    let mut builder = adapter::StateMachine::new(Arc::clone(&state));
    let building = tokio::spawn(async move { builder.build_snapshot().await.unwrap().meta.last_log_id });
    while state.snapshot_problem().is_none() {
        assert!(!building.is_finished());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    std::fs::remove_file(&obstacle).unwrap();
    assert_eq!(building.await.unwrap(), Some(log_id(1)));
    assert_eq!(state.snapshot_problem(), None);
}

#[tokio::test]
async fn a_restart_continues_from_an_installed_snapshot_without_a_checkpoint() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    let sent = adapter::StateMachine::new(state).build_snapshot().await.unwrap();
    let (folder, other) = open();
    let received = SnapshotDir { path: folder.path().join("received") };
    copy_folder(&sent.snapshot.path, &received.path);
    std::fs::write(folder.path().join("snapshots/draft"), "").unwrap();
    let mut machine = adapter::StateMachine::new(Arc::clone(&other));
    machine.install_snapshot(&sent.meta, received).await.unwrap_err();
    let fault = other.failed().await;
    assert!(fault.contains("; after a restart, the replica continues"), "{fault}");
    drop((machine, other));
    assert_eq!(State::open(folder.path()).unwrap().applied_index(), 1);
}

/// Opens a copy of the files of an open database: what a killed process leaves.
fn killed(generation: &Path) -> (tempfile::TempDir, Arc<State>) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("state")).unwrap();
    std::fs::write(folder.path().join("state/CURRENT"), "generation-1").unwrap();
    copy_folder(generation, &folder.path().join("state/generation-1"));
    let state = State::open(folder.path()).unwrap();
    (folder, state)
}

#[test]
fn a_killed_replica_keeps_whole_entries_and_applies_the_rest_again() {
    const ENTRY_TRADES: usize = 1_000;
    let (_folder, state) = open();
    // Enough for one flush, but not for two.
    let trades: Vec<Trade> = (0..store::WRITE_BUFFER_BYTES / 250)
        .map(|number| trade(&format!("{number:0>250}"), "A", Side::Sell, 1))
        .collect();
    let commands = trades.chunks(ENTRY_TRADES).map(|trades| Command::new(trades.to_vec()));
    let entries: Vec<Entry> =
        (1..).zip([listed()].into_iter().chain(commands)).map(|(index, command)| entry(index, &command)).collect();
    entries.iter().for_each(|entry| drop(state.apply(&[entry]).unwrap()));
    while state.db().unwrap().file_bytes().unwrap() == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    let (_copy, restarted) = killed(&state.generations.current().unwrap());
    let kept = restarted.applied_index() as usize;
    assert!(0 < kept && kept < entries.len(), "{kept} of {} entries", entries.len());
    entries[kept..].iter().for_each(|entry| drop(restarted.apply(&[entry]).unwrap()));
    assert!(
        restarted.db().unwrap().dump().unwrap() == state.db().unwrap().dump().unwrap(),
        "the state differs after entry {kept}"
    );
}

/// The log is purged up to the newest checkpoint, so the state must not be behind it.
#[test]
fn a_killed_replica_has_everything_up_to_its_newest_checkpoint() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 30)]));
    state.generations.make_checkpoint(&state.db().unwrap()).unwrap();
    let rows = state.db().unwrap().dump().unwrap();
    apply(&state, 3, &Command::new(vec![trade("l", "A", Side::Buy, 30)]));
    let (_copy, restarted) = killed(&state.generations.current().unwrap());
    assert_eq!(restarted.db().unwrap().dump().unwrap(), rows);
}

#[test]
fn the_write_ahead_log_of_an_earlier_version_is_read() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    let generation = state.generations.current().unwrap();
    drop(state);
    let families = ["default", store::ORDERS, store::OUTCOMES, store::STOCKS, store::META];
    let earlier = rocksdb::DB::open_cf(&rocksdb::Options::default(), &generation, families).unwrap();
    let position = Position { last_applied: Some(log_id(7)), ..Position::default() };
    let record = bazaar_domain::codec::encode(&position);
    earlier.put_cf(earlier.cf_handle(store::META).unwrap(), store::POSITION_KEY, record).unwrap();
    assert_eq!(killed(&generation).1.applied_index(), 7);
}

/// Reads could otherwise miss orders that were acknowledged but not written yet.
#[test]
fn nothing_can_be_read_after_a_failed_apply() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 30)]));
    let damaged = LogCommand { bytes: b"\xff".to_vec().into(), context: None };
    state.apply(&[&Entry { log_id: log_id(3), payload: EntryPayload::Normal(damaged) }]).unwrap_err();
    state.read(&Query::Order(OrderByNumber(1))).unwrap_err();
    state.db().unwrap_err();
}

#[tokio::test]
async fn a_failed_flush_is_a_fault_at_the_next_write() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    std::fs::remove_dir_all(state.generations.current().unwrap()).unwrap();
    state.generations.make_checkpoint(&state.db().unwrap()).unwrap_err();
    apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 1)]));
    state.db().unwrap_err();
    assert!(state.failed().await.contains("cannot use the state database"));
}

/// On a file system without hard links, checkpoints are copies.
#[test]
fn a_copied_checkpoint_has_the_same_content() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    for index in 2..40 {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, 1)]));
    }
    let copy = folder.path().join("copy");
    state.db().unwrap().copy_rows(&copy).unwrap();
    let copied = StateDb::open_read_only(&copy).unwrap();
    assert_eq!(copied.dump().unwrap(), state.db().unwrap().dump().unwrap());
    assert_eq!(StateDb::position_in(&copy).unwrap(), state.position());
}

#[test]
fn a_snapshot_with_an_unexpected_position_is_rejected() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    let (_, path) = state.generations.make_checkpoint(&state.db().unwrap()).unwrap();
    let received = folder.path().join("received");
    copy_folder(&path, &received);
    let before = state.inventory().unwrap();
    assert!(state.install(&received, Some(log_id(9))).is_err());
    assert_eq!(state.inventory().unwrap(), before);
}

#[test]
fn verify_detects_a_damaged_checkpoint() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    for index in 2..600 {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Sell, 1)]));
    }
    let (_, path) = state.generations.make_checkpoint(&state.db().unwrap()).unwrap();
    StateDb::verify(&path).unwrap();
    let files = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    let largest = files
        .filter(|file| file.extension().is_some_and(|extension| extension == "sst"))
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    let among_the_rows = bytes.len() / 4;
    bytes[among_the_rows] ^= 1;
    std::fs::write(&largest, bytes).unwrap();
    let damage = StateDb::verify(&path).unwrap_err();
    assert!(damage.contains("is damaged") && damage.ends_with(crate::raft::disk_errors::DAMAGED), "{damage}");
    std::fs::remove_dir_all(&path).unwrap();
    StateDb::verify(&path).unwrap();
}

#[test]
fn incomplete_checkpoints_are_deleted_at_the_next_start() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    drop(state);
    for unfinished in ["draft", "draft.tmp", "removed"] {
        let unfinished = folder.path().join("snapshots").join(unfinished);
        std::fs::create_dir(&unfinished).unwrap();
        std::fs::write(unfinished.join("000004.sst"), "half").unwrap();
        let state = State::open(folder.path()).unwrap();
        assert!(!unfinished.exists() && state.generations.newest_checkpoint().is_none());
    }
}

#[test]
fn a_checkpoint_is_renamed_before_it_is_deleted() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    let checkpoint = |index| {
        apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, 1)]));
        state.generations.make_checkpoint(&state.db().unwrap())
    };
    let (_, oldest) = checkpoint(2).unwrap();
    checkpoint(3).unwrap();
    // The rename fails, so the checkpoint must stay complete.
    let obstacle = folder.path().join("snapshots/removed/obstacle");
    std::fs::create_dir_all(&obstacle).unwrap();
    let refused = checkpoint(4).unwrap_err().to_string();
    assert!(refused.contains("cannot rename"), "{refused}");
    StateDb::position_in(&oldest).unwrap();
    std::fs::remove_dir(&obstacle).unwrap();
    checkpoint(5).unwrap();
    assert!(!oldest.exists());
}

#[test]
fn a_damaged_file_current_does_not_delete_the_state() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    drop(state);
    let current = folder.path().join("state/CURRENT");
    let path = folder.path().join("state/generation-1");
    let path = path.to_str().unwrap();
    for name in ["generation-2", "gener\u{1}tion-1", "", "generation-", "./generation-1", "generation-1/", path] {
        std::fs::write(&current, name).unwrap();
        let refused = State::open(folder.path()).unwrap_err().to_string();
        assert!(refused.ends_with(crate::raft::disk_errors::DAMAGED) && refused.contains("CURRENT"), "{refused}");
    }
    std::fs::write(&current, "generation-1").unwrap();
    assert_eq!(State::open(folder.path()).unwrap().applied_index(), 1);
}

#[test]
fn failed_returns_the_first_fault_of_the_database() {
    let (_folder, state) = open();
    apply(&state, 1, &listed());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let failed = state.failed();
        tokio::pin!(failed);
        assert!(futures::poll!(failed.as_mut()).is_pending());
        state.faults.send_replace(Some("first".into()));
        assert_eq!(failed.await, "first");
    });
}

fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[test]
fn a_removed_stock_is_not_found_also_after_a_restart_and_continues_its_versions() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    // Clients sold more than was listed, so the listed quantity becomes negative.
    apply(&state, 2, &Command::new(vec![trade("sell", "B", Side::Sell, 90)]));
    let change = |text: &str, change| Command::new(vec![Listing { key: key(text), name: name("B"), change }]);
    let removed = apply(&state, 3, &change("remove", ListingChange::Remove));
    assert_eq!(removed, [Decision::Fresh(Outcome::Listed { stock_version: 3 })]);
    drop(state);
    let state = State::open(folder.path()).unwrap();
    let not_found = [Decision::Fresh(Outcome::Rejected(Rejection::StockNotFound))];
    assert_eq!(apply(&state, 4, &Command::new(vec![trade("buy", "B", Side::Buy, 1)])), not_found);
    assert_eq!(apply(&state, 5, &change("again", ListingChange::Remove)), not_found);
    let stocks = query(&state, StocksFrom { from: Bound::Unbounded, limit: 9 }).0.items;
    assert_eq!(stocks.iter().map(|stock| stock.name).collect::<Vec<_>>(), [name("A")]);
    let record = |state: &State| state.inventory().unwrap().1[1];
    assert_eq!((record(&state).stock.quantity, record(&state).listed), (0, -90));
    let price = Cents::new(1).unwrap();
    let list = ListingChange::List { price, quantity: 7, max_quantity: None };
    let listed = apply(&state, 6, &change("list", list));
    assert_eq!(listed, [Decision::Fresh(Outcome::Listed { stock_version: 4 })]);
    assert_eq!((record(&state).stock.quantity, record(&state).listed), (7, -83));
}

prop_compose! {
    fn any_trade()(key in 0..60_u32, stock in prop::sample::select(vec!["A", "B", "NONE"]), buy: bool, quantity in 1..40_u64)
        -> Trade {
        trade(&format!("k{key}"), stock, if buy { Side::Buy } else { Side::Sell }, quantity)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn replicas_that_apply_the_same_log_in_different_batches_store_the_same_bytes(
        trades in prop::collection::vec(any_trade(), 1..120),
        entry_size in 1..5_usize,
        batch in 1..9_usize,
    ) {
        let mut entries = vec![entry(1, &listed())];
        for (index, chunk) in (2..).zip(trades.chunks(entry_size)) {
            entries.push(entry(index, &Command::new(chunk.to_vec())));
        }
        let (_single_folder, single) = open();
        for entry in &entries {
            single.apply(&[entry]).unwrap();
        }
        let (_batched_folder, batched) = open();
        for chunk in entries.chunks(batch) {
            batched.apply(&chunk.iter().collect::<Vec<_>>()).unwrap();
        }
        prop_assert_eq!(single.db().unwrap().dump().unwrap(), batched.db().unwrap().dump().unwrap());
        check_consistency(&single);
    }
}

/// Checks order numbers, quantities, versions, and the digest at every order number.
fn check_consistency(state: &State) {
    let db = state.db().unwrap();
    let orders = db.orders_after(0, usize::MAX).unwrap();
    let totals = state.totals();
    assert_eq!(orders.len() as u64, totals.orders);
    let mut digest = Digest::default();
    let mut traded: BTreeMap<StockName, (i128, u64, u64)> = BTreeMap::new();
    for (order, number) in orders.iter().zip(1..) {
        assert_eq!(order.number, number);
        digest = digest.extended(order);
        assert_eq!(db.digest_at(number).unwrap(), Some(digest));
        let (net, volume, version) = traded.entry(order.name).or_insert((0, 0, 1));
        let quantity = order.quantity.get();
        *net += if order.side == Side::Sell { i128::from(quantity) } else { -i128::from(quantity) };
        *volume += quantity;
        *version += 1;
        assert_eq!(order.stock_version, *version);
    }
    assert_eq!(digest, totals.digest);
    assert_eq!(db.digest_at(totals.orders + 1).unwrap(), None);
    for StockRecord { stock, listed } in state.inventory().unwrap().1 {
        let (net, volume, version) = traded.get(&stock.name).copied().unwrap_or((0, 0, 1));
        assert_eq!(i128::from(stock.quantity), i128::from(listed) + net);
        assert_eq!((stock.trade_volume, stock.version), (volume, version));
    }
}

mod openraft_suite {
    use openraft::{
        StorageError,
        testing::log::{StoreBuilder, Suite},
    };

    use crate::{
        raft::{log_store::LogStore, types::TypeConfig},
        state_machine::{State, adapter::StateMachine},
    };

    struct Builder;

    impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
        async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
            let folder = tempfile::tempdir().unwrap();
            let log = LogStore::open(&folder.path().join("raft"), |fault: String| panic!("{fault}")).unwrap();
            let state = State::open(folder.path()).unwrap();
            Ok((folder, log, StateMachine::new(state)))
        }
    }

    #[tokio::test]
    async fn the_storage_passes_openrafts_test_suite() {
        Suite::test_all(Builder).await.unwrap();
    }
}

#[test]
fn replicas_differ_unless_one_has_a_prefix_of_the_others_orders() {
    let with_buys = |quantities: &[u64]| {
        let (folder, state) = open();
        apply(&state, 1, &listed());
        for (index, quantity) in (2..).zip(quantities) {
            apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, *quantity)]));
        }
        (state, folder)
    };
    // A buy of 999 is rejected.
    let own = with_buys(&[1, 2, 999]);
    let differs =
        |other: &Summary| crate::state_machine::audit::differs(&own.0.summary(), &own.0.db().unwrap(), other).unwrap();
    for (quantities, expected) in [
        (&[][..], Some(false)),
        (&[1], Some(false)),
        (&[1, 2, 999], Some(false)),
        (&[1, 2, 999, 4], None),
        (&[7], Some(true)),
        (&[1, 999], Some(true)),
        (&[1, 2, 3], Some(true)),
    ] {
        assert_eq!(differs(&with_buys(quantities).0.summary()), expected, "{quantities:?}");
    }
    let mut later_term = with_buys(&[1]).0.summary();
    later_term.position.last_applied = Some(crate::raft::log_store::test_entries::log_id(2, 2));
    assert_eq!(differs(&later_term), Some(true));
}

#[test]
fn a_snapshot_does_not_replace_orders_that_it_lacks() {
    let [(folder, leader), (_other, witness)] = [open(), open()];
    for (state, key) in [(&leader, "new"), (&witness, "forgotten")] {
        apply(state, 1, &listed());
        apply(state, 2, &Command::new(vec![trade(key, "A", Side::Buy, 1)]));
    }
    apply(&leader, 3, &listed());
    let (snapshot, before) = (folder.path().join("sent"), witness.summary());
    leader.db().unwrap().checkpoint(&snapshot).unwrap();
    let error = witness.install(&snapshot, Some(log_id(3))).unwrap_err().to_string();
    assert!(error.contains(DIVERGED) && witness.summary() == before, "{error}");
}

#[test]
fn a_checkpoint_that_lacks_a_file_is_not_sent_and_does_not_prevent_a_start() {
    let (folder, state) = open();
    apply(&state, 1, &listed());
    let (_, checkpoint) = state.generations.make_checkpoint(&state.db().unwrap()).unwrap();
    fs::remove_file(checkpoint.join("CURRENT")).unwrap();
    StateDb::verify(&checkpoint).unwrap_err();
    drop(state);
    assert_eq!(State::open(folder.path()).unwrap().applied_index(), 1);
    assert!(folder.path().join("damaged-checkpoint").exists());
    StateDb::verify(&checkpoint).unwrap();
}
