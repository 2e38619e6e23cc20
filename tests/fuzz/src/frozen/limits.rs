//! Logs that reach both sides of every limit in apply, which random operations seldom do. They are frozen with each
//! release (see `rules.rs`), so a limit cannot move by one without a new cluster version.
//!
//! A new limit needs a function here.

use bazaar_shop::{
    Cents, Command, KeyScope, Listing, ListingChange, Operation, Quantity, Side, Timestamp, Trade,
    apply::memory::MemoryShop,
    limits::{BASKET_LINES_MAX, BASKET_LINES_USUAL, HOLDS_MAX, STOCK_QUANTITY_MAX, STOCKS_MAX},
    operation::{Actor, BasketAction, BasketRequest, Line, NewBasket, QuantityChange, Return, Update},
};

use crate::samples::{key, name};

/// Commands, each with how often it is applied.
type Log = Vec<(Command, usize)>;

/// The private limits of apply and of the state's rows.
const SWEPT_LINES: usize = 512;
const CLOCK_SKEW_MS: u64 = 60_000;
const SHARED_ROW_BYTES: usize = 4_096;

const START_MS: u64 = 1_000_000;
const HOLD_SECONDS: u32 = 60;
const DEADLINE_MS: u64 = START_MS + 1_000 * HOLD_SECONDS as u64;
const CONFIRM: BasketAction = BasketAction::Confirm { version: None };

pub(super) fn logs() -> Vec<Log> {
    [counts(), line_counts(), sweeps(), deadlines(), quantities(), positions(), keys(), shared_rows()].concat()
}

fn around(limit: usize) -> [usize; 3] {
    [limit - 1, limit, limit + 1]
}

fn entry(time_ms: u64, operations: Vec<Operation>) -> (Command, usize) {
    (Command { time: Timestamp::from_millis(time_ms), ..Command::new(operations) }, 1)
}

/// A log with an entry for each operation, after one that lists stock A with this many units.
fn log(units: u64, operations: impl IntoIterator<Item = Operation>) -> Log {
    let list = change("list", ListingChange::list(Cents::new(1).unwrap(), units));
    [list].into_iter().chain(operations).map(|operation| entry(START_MS, vec![operation])).collect()
}

fn change(text: &str, change: ListingChange) -> Operation {
    Listing::new(key(text), name("A"), change).into()
}

fn count(text: &str, on_hand: u64) -> Operation {
    let quantity = Some(QuantityChange::Count { on_hand, since: None });
    change(text, ListingChange::Update(Update { quantity, ..Update::default() }))
}

fn trade(text: &str, side: Side, units: u64) -> Trade {
    Trade::new(key(text), name("A"), side, Quantity::new(units).unwrap())
}

fn lines(count: usize, units: u64) -> Vec<Line> {
    vec![trade("line", Side::Buy, units).line(); count]
}

fn basket(text: &str, count: usize, hold_seconds: Option<u32>) -> NewBasket {
    let lines = lines(count, 1);
    NewBasket { key: key(text), lines, account: None, is_account_implied: false, reference: None, hold_seconds }
}

fn hold(text: &str, count: usize) -> Operation {
    Operation::Basket(basket(text, count, Some(HOLD_SECONDS)))
}

/// A request about the first basket, which says that the basket has `lines`.
fn request(text: &str, action: BasketAction, lines: Option<usize>) -> Operation {
    let lines = lines.map(|lines| lines.try_into().unwrap());
    Operation::OnBasket(BasketRequest { key: key(text), id: 1, action, actor: Actor::Admin, lines })
}

/// The number of stocks, the share of the holds that a first and a second token get, and the number of all holds. Each
/// step ends with a rejection, and the final state shows how many were accepted.
fn counts() -> Vec<Log> {
    let mut stocks = log(1, []);
    stocks[0].1 = STOCKS_MAX + 1;
    let mut holds = log(STOCK_QUANTITY_MAX, []);
    let mut free = HOLDS_MAX;
    for token in [Some("first"), Some("second"), None] {
        let share = if token.is_some() { (7 * free).div_ceil(8) } else { free };
        free -= share;
        let key = key("hold").scoped(token.map(|token| KeyScope::new(token).unwrap()).as_ref());
        let (command, _) = entry(START_MS, vec![Operation::Basket(NewBasket { key, ..basket("hold", 1, Some(1)) })]);
        holds.push((command, share + 1));
    }
    vec![stocks, holds]
}

/// When a basket gets a row for its line count, when a request must declare that, how many rejected lines are kept, and
/// how many lines a change may leave.
fn line_counts() -> Vec<Log> {
    let mut logs = Vec::new();
    let change_to = |lines| BasketAction::Change { lines: Some(lines), hold_seconds: None };
    for count in around(BASKET_LINES_USUAL.into()).into_iter().chain([100]) {
        logs.push(log(999, [Operation::Basket(basket("basket", count, None))]));
        logs.push(log(999, [hold("hold", 1), request("grow", change_to(lines(count, 1)), None)]));
        logs.push(log(999, [hold("hold", 100), request("shrink", change_to(lines(count, 1)), Some(100))]));
        logs.push(log(999, [hold("hold", count), self::count("none", 0), request("confirm", CONFIRM, Some(count))]));
        for declared in [None, Some(1), Some(count - 1), Some(count)] {
            logs.push(log(999, [hold("hold", count), request("confirm", CONFIRM, declared)]));
        }
    }
    // The kept unit has the old price, so the first line becomes two.
    for count in [BASKET_LINES_MAX - 1, BASKET_LINES_MAX] {
        let reprice = change("reprice", ListingChange::Reprice { price: Cents::new(2).unwrap() });
        logs.push(log(9_999, [hold("hold", 1), reprice, request("double", change_to(lines(count, 2)), None)]));
    }
    logs
}

/// Whether a sweep goes on to the second hold.
fn sweeps() -> Vec<Log> {
    let sweep = |count| [log(999, [hold("large", count), hold("small", 1)]), vec![entry(DEADLINE_MS, vec![])]].concat();
    around(SWEPT_LINES).map(sweep).into()
}

/// When a hold expires, at a sweep and at a request, because time has advanced or has gone back.
fn deadlines() -> Vec<Log> {
    let times = [DEADLINE_MS, START_MS - CLOCK_SKEW_MS].into_iter().flat_map(|ms| [ms - 1, ms, ms + 1]);
    let ends = times.flat_map(|ms| [entry(ms, vec![]), entry(ms, vec![request("confirm", CONFIRM, None)])]);
    ends.map(|end| [log(9, [hold("hold", 1)]), vec![end]].concat()).collect()
}

/// Each way in which a stock reaches the largest quantity. Its largest volume is the same number, but would take a
/// million orders.
fn quantities() -> Vec<Log> {
    let mut logs = Vec::new();
    for units in [STOCK_QUANTITY_MAX - 1, STOCK_QUANTITY_MAX, STOCK_QUANTITY_MAX + 1] {
        let back = Return { key: key("back"), number: 1, quantity: None, restock: true, actor: Actor::Admin };
        logs.push(log(units, []));
        logs.push(log(1, [count("count", units)]));
        logs.push(log(units - 2, [trade("sell", Side::Sell, 2).into()]));
        logs.push(log(units - 2, [change("restock", ListingChange::Restock { quantity: 2 })]));
        let refill = change("refill", ListingChange::Restock { quantity: units - 2 });
        logs.push(log(2, [trade("buy", Side::Buy, 2).into(), refill, Operation::Return(back)]));
    }
    logs
}

/// Each way in which a position can limit a trade.
fn positions() -> Vec<Log> {
    let limit = change("limit", ListingChange::Update(Update { max_per_account: Some(Some(2)), ..Update::default() }));
    let of_account = |text, side, units| Trade { account: "a".parse().ok(), ..trade(text, side, units) }.into();
    let cases = [Side::Buy, Side::Sell].into_iter().flat_map(|first| (1..=4).map(move |units| (first, units)));
    let log = |(first, units)| log(99, [limit.clone(), of_account("1", first, 1), of_account("2", Side::Buy, units)]);
    cases.map(log).collect()
}

/// Which keys are the same, where their outcomes are stored, and what a retry may change.
fn keys() -> Vec<Log> {
    let uuid = "019b7a52-c3f0-7abc-8def-0123456789ab";
    let others = [uuid.to_uppercase(), uuid.replace("-7abc", "-4abc"), uuid[..14].into(), uuid[..15].into()];
    let texts = ["k", " k ", "\"k\"", "\"\\\"k\\\"\"", "\"k", "\"\"", "K", uuid].into_iter();
    let trades = texts.chain(others.iter().map(String::as_str)).map(|text| trade(text, Side::Buy, 1).into());
    let legacy = |text| Trade { legacy_side: Some("BUY".into()), ..trade(text, Side::Buy, 1) }.into();
    let implied =
        |account: &str| Trade { account: account.parse().ok(), is_account_implied: true, ..trade("i", Side::Buy, 1) };
    vec![log(99, trades.chain([legacy("k"), legacy("l"), implied("a").into(), implied("b").into()]))]
}

/// Sixteen orders of one entry that just fit into one row, or do not.
fn shared_rows() -> Vec<Log> {
    let with_key_bytes = |total: usize| {
        let keys = (0..16).map(|number| format!("{number:0>width$}", width = (total + number) / 16));
        let group = entry(START_MS, keys.map(|text| trade(&text, Side::Buy, 1).into()).collect());
        [log(99, []), vec![group]].concat()
    };
    let bytes = |log: &Log| {
        let mut shop = MemoryShop::default();
        log.iter().for_each(|(command, _)| drop(shop.apply(command).unwrap()));
        shop.store.orders.iter().map(|order| order.record.len()).sum::<usize>()
    };
    let logs =
        Vec::from_iter((3_500..4_080).map(with_key_bytes).filter(|log| around(SHARED_ROW_BYTES).contains(&bytes(log))));
    assert_eq!(logs.len(), 3, "the orders have another size now");
    logs
}
