//! A request costs no more than it is charged: every operation and query, against the largest records that a client can
//! create. Costs are in bytes, as counted by RocksDB. The test prints them as a table.

use std::{
    collections::{BTreeSet, HashSet},
    fmt,
    mem::discriminant,
};

use bazaar_protocol::{limits::PAGE_ORDERS_MAX, query::*};
use bazaar_shop::{
    AccountId, codec,
    filter::OpenHolds,
    limits::BASKET_LINES_MAX,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, QuantityChange, Return, Update},
};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::*;

/// Per unit of operation weight. An order with maximum-length strings takes about 500 bytes.
const OPERATION_BYTES_MAX: usize = 2_048;
/// Per query item. One call has at most 1,024 items.
const QUERY_BYTES_MAX: usize = 12_288;

fn stock(number: usize) -> String {
    format!("{number:0>64}")
}

fn long_key(text: &str) -> IdempotencyKey {
    key(&format!("{text:->255}"))
}

fn account() -> AccountId {
    "a".repeat(64).parse().unwrap()
}

pub(super) fn buy(text: &str) -> Trade {
    let reference = Reference::new(&"x".repeat(64)).ok();
    Trade { key: long_key(text), account: Some(account()), reference, ..trade("k", &stock(0), Side::Buy, 1) }
}

fn basket(text: &str, quantity: u64, hold_seconds: Option<u32>) -> Operation {
    let lines = (0..BASKET_LINES_MAX).map(|line| trade("k", &stock(line), Side::Buy, quantity).line()).collect();
    let Trade { key, account, reference, .. } = buy(text);
    Operation::Basket(NewBasket { key, lines, account, is_account_implied: false, reference, hold_seconds })
}

fn settle(text: &str, id: u64, action: BasketAction, lines: usize) -> Operation {
    Operation::OnBasket(BasketRequest {
        key: long_key(text),
        id,
        action,
        actor: Actor::Token,
        lines: Some(lines as u16),
    })
}

/// Basket 1 is confirmed, and baskets 2 to 4 are held.
pub(super) fn prepared() -> (tempfile::TempDir, Arc<ReplicatedState>) {
    let (directory, state) = open();
    apply(&state, 1, &Command::new((0..BASKET_LINES_MAX).map(|line| listing(&stock(line), 100)).collect()));
    let holds = ["a", "b", "c"].map(|text| basket(text, 1, Some(60)));
    let baskets = [basket("bought", 1, None), basket("rejected", 1_000, None)].into_iter().chain(holds);
    apply(&state, 2, &Command::new(baskets.collect()));
    while state.flush_db().and_then(|_| state.extend_index()).unwrap() {}
    (directory, state)
}

pub(super) fn operations() -> Vec<(&'static str, Operation)> {
    let back = Return { key: long_key("back"), number: 1, quantity: None, restock: true, actor: Actor::Token };
    let change = |lines| BasketAction::Change { lines, hold_seconds: Some(60) };
    let other_lines = (0..BASKET_LINES_MAX).map(|line| trade("k", &stock(line), Side::Buy, 2).line()).collect();
    vec![
        ("trade", buy("new").into()),
        ("trade, repeated", buy("new").into()),
        ("trade with the key of a rejected basket", buy("rejected").into()),
        ("trade with the key of a basket", buy("bought").into()),
        ("listing", listing("new", 1).into()),
        ("basket", basket("basket", 1, None)),
        ("basket, rejected", basket("again", 1_000, None)),
        ("basket, rejected and repeated", basket("rejected", 1_000, None)),
        ("hold", basket("hold", 1, Some(60))),
        ("confirm", settle("confirm", 2, CONFIRM, BASKET_LINES_MAX)),
        ("confirm again", settle("twice", 2, CONFIRM, BASKET_LINES_MAX)),
        ("cancel", settle("cancel", 3, BasketAction::Cancel, BASKET_LINES_MAX)),
        ("change of the deadline", settle("later", 4, change(None), BASKET_LINES_MAX)),
        ("change to other lines", settle("other", 4, change(Some(other_lines)), BASKET_LINES_MAX)),
        ("confirm, weighed before a change", settle("light", 4, CONFIRM, 1)),
        ("confirm with a guessed id", settle("guess", 4, CONFIRM, 0)),
        ("return of a basket's line", Operation::Return(back)),
        ("return of a basket", settle("all", 1, BasketAction::Return { lines: None, restock: true }, BASKET_LINES_MAX)),
    ]
}

pub(super) fn queries() -> Vec<(&'static str, Query)> {
    let limit = PAGE_ORDERS_MAX;
    let account = account();
    let find = |name, account: Option<_>| FindOrders {
        name,
        account: account.into(),
        after: 0,
        before: u64::MAX,
        newest_first: true,
        limit: 1,
    };
    vec![
        ("order", OrderByNumber(1).into()),
        ("newest order", NewestOrder.into()),
        ("outcome of a rejected basket", OutcomeByKey(long_key("rejected")).into()),
        ("lines of a rejected basket", RejectedLinesOf(long_key("rejected")).into()),
        ("orders", OrdersAfter { after: 0, limit }.into()),
        ("orders of an account", find(None, Some(account.clone())).into()),
        ("orders of an account, none with that stock", find(Some(name("none")), Some(account.clone())).into()),
        ("events", FindEvents { after: 0, limit, ..FindEvents::default() }.into()),
        ("events of holds", FindEvents { after: 2 * BASKET_LINES_MAX as u64, limit, ..FindEvents::default() }.into()),
        ("events of a stock", FindEvents { name: Some(name(&stock(0))), limit, ..FindEvents::default() }.into()),
        ("stocks", StocksFrom { from: Bound::Unbounded, limit }.into()),
        ("changed stocks", StocksChangedAfter(0).into()),
        ("basket", BasketById(1).into()),
        ("holds", OpenHolds { token: None, account: None.into(), after: 0, limit: 1 }.into()),
        ("positions", PositionsOf { account, after: None, limit }.into()),
    ]
}

/// The bytes that `work` reads from and writes to RocksDB, and its response size.
fn cost(state: &ReplicatedState, work: impl FnOnce() -> usize) -> [usize; 3] {
    let stored = || state.flush_db().unwrap().dump().unwrap().into_iter().collect::<BTreeSet<_>>();
    let before = stored();
    // RocksDB counts for each thread, and nothing here is on disk.
    readers::never_run_out_of_time();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    let response = work();
    let read = [PerfMetric::GetReadBytes, PerfMetric::MultigetReadBytes, PerfMetric::IterReadBytes];
    let read = read.into_iter().map(|metric| counts.metric(metric) as usize).sum();
    [read, stored().difference(&before).map(|(key, record)| key.len() + record.len()).sum(), response]
}

/// The number of variants of `T`: the first tag that fails to decode, whatever follows it.
pub(super) fn variants<T: serde::de::DeserializeOwned + fmt::Debug>() -> usize {
    let start = codec::encode(&());
    let is_unknown = |code: &u8| {
        let error = |rest: &[u8]| format!("{:?}", codec::decode::<T>(&[&start[..], rest].concat()));
        error(&[*code]) == error(&[127])
    };
    (0..127).find(is_unknown).unwrap().into()
}

#[test]
fn no_request_costs_more_than_its_weight() {
    let (_directory, state) = prepared();
    let [read, ..] = cost(&state, || state.inventory().unwrap().stocks.len());
    assert!(read > 0, "this build of RocksDB does not count what it reads");
    let mut table =
        String::from("| request | weight | bytes read | written | in the response |\n|---|---|---|---|---|\n");
    let mut too_dear = Vec::new();
    let mut add = |what: &str, weight: usize, bytes: [usize; 3], each_max: usize| {
        table += &format!("| {what} | {weight} | {} | {} | {} |\n", bytes[0], bytes[1], bytes[2]);
        if bytes.iter().any(|bytes| *bytes > weight * each_max) {
            too_dear.push(what.to_owned());
        }
    };
    for (what, query) in queries() {
        let bytes = cost(&state, || codec::encode(&state.read(&query).unwrap().0).len());
        add(what, query.items_max(), bytes, QUERY_BYTES_MAX);
    }
    let run =
        |command: Command| cost(&state, || codec::encode(&apply(&state, state.applied_index() + 1, &command)).len());
    for (what, operation) in operations() {
        add(what, operation.weight(), run(Command::new(vec![operation])), OPERATION_BYTES_MAX);
    }
    // A sweep ends only one of the two expired holds, which exhausts its line budget.
    let sweep = Command { time: Timestamp::from_millis(60_000), ..Command::new(Vec::<Operation>::new()) };
    add("sweep", BASKET_LINES_MAX, run(sweep), OPERATION_BYTES_MAX);
    assert_eq!(state.open_holds(), 1);
    println!("{table}");
    assert_eq!(too_dear, [""; 0]);
}

/// These requests have almost no body, and each new key makes them count again.
#[test]
fn a_short_request_that_can_be_repeated_adds_little_to_the_disk() {
    let (_directory, state) = prepared();
    let run = |operations| apply(&state, state.applied_index() + 1, &Command::new(operations));
    let stored =
        || state.flush_db().unwrap().dump().unwrap().iter().map(|row| row.0.len() + row.1.len()).sum::<usize>();
    let check = |what, action, outcome| {
        let before = stored();
        assert_eq!(run(vec![settle(what, 2, action, BASKET_LINES_MAX)])[0].outcome(), Some(outcome));
        let added = stored() - before;
        println!("{what}: {added} bytes");
        assert!(added <= OPERATION_BYTES_MAX, "{what}: {added} bytes");
    };
    let later = || BasketAction::Change { lines: None, hold_seconds: Some(60) };
    check("later", later(), Outcome::Basket { id: 2 });
    // After these counts, every line of a confirmation or a renewal fails.
    let none_left = Update { quantity: Some(QuantityChange::Count { on_hand: 0, since: None }), ..Update::default() };
    let count = |line| Listing {
        key: key(&format!("count {line}")),
        change: ListingChange::Update(none_left),
        ..listing(&stock(line), 0)
    };
    run((0..BASKET_LINES_MAX).map(|line| count(line).into()).collect());
    check("later again", later(), Outcome::BasketRejected);
    check("confirm", CONFIRM, Outcome::BasketRejected);
}

#[test]
fn the_table_has_every_operation_and_query() {
    let kinds: HashSet<_> = operations().iter().map(|(_, operation)| discriminant(operation)).collect();
    assert_eq!(kinds.len(), variants::<Operation>());
    let kinds: HashSet<_> = queries().iter().map(|(_, query)| discriminant(query)).collect();
    assert_eq!(kinds.len(), variants::<Query>());
}
