//! State machine tests: determinism, one outcome per key, order numbers, quantities and digests.

mod audit;
mod baskets;
mod checkpoints;
pub(crate) mod cold;
mod costs;
mod damage;
mod events;
mod layout;
mod limits;
mod queries;
mod races;
mod shop;
pub(crate) mod shown;
mod storage;
mod tuning;

use std::{cell::RefCell, collections::BTreeMap, ops::Bound, path::PathBuf, sync::LazyLock};

use bazaar_protocol::{
    self,
    query::{
        FindEvents, NewestOrder, OrderByNumber, OutcomeByKey, PositionsOf, Query, StocksChangedAfter, StocksFrom,
        TypedQuery,
    },
};
use bazaar_shop::{
    Cents, Command, IdempotencyKey, Listing, ListingChange, Order, Quantity, Reference, Rejection, Side, StockName,
    Timestamp, Trade,
    basket::Basket,
    digest::Digest,
    feed::Event,
    limits::BASKET_LINES_MAX,
    operation::BasketAction,
    order::{Decision, Outcome},
};
use openraft::{EntryPayload, RaftSnapshotBuilder, storage::RaftStateMachine, vote::RaftLeaderId};
use proptest::prelude::*;
use tokio::runtime::{Builder, Runtime};

use super::*;
use crate::{
    raft::types::{LogCommand, LogId},
    snapshot_dir::SnapshotDir,
};

type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

pub(crate) const INDEX_STEP_ORDERS: usize = index::STEP_ORDERS_MAX;
const CONFIRM: BasketAction = BasketAction::Confirm { version: None };

fn log_id(index: u64) -> LogId {
    LogId { leader_id: LeaderId::new(1, 1).to_committed(), index }
}

fn entry(index: u64, command: &Command) -> Entry {
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(LogCommand::encode(command)) }
}

fn name(text: &str) -> StockName {
    text.parse().unwrap()
}

pub(crate) fn key(text: &str) -> IdempotencyKey {
    text.parse().unwrap()
}

pub(crate) fn listing(stock: &str, quantity: u64) -> Listing {
    let change = ListingChange::List {
        price: Cents::new(1_599).unwrap(),
        quantity,
        max_quantity: Some(200),
        sellers: bazaar_shop::Sellers::Anyone,
        max_per_account: None,
    };
    Listing { key: key(&format!("list-{stock}")), name: name(stock), change, reference: None }
}

pub(crate) fn trade(key_text: &str, stock: &str, side: Side, quantity: u64) -> Trade {
    Trade::new(key(key_text), name(stock), side, Quantity::new(quantity).unwrap())
}

fn listed() -> Command {
    Command::new(vec![listing("A", 100), listing("B", 50)])
}

fn open() -> (tempfile::TempDir, Arc<ReplicatedState>) {
    let directory = tempfile::tempdir().unwrap();
    let state = ReplicatedState::open(directory.path()).unwrap();
    (directory, state)
}

/// Like [`open`], for a state that spawned tasks still use when the test returns. The directory is deleted only when
/// the test's thread ends, after its runtime. RocksDB pauses for a second if it has to close a database without a
/// directory.
pub(crate) fn open_for_tasks() -> (PathBuf, Arc<ReplicatedState>) {
    thread_local! {
        static DIRECTORIES: RefCell<Vec<tempfile::TempDir>> = const { RefCell::new(Vec::new()) };
    }
    let (directory, state) = open();
    let path = directory.path().to_owned();
    DIRECTORIES.with_borrow_mut(|directories| directories.push(directory));
    (path, state)
}

/// Appends enough rows to `family` for four scrub steps, and flips a bit on disk in the last step.
pub(crate) fn add_rows_with_late_corruption(state: &ReplicatedState, family: &str) {
    use std::os::unix::fs::FileExt;

    let db = state.flush_db().unwrap();
    // Random, so that compression does not shift the rows within the file.
    let value = Vec::from_iter((0..store::STEP_BYTES / 256).flat_map(|_| uuid::Uuid::new_v4().into_bytes()));
    for row in 0..64 {
        db.db().put_cf(db.family(family), [u8::MAX, row], &value).unwrap();
    }
    db.db().flush_cf(db.family(family)).unwrap();
    let table = db.db().live_files().unwrap().into_iter().max_by_key(|file| file.size).unwrap();
    let path = db.db().path().join(table.name.trim_start_matches('/'));
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    let offset = table.size as u64 / 10 * 9;
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

pub(crate) fn query<Q: TypedQuery>(state: &ReplicatedState, query: Q) -> (Q::Output, u64) {
    let (result, shown) = state.read(&query.clone().into()).unwrap();
    (query.decode_output(&result).unwrap(), shown)
}

pub(crate) fn apply(state: &Arc<ReplicatedState>, index: u64, command: &Command) -> Vec<Decision> {
    apply_now(state, &entry(index, command)).unwrap()
}

/// Runs [`ReplicatedState::apply_next`] on this thread, with or without a runtime.
pub(crate) fn apply_now(state: &Arc<ReplicatedState>, entry: &Entry) -> Result<Vec<Decision>, Fault> {
    static THREADS: LazyLock<Runtime> = LazyLock::new(|| Builder::new_current_thread().build().unwrap());
    let _threads = THREADS.enter();
    // An asynchronous test is blocked meanwhile, so its runtime could not renew the task's budget.
    futures::executor::block_on(tokio::task::unconstrained(state.apply_next(entry)))
}

/// Lists `count` stocks in the first log entries and returns their sorted names.
pub(crate) fn list_many(state: &Arc<ReplicatedState>, count: usize, per_entry: usize) -> Vec<StockName> {
    let listings: Vec<Listing> = (0..count).map(|number| listing(&format!("S{number:06}"), 1)).collect();
    for (index, listings) in (1..).zip(listings.chunks(per_entry)) {
        apply(state, index, &Command::new(listings.to_vec()));
    }
    listings.iter().map(|listing| listing.name).collect()
}

/// Trades of A whose orders take more than two copy steps. Their keys are random, so they barely compress.
pub(crate) fn bulky_trades() -> Vec<Operation> {
    const KEY_BYTES: usize = 7 * uuid::fmt::Simple::LENGTH;
    let bulky = |number: usize| {
        let key = [(); 7].map(|()| uuid::Uuid::new_v4().simple().to_string()).concat();
        trade(&key, "A", [Side::Buy, Side::Sell][number % 2], 1).into()
    };
    (0..=2 * store::STEP_BYTES / KEY_BYTES).map(bulky).collect()
}

/// The number of indexed orders.
pub(crate) fn indexed_orders(state: &ReplicatedState) -> u64 {
    index::progress(&state.current_db()).unwrap().orders
}

#[test]
fn a_key_with_quotes_or_spaces_is_stored_and_found_without_them() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let buys = ["\"new\"", " new", "new"].map(|key| trade(key, "A", Side::Buy, 2));
    let outcomes = apply(&state, 2, &Command::new(buys.to_vec())).into_iter().map(|decision| decision.outcome());
    assert!(outcomes.eq([1; 3].map(|number| Some(Outcome::Accepted { number, stock_version: 2 }))));
    assert_eq!(query(&state, OutcomeByKey(key("\"new\""))).0.unwrap().1.unwrap().key, key("new"));
}

#[test]
fn an_order_keeps_its_time_and_reference() {
    let directory = tempfile::tempdir().unwrap();
    let time = Timestamp::from_millis(1_700_000_000_123);
    let reference = Reference::new("cart 17").ok();
    {
        let state = ReplicatedState::open(directory.path()).unwrap();
        apply(&state, 1, &listed());
        let buy = Command::new(vec![Trade { reference: reference.clone(), ..trade("k", "A", Side::Buy, 1) }]);
        let decisions = apply(&state, 2, &Command { time, ..buy });
        assert!(matches!(decisions[..], [Decision::Ordered { time: found, .. }] if found == time));
    }
    let order = query(&ReplicatedState::open(directory.path()).unwrap(), OrderByNumber(1)).0.unwrap();
    assert_eq!((order.time, order.record.reference), (time, reference));
}

#[test]
fn the_state_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let (inventory, totals) = {
        let state = ReplicatedState::open(directory.path()).unwrap();
        apply(&state, 1, &listed());
        apply(&state, 2, &Command::new(vec![trade("k", "A", Side::Buy, 30)]));
        (state.inventory().unwrap(), state.totals())
    };
    assert_eq!((inventory.log_index, inventory.events), (2, 3));
    let checksum = StocksChecksum::of(&inventory.stocks);
    let state = ReplicatedState::open(directory.path()).unwrap();
    assert_eq!((state.inventory().unwrap(), state.totals()), (inventory, totals));
    let AppliedState { last_basket, other_events, version, .. } = state.inner().state;
    assert_eq!((last_basket, other_events, version), (0, 2, listed().version));
    assert_eq!([1, 2, 3].map(|index| state.checksum_at(index)), [None, Some(checksum), None]);
    assert_eq!(query(&state, StocksChangedAfter(1)), (None, 0), "earlier changes are no longer in memory");
    assert_eq!(state.applied_index(), 2);
    let (found, log_index) = query(&state, OutcomeByKey(key("k")));
    let order = found.unwrap().1.unwrap();
    assert_eq!((order.number, order.stock_version, log_index), (1, 2, 2));
    assert_eq!(query(&state, NewestOrder), (Some(order), 2));
}

#[test]
fn a_removed_stock_is_not_found_also_after_a_restart_and_continues_its_versions() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    // Clients sold more than was listed, so the listed quantity becomes negative.
    apply(&state, 2, &Command::new(vec![trade("sell", "B", Side::Sell, 90)]));
    let change =
        |text: &str, change| Command::new(vec![Listing { key: key(text), name: name("B"), change, reference: None }]);
    let removed = apply(&state, 3, &change("remove", ListingChange::Remove));
    assert_eq!(removed, [Decision::Fresh(Outcome::Listed { stock_version: 3, shortfall: 0 })]);
    drop(state);
    let state = ReplicatedState::open(directory.path()).unwrap();
    let not_found = [Decision::Fresh(Outcome::Rejected(Rejection::StockNotFound))];
    assert_eq!(apply(&state, 4, &Command::new(vec![trade("buy", "B", Side::Buy, 1)])), not_found);
    assert_eq!(apply(&state, 5, &change("again", ListingChange::Remove)), not_found);
    let stocks = query(&state, StocksFrom { from: Bound::Unbounded, limit: 9 }).0.items;
    assert_eq!(stocks.iter().map(|stock| stock.name).collect::<Vec<_>>(), [name("A")]);
    let record = |state: &ReplicatedState| state.inventory().unwrap().stocks[1];
    assert_eq!(record(&state).on_hand, 0);
    assert_eq!(state.stock_count(), 2, "a removed stock still counts towards the limit");
    let price = Cents::new(1).unwrap();
    let list = ListingChange::list(price, 7);
    let listed = apply(&state, 6, &change("list", list));
    assert_eq!(listed, [Decision::Fresh(Outcome::Listed { stock_version: 4, shortfall: 0 })]);
    assert_eq!(record(&state).on_hand, 7);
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
    fn replicas_that_write_their_changes_at_different_times_store_the_same_bytes(
        trades in prop::collection::vec(any_trade(), 1..120),
        entry_size in 1..5_usize,
        flush_every in 1..9_u64,
    ) {
        let [(_directory, lazy), (_other_directory, eager)] = [open(), open()];
        let commands = trades.chunks(entry_size).map(|chunk| Command::new(chunk.to_vec()));
        for (index, command) in (1..).zip([listed()].into_iter().chain(commands)) {
            prop_assert_eq!(apply(&lazy, index, &command), apply(&eager, index, &command));
            if index.is_multiple_of(flush_every) {
                eager.flush_db().unwrap();
            }
        }
        prop_assert_eq!(lazy.flush_db().unwrap().dump().unwrap(), eager.flush_db().unwrap().dump().unwrap());
        check_consistency(&lazy);
    }
}

/// Checks order numbers, quantities, versions, and the digest at every order number.
fn check_consistency(state: &ReplicatedState) {
    let db = state.flush_db().unwrap();
    let orders = db.orders_after(0, usize::MAX).unwrap();
    let totals = state.totals();
    assert_eq!(orders.len() as u64, totals.orders);
    let mut digest = Digest::default();
    let mut traded: BTreeMap<StockName, (i128, u64, u64)> = BTreeMap::new();
    for (order, number) in orders.iter().zip(1..) {
        assert_eq!(order.number, number);
        digest = digest.extended_by_record(&bazaar_shop::codec::encode(order));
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
    for stock in state.inventory().unwrap().stocks {
        let (net, volume, version) = traded.get(&stock.name).copied().unwrap_or((0, 0, 1));
        let Event::Other(listed) =
            query(state, FindEvents { name: Some(stock.name), limit: 1, ..FindEvents::default() }).0.events.remove(0)
        else {
            panic!("an order came before the listing")
        };
        assert_eq!(i128::from(stock.on_hand), i128::from(listed.changes[0].on_hand) + net);
        assert_eq!((stock.trade_volume, stock.version), (volume, version));
    }
}

mod openraft_suite {
    use openraft::{
        StorageError,
        testing::log::{StoreBuilder, Suite},
    };

    use crate::{
        adapters::state_machine::StateMachine,
        raft::{log_store::LogStore, types::TypeConfig},
        state_machine::ReplicatedState,
    };

    struct Builder;

    impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
        async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
            let directory = tempfile::tempdir().unwrap();
            let log = LogStore::open(&directory.path().join("raft"), |fault| panic!("{fault}")).unwrap();
            let state = ReplicatedState::open(directory.path()).unwrap();
            Ok((directory, log, StateMachine::new(state)))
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
        let (directory, state) = open();
        apply(&state, 1, &listed());
        for (index, quantity) in (2..).zip(quantities) {
            apply(&state, index, &Command::new(vec![trade(&format!("k{index}"), "A", Side::Buy, *quantity)]));
        }
        (state, directory)
    };
    // A buy of 999 is rejected.
    let own = with_buys(&[1, 2, 999]);
    let contradicts = |other: &Summary| {
        crate::state_machine::comparison::contradicts(&own.0.summary(), &own.0.flush_db().unwrap(), other).unwrap()
    };
    for (quantities, expected) in [
        (&[][..], Some(false)),
        (&[1], Some(false)),
        (&[1, 2, 999], Some(false)),
        (&[1, 2, 999, 4], None),
        (&[7], Some(true)),
        (&[1, 999], Some(true)),
        (&[1, 2, 3], Some(true)),
    ] {
        assert_eq!(contradicts(&with_buys(quantities).0.summary()), expected, "{quantities:?}");
    }
    let mut later_term = with_buys(&[1]).0.summary();
    later_term.position.last_applied = Some(crate::raft::log_store::test_entries::log_id(2, 2));
    assert_eq!(contradicts(&later_term), Some(true));
}

#[test]
fn the_state_of_a_newer_cluster_version_is_refused_but_not_taken_for_corrupt() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    state.inner.write().state.version = version::NEWEST + 1;
    drop(state);
    let error = ReplicatedState::open(directory.path()).unwrap_err();
    let fault = crate::raft::fault::Fault::within(&error);
    assert!(fault.as_ref().is_some_and(|fault| fault.is_incompatible()), "{fault:?}");
    let versions =
        format!("it has cluster version {}, but this binary supports {}", version::NEWEST + 1, version::NEWEST);
    assert!(format!("{error:#}").contains(&versions), "{error:#}");
}
