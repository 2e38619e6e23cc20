//! Hand-written histories. The log lists 10 of A and of B at index 1, and the key `k` buys 3 of A at index 2.

use bazaar_shop::{
    Listing, ListingChange, Quantity, Side, Trade,
    operation::{Actor, BasketAction, BasketRequest, NewBasket},
};

use super::*;

fn log() -> Vec<(u64, Command)> {
    let change = ListingChange::list("2.50".parse().unwrap(), 10);
    let list = |name: &str| Listing {
        key: name.parse().unwrap(),
        name: name.parse().unwrap(),
        change: change.clone(),
        reference: None,
    };
    let buy = Trade::new("k".parse().unwrap(), "A".parse().unwrap(), Side::Buy, Quantity::new(3).unwrap());
    vec![(1, Command::new(vec![list("A"), list("B")])), (2, Command::new(vec![buy]))]
}

fn read(seconds: [u64; 2], path: &str, body: &Value) -> Exchange {
    let [began, ended] = seconds.map(Duration::from_secs);
    let status = body["error"]["code"].as_u64().unwrap_or(200) as u16;
    let url = format!("http://frontend{path}").parse().unwrap();
    Exchange {
        began,
        ended,
        url,
        writes: Vec::new(),
        response: Some((status, body.to_string().into())),
        log_index: None,
    }
}

fn buy(seconds: [u64; 2], key: &str, body: &Value) -> Exchange {
    let request = json!({ "name": "A", "type": "buy", "quantity": 3 });
    Exchange { writes: vec![(key.into(), request)], ..read(seconds, "/orders", body) }
}

fn order(number: u64) -> Value {
    json!({ "data": {
        "number": number, "name": "A", "type": "buy", "quantity": 3, "price": 2.5, "stock_version": 2, "key": "k",
        "time": "1970-01-01T00:00:00.000Z",
    }})
}

fn lookup(seconds: [u64; 2], quantity: u64, version: u64) -> Exchange {
    let stock = json!({
        "name": "A", "price": 2.5, "quantity": quantity, "trade_volume": 10 - quantity, "version": version, "held": 0,
        "sellers": "anyone", "on_hand": quantity, "open": true,
    });
    read(seconds, "/stocks/A", &json!({ "data": stock }))
}

fn failure(code: u16, outcome: &str) -> Value {
    json!({ "error": { "code": code, "outcome": outcome } })
}

#[track_caller]
fn assert_violation(exchanges: &[Exchange], part: &str) {
    let error = format!("{:#}", check(&log(), exchanges).expect_err("a violation"));
    assert!(error.contains(part), "{error}");
}

#[test]
fn a_read_that_overlaps_a_write_may_show_either_state() {
    let history = [buy([1, 9], "k", &order(1)), lookup([2, 3], 10, 1), lookup([4, 7], 7, 2), lookup([5, 8], 10, 1)];
    assert_eq!(check(&log(), &history).unwrap().orders.len(), 1);
}

#[test]
fn nothing_is_older_than_an_acknowledged_write() {
    let missing = failure(404, "");
    let empty_page = json!({ "data": [], "next_after": null });
    let reads = [("/orders/1", &missing), ("/orders/by-key/k", &missing), ("/orders?after=0", &empty_page)];
    for stale in reads.map(|(path, body)| read([3, 4], path, body)).into_iter().chain([lookup([3, 4], 10, 1)]) {
        check(&log(), &[buy([1, 5], "k", &order(1)), stale.clone()]).unwrap();
        assert_violation(&[buy([1, 2], "k", &order(1)), stale], "stale");
    }
}

#[test]
fn nothing_is_older_than_an_earlier_read() {
    assert_violation(&[buy([1, 9], "k", &order(1)), lookup([2, 3], 7, 2), lookup([4, 5], 10, 1)], "stale");
}

#[test]
fn a_read_cannot_show_a_write_that_is_sent_later() {
    assert_violation(&[lookup([1, 2], 7, 2), buy([3, 4], "k", &order(1))], "entry 2 is from");
}

#[test]
fn responses_must_match_the_model() {
    assert_violation(&[buy([1, 2], "k", &order(2))], "entry 2 gives");
    assert_violation(&[buy([1, 2], "k", &order(1)), lookup([3, 4], 6, 2)], "stale or wrong");
}

#[test]
fn the_log_has_what_was_acknowledged_and_nothing_that_was_not_sent() {
    assert_violation(&[buy([1, 2], "lost", &order(1))], "does not have the key lost");
    assert_violation(&[], "no client sent the key k");
}

#[test]
fn a_failed_write_may_take_effect_only_if_its_outcome_was_unknown() {
    check(&log(), &[buy([1, 2], "k", &failure(504, "unknown")), lookup([3, 4], 10, 1), lookup([5, 6], 7, 2)]).unwrap();
    assert_violation(&[buy([1, 2], "k", &failure(503, "not_applied"))], "was applied");
}

#[test]
fn a_write_without_a_key_is_found_by_its_reference_and_happens_once() {
    let reference = format!("{KEYLESS}1");
    let entry = |index: u64| {
        let key = format!("generated-{index}").parse().unwrap();
        let trade = Trade::new(key, "A".parse().unwrap(), Side::Buy, Quantity::new(3).unwrap());
        (index, Command::new(vec![Trade { reference: Some(reference.parse().unwrap()), ..trade }]))
    };
    let log = [log().remove(0), entry(2), entry(3)];
    let verdict = |log, outcome| {
        check(log, &[buy([1, 2], &reference, &failure(503, outcome))]).map(drop).map_err(|error| format!("{error:#}"))
    };
    verdict(&log[..1], "not_applied").unwrap();
    verdict(&log[..2], "unknown").unwrap();
    assert!(verdict(&log[..2], "not_applied").unwrap_err().contains("was applied"));
    assert!(verdict(&log[..3], "unknown").unwrap_err().contains("entries 2 and 3 execute it"));
}

#[test]
fn the_log_index_of_a_list_never_goes_back() {
    let list = |seconds, index| Exchange { log_index: Some(index), ..read(seconds, "/stocks", &json!({ "data": [] })) };
    check(&[], &[list([1, 4], 2), list([3, 5], 1)]).unwrap();
    assert_violation(&[list([1, 2], 2), list([3, 5], 1)], "stale X-Log-Index");
}

#[test]
fn a_batch_is_one_entry() {
    let writes = vec![("other".into(), json!({})), ("k".into(), json!({}))];
    let batch = Exchange { writes, ..read([1, 2], "/orders/batch", &failure(504, "unknown")) };
    assert_violation(&[batch], "only a part of the batch");
}

/// A log in which the key `k` buys a basket for 7.50 at index 2, and the key `pay` confirms it again at index 4.
fn log_with_confirmation(version: Option<u64>) -> Vec<(u64, Command)> {
    let line = Trade::new("k".parse().unwrap(), "A".parse().unwrap(), Side::Buy, Quantity::new(3).unwrap()).line();
    let basket = NewBasket {
        key: "k".parse().unwrap(),
        lines: vec![line],
        account: None,
        is_account_implied: false,
        reference: None,
        hold_seconds: None,
    };
    let action = BasketAction::Confirm { version };
    let confirm = BasketRequest { key: "pay".parse().unwrap(), id: 1, action, actor: Actor::Admin, lines: None };
    vec![
        log().remove(0),
        (2, Command::new(vec![Operation::Basket(basket)])),
        (4, Command::new(vec![Operation::OnBasket(confirm)])),
    ]
}

fn post(seconds: [u64; 2], path: &str, (key, request): (&str, Value), body: &Value) -> Exchange {
    Exchange { writes: vec![(key.into(), request)], ..read(seconds, path, body) }
}

#[test]
fn a_repeated_confirmation_does_not_show_the_entry_of_its_later_retry() {
    let mut log = log_with_confirmation(None);
    let trade = Trade::new("next".parse().unwrap(), "A".parse().unwrap(), Side::Buy, Quantity::new(3).unwrap());
    log.insert(2, (3, Command::new(vec![trade])));
    let confirmed = json!({ "data": Replay::of(&log).unwrap().outcome("k").unwrap().result });
    let confirm = |seconds| post(seconds, "/baskets/1/confirm", ("pay", json!({})), &confirmed);
    let history = [
        post([1, 2], "/baskets", ("k", json!({})), &confirmed),
        confirm([3, 4]),
        buy([5, 6], "next", &failure(504, "unknown")),
        confirm([7, 8]),
    ];
    check(&log, &history).unwrap();
    // Without the retry, the entry can only come from the first request, and so cannot follow a later trade.
    assert!(format!("{:#}", check(&log, &history[..3]).unwrap_err()).contains("log index 4 was seen"));
}

#[test]
fn a_second_confirmation_with_a_version_never_succeeds() {
    let log = log_with_confirmation(Some(1));
    let confirmed = json!({ "data": Replay::of(&log).unwrap().outcome("k").unwrap().result });
    let verdict = |log, request: Value| {
        let history = [
            post([1, 2], "/baskets", ("k", json!({})), &confirmed),
            post([3, 4], "/baskets/1/confirm", ("pay", request), &confirmed),
        ];
        check(log, &history).map(drop).map_err(|error| format!("{error:#}"))
    };
    assert!(verdict(&log[..], json!({ "version": 1 })).unwrap_err().contains("entry 4 gives"));
    // While disks are full, only a confirmation without a version is served without an entry.
    verdict(&log[..2], json!({})).unwrap();
    verdict(&log[..2], json!({ "version": 1 })).unwrap_err();
}
