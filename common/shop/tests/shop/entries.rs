//! What a log entry writes to the store, and what it reads from there.

use std::{cell::RefCell, collections::BTreeSet};

use bazaar_shop::{
    Command, Operation, Order, Outcome, Rejection,
    Side::{Buy, Sell},
    Timestamp,
    apply::{
        Applier, DIGEST_EVERY_ORDERS, Store,
        holds::Hold,
        memory::{Corrupt, MemoryStore},
        prefetch, rows,
    },
    basket::BasketState,
    digest::StocksChecksum,
    feed::Event,
    operation::{Actor, BasketAction, BasketRequest, QuantityChange, Return, Update},
    order::{Decision, StoredOutcome},
    values::StoredKey,
    version::REQUIRES_VERSIONS,
};
use serde::de::DeserializeOwned;

use crate::shop::{CONFIRM, Shop, YEAR_MS, name, trade};

/// A request that declares this many `lines`.
fn request(shop: &Shop, id: u64, action: BasketAction, lines: Option<u16>) -> Operation {
    Operation::OnBasket(BasketRequest { key: shop.key(), id, action, actor: Actor::Token, lines })
}

fn command(shop: &Shop, operations: Vec<Operation>) -> Command {
    Command { time: Timestamp::from_millis(shop.now_ms), ..Command::new(operations) }
}

fn cart(lines: usize) -> BasketAction {
    BasketAction::Change { lines: Some(vec![trade("k", "A", Buy, 1).line(); lines]), hold_seconds: None }
}

#[test]
fn each_entry_reports_its_own_stocks_and_keeps_the_checksum_and_some_digests() {
    let Shop { mut memory, .. } = Shop::new();
    let mut applier = Applier::new(&mut memory.state, &memory.store);
    let buys = (0..DIGEST_EVERY_ORDERS).map(|key| trade(&format!("k{key}"), "A", Buy, 1)).collect();
    applier.apply(3, &Command::new(buys)).unwrap();
    let digest = applier.state().totals.digest;
    let changed = applier.apply(4, &Command::new(vec![trade("k", "B", Sell, 1)])).unwrap().changed;
    let stocks = ["A", "B"].map(|stock| applier.state().stocks[&name(stock)]);
    assert_eq!(Vec::from_iter(changed.iter().map(|it| (it.previous_version, it.stock))), [(Some(1), stocks[1])]);
    assert_eq!(applier.state().checksum, StocksChecksum::of(&stocks));
    assert_eq!(applier.changes.stocks, [name("A"), name("B")]);
    assert_eq!(applier.changes.digests, [(DIGEST_EVERY_ORDERS, digest)]);
}

#[test]
fn only_the_last_event_before_time_goes_backwards_gets_a_row() {
    let mut shop = Shop::new();
    let start_ms = shop.now_ms;
    // These are the events 3 to 9.
    for later_ms in [5, 5, 3, 4, 5, 6, 1] {
        shop.now_ms = start_ms + later_ms;
        shop.trade(Buy, 1).unwrap();
    }
    let peak = |later_ms| shop.memory.store.row::<u64>(&rows::numbered(rows::TIME_PEAK, start_ms + later_ms)).unwrap();
    assert_eq!([0, 5, 6].map(peak), [None, Some(4), Some(8)]);
    let rows = shop.memory.store.rows.clone();
    shop.run(trade("k", "A", Buy, 1).into()).unwrap();
    assert_eq!(shop.memory.store.rows, rows);
}

#[test]
fn an_order_moves_units_in_the_direction_of_its_side() {
    let mut shop = Shop::new();
    shop.trade(Buy, 3).unwrap();
    shop.trade(Sell, 2).unwrap();
    shop.basket(&[("A", Sell, 1)], None).unwrap();
    assert_eq!([1, 2, 3].map(|number| Event::Order(shop.order(number)).changes()[0].on_hand), [-3, 2, 1]);
    let position = rows::position(&"ann".parse().unwrap(), &name("A"));
    assert!(!shop.memory.store.rows.contains_key(&position), "an empty position takes no space");
}

#[test]
fn the_row_of_a_hold_has_its_deadline_until_a_sweep_ends_it() {
    let mut shop = Shop::new();
    let [cancelled, extended, expired] = [1; 3].map(|units| shop.hold(units));
    let row = |shop: &Shop, id| shop.memory.store.row::<Hold>(&rows::numbered(rows::HOLD, id)).unwrap();
    let after = |seconds: u64| Some(Timestamp::from_millis(50 * YEAR_MS + seconds * 1_000));
    let deadlines = |shop: &Shop| [cancelled, extended, expired].map(|id| row(shop, id).map(|hold| hold.expires));
    shop.settle(cancelled, BasketAction::Cancel).unwrap();
    shop.now_ms += 5_000;
    shop.settle(extended, BasketAction::Change { lines: None, hold_seconds: Some(60) }).unwrap();
    assert_eq!(shop.read(extended).expires, after(65));
    shop.now_ms += 5_000;
    shop.trade(Buy, 1).unwrap();
    assert_eq!(deadlines(&shop), [None, after(65), after(10)], "a trade does not wait for a sweep");
    shop.apply(Vec::new());
    assert_eq!(deadlines(&shop), [None, after(65), None]);

    // A hold that has ended does not hide an earlier one from the future.
    let last = shop.hold(1);
    shop.settle(last, BasketAction::Cancel).unwrap();
    shop.now_ms -= 70_000;
    shop.hold(1);
    shop.apply(Vec::new());
    assert_eq!(shop.read(extended).state, BasketState::Expired);
}

#[test]
fn a_basket_needs_a_line_count_exactly_while_it_is_larger_than_usual() {
    let mut shop = Shop::new();
    shop.basket(&[("A", Buy, 1); 65], Some(10)).unwrap();
    assert_eq!(shop.apply(vec![request(&shop, 1, CONFIRM, None)]), [Decision::RetryWithLineCount { lines: 65 }]);
    shop.settle(1, cart(64)).unwrap();
    let decisions = shop.apply(vec![request(&shop, 1, BasketAction::Cancel, None)]);
    assert_eq!(decisions[0].outcome(), Some(Outcome::Basket { id: 1 }));
}

#[test]
fn an_entry_from_before_versions_were_required_confirms_a_changed_hold_without_one() {
    for (version, outcome) in [
        (REQUIRES_VERSIONS - 1, Outcome::Basket { id: 1 }),
        (REQUIRES_VERSIONS, Outcome::Rejected(Rejection::BasketChanged)),
    ] {
        let mut shop = Shop::new();
        let id = shop.hold(1);
        shop.settle(id, cart(2)).unwrap();
        shop.memory.state.version = version;
        let confirm = Command { version, ..command(&shop, vec![request(&shop, id, CONFIRM, None)]) };
        assert_eq!(shop.memory.apply(&confirm).unwrap()[0].outcome(), Some(outcome));
    }
}

/// Records the keys of the rows that are read.
struct Watched<'a>(&'a MemoryStore, RefCell<BTreeSet<Vec<u8>>>);

impl Store for Watched<'_> {
    type Error = Corrupt;

    fn outcomes(&self, keys: &[StoredKey]) -> Result<Vec<Option<StoredOutcome>>, Corrupt> {
        self.0.outcomes(keys)
    }

    fn order(&self, number: u64) -> Result<Option<Order>, Corrupt> {
        self.0.order(number)
    }

    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Corrupt> {
        self.1.borrow_mut().insert(key.to_vec());
        self.0.row(key)
    }
}

#[test]
fn a_prefetch_reads_exactly_the_rows_that_its_entry_needs() {
    let mut shop = Shop::new();
    let plenty = Some(QuantityChange::Available(1_000));
    shop.update(Update { quantity: plenty, max_quantity: Some(None), ..Update::default() }).unwrap();
    shop.trade(Buy, 1).unwrap();
    // A sweep ends after the second of these.
    for _ in 0..3 {
        shop.basket(&[("A", Buy, 1); 256], Some(10)).unwrap();
    }
    shop.now_ms += 10_000;
    let give_back = Return { key: shop.key(), number: 1, quantity: None, restock: true, actor: Actor::Token };
    for operation in [
        None,
        Some(request(&shop, 1, CONFIRM, Some(255))),
        Some(request(&shop, 1, CONFIRM, Some(256))),
        Some(Operation::Return(give_back)),
    ] {
        let store = Watched(&shop.memory.store, RefCell::default());
        let entry = command(&shop, Vec::from_iter(operation.clone()));
        match &operation {
            Some(operation) => prefetch::operation(&store, operation).unwrap(),
            None => prefetch::sweep(&store, &prefetch::swept_holds(&shop.memory.state.holds, entry.time)).unwrap(),
        }
        let prefetched = store.1.take();
        Applier::new(&mut shop.memory.state.clone(), &store).apply(99, &entry).unwrap();
        assert_eq!(prefetched, store.1.take(), "{operation:?}");
    }
}
