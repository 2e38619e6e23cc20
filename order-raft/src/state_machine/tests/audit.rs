//! The audit detects each kind of inconsistent row.

use bazaar_protocol::api::admin::Finding;
use bazaar_shop::{
    AccountId, Operation,
    apply::{
        Store,
        holds::Hold,
        rows::{self, BASKET, HOLD, RETURNED, numbered},
    },
    basket::{Basket, BasketState},
    codec,
    inventory::AccountPosition,
    operation::{Actor, NewBasket, Return},
};
use serde::de::DeserializeOwned;

use super::*;
use crate::state_machine::{
    families::{ORDERS, ROWS},
    invariants::{SEARCHED_BUCKETS_MAX, verify},
};

fn ann() -> AccountId {
    "ann".parse().unwrap()
}

/// Basket 1 bought 3 A and 2 B as orders 1 and 2, basket 2 holds the same, and order 3 returned 1 A. Returns the
/// findings after `spoil`.
fn findings(spoil: impl FnOnce(&StateDb)) -> Vec<Finding> {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let basket = |text, hold_seconds| {
        let lines = vec![trade("k", "A", Side::Buy, 3).line(), trade("k", "B", Side::Buy, 2).line()];
        Operation::Basket(NewBasket {
            key: key(text),
            lines,
            account: Some(ann()),
            is_account_implied: false,
            reference: None,
            hold_seconds,
        })
    };
    let back =
        Return { key: key("back"), number: 1, quantity: Quantity::new(1).ok(), restock: true, actor: Actor::Admin };
    apply(&state, 2, &Command::new(vec![basket("bought", None), basket("held", Some(60)), Operation::Return(back)]));
    let db = state.flush_db().unwrap();
    let intact = [
        ("baskets are complete and consecutive", 2),
        ("held = sum of the open holds", 1),
        ("returns are within their order, at its price", 1),
        ("positions match orders and holds", 2),
    ];
    let finding =
        |(invariant, checked): (&str, u64)| Finding { invariant: invariant.into(), checked, problems: Vec::new() };
    assert_eq!(verify(&db).unwrap(), intact.map(finding));
    spoil(&db);
    verify(&db).unwrap()
}

fn problems(spoil: impl FnOnce(&StateDb)) -> Vec<String> {
    findings(spoil).into_iter().flat_map(|finding| finding.problems).collect()
}

fn change<T: Serialize + DeserializeOwned>(db: &StateDb, key: &[u8], edit: impl FnOnce(&mut T)) {
    let mut value = db.row(key).unwrap().unwrap();
    edit(&mut value);
    db.db().put_cf(db.family(ROWS), key, codec::encode(&value)).unwrap();
}

fn change_order(db: &StateDb, number: u64, edit: impl FnOnce(&mut Order)) {
    let mut order = db.order(number).unwrap().unwrap();
    edit(&mut order);
    db.db().put_cf(db.family(ORDERS), number.to_be_bytes(), codec::encode(&vec![codec::encode(&order)])).unwrap();
}

fn without(key: &[u8]) -> Vec<String> {
    problems(|db| db.db().delete_cf(db.family(ROWS), key).unwrap())
}

#[test]
fn the_audit_finds_a_wrong_or_missing_position() {
    let key = rows::position(&ann(), &name("A"));
    let wrong = problems(|db| change(db, &key, |position: &mut AccountPosition| position.quantity = -2));
    assert_eq!(wrong, ["account ann, stock A: quantity is -2, expected 2"]);
    let missing = ["account ann, stock A: held is 0, expected 3", "account ann, stock A: quantity is 0, expected 2"];
    assert_eq!(without(&key), missing);
}

#[test]
fn the_audit_finds_a_hold_that_is_lost_extended_or_not_released() {
    let unmatched = ["basket 2 does not match the list of open holds"];
    assert_eq!(without(&numbered(HOLD, 2)), unmatched);
    let extend = |hold: &mut Hold| hold.expires = hold.expires.plus(Duration::from_secs(1));
    assert_eq!(problems(|db| change(db, &numbered(HOLD, 2), extend)), unmatched);
    let ended = problems(|db| change(db, &numbered(BASKET, 2), |held: &mut Basket| held.state = BasketState::Expired));
    assert!(ended.contains(&"B: 2 are held, but its open holds add up to 0".into()), "{ended:?}");
}

#[test]
fn the_audit_finds_half_a_basket() {
    let second = ["order 2 does not match basket 1"];
    assert_eq!(problems(|db| change_order(db, 2, |order| order.basket = None)), second);
    assert_eq!(problems(|db| change_order(db, 2, |order| order.price = Cents::new(1).unwrap())), second);
    assert_eq!(problems(|db| change(db, &numbered(BASKET, 1), |basket: &mut Basket| basket.lines.truncate(1))), second);
    assert_eq!(without(&numbered(BASKET, 1)).len(), 2);
}

#[test]
fn the_audit_finds_a_return_that_is_repriced_uncounted_or_too_large() {
    let repriced = problems(|db| change_order(db, 3, |order| order.price = Cents::new(1).unwrap()));
    assert_eq!(repriced, ["order 3 does not match the buy that it returns"]);
    assert_eq!(without(&numbered(RETURNED, 1)), ["order 1: 0 count as returned, expected 1"]);
    let too_large = problems(|db| {
        change_order(db, 3, |order| order.quantity = Quantity::new(4).unwrap());
        change(db, &numbered(RETURNED, 1), |returned: &mut u64| *returned = 4);
    });
    assert_eq!(too_large[0], "order 1: 4 of 3 units were returned");
}

/// Gives `ann` a unit of each of these stocks, without an order.
fn invent_positions(db: &StateDb, stocks: impl Iterator<Item = usize>) {
    for stock in stocks {
        let key = rows::position(&ann(), &name(&format!("S{stock}")));
        db.db().put_cf(db.family(ROWS), key, codec::encode(&AccountPosition { quantity: 1, held: 0 })).unwrap();
    }
}

#[test]
fn many_problems_of_one_invariant_do_not_hide_that_of_another() {
    let found = findings(|db| {
        invent_positions(db, 1..=50 * SEARCHED_BUCKETS_MAX);
        db.db().delete_cf(db.family(ROWS), numbered(HOLD, 2)).unwrap();
    });
    assert_eq!(found[1].problems, ["basket 2 does not match the list of open holds"]);
}

#[test]
fn the_audit_names_some_of_many_wrong_rows_and_no_others() {
    let wrong = 1..=5 * SEARCHED_BUCKETS_MAX;
    let found = problems(|db| invent_positions(db, wrong.clone()));
    let all: Vec<_> = wrong.map(|stock| format!("account ann, stock S{stock}: quantity is 1, expected 0")).collect();
    assert!((SEARCHED_BUCKETS_MAX..all.len()).contains(&found.len()), "{found:?}");
    assert!(found.iter().all(|problem| all.contains(problem)), "{found:?}");
}

#[test]
fn the_audit_lists_each_problem_under_the_invariant_that_it_violates() {
    let found = findings(|db| {
        change_order(db, 2, |order| order.basket = None);
        change(db, &numbered(BASKET, 2), |held: &mut Basket| held.state = BasketState::Expired);
        change_order(db, 3, |order| order.price = Cents::new(1).unwrap());
        change(db, &numbered(RETURNED, 1), |returned: &mut u64| *returned = 5);
    });
    let expected = [
        vec!["order 2 does not match basket 1"],
        vec![
            "basket 2 does not match the list of open holds",
            "A: 3 are held, but its open holds add up to 0",
            "B: 2 are held, but its open holds add up to 0",
        ],
        vec![
            "order 3 does not match the buy that it returns",
            "order 1: 5 count as returned, expected 1",
            "order 1: 5 of 3 units were returned",
        ],
        vec!["account ann, stock A: held is 3, expected 0", "account ann, stock B: held is 2, expected 0"],
    ];
    assert_eq!(Vec::from_iter(found.into_iter().map(|finding| finding.problems)), expected);
}
