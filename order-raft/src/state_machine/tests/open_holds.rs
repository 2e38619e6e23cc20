//! Changes of open holds, their lists, and their expiry.

use bazaar_protocol::query::RejectedLinesOf;
use bazaar_shop::{
    basket::RejectedLines,
    filter::OpenHolds,
    operation::{Actor, BasketAction, BasketRequest, Line, QuantityChange, Update},
};

use super::{shop::Shop, *};

/// Units of A.
fn line(quantity: u64) -> Line {
    trade("k", "A", Side::Buy, quantity).line()
}

fn change_lines(shop: &Shop, id: u64, lines: &[Line]) -> Result<Outcome, Rejection> {
    shop.settle(id, BasketAction::Change { lines: Some(lines.to_vec()), hold_seconds: None })
}

fn quantities_and_prices(shop: &Shop, id: u64) -> Vec<(u64, u64)> {
    shop.read(id).lines.iter().map(|line| (line.quantity.get(), line.price.get())).collect()
}

fn reprice(shop: &Shop, cents: u64) {
    shop.change(ListingChange::Reprice { price: Cents::new(cents).unwrap() }).unwrap();
}

#[test]
fn a_changed_hold_keeps_its_earliest_units_at_their_price() {
    let shop = Shop::new();
    let id = shop.hold(3);
    change_lines(&shop, id, &[line(5)]).unwrap();
    assert_eq!(quantities_and_prices(&shop, id), [(5, 1_599)]);
    reprice(&shop, 9);
    change_lines(&shop, id, &[line(8)]).unwrap();
    assert_eq!((quantities_and_prices(&shop, id), shop.units()), (vec![(5, 1_599), (3, 9)], (92, 8, 0)));
    change_lines(&shop, id, &[line(2), line(4)]).unwrap();
    assert_eq!((quantities_and_prices(&shop, id), shop.units()), (vec![(2, 1_599), (3, 1_599), (1, 9)], (94, 6, 0)));
}

#[test]
fn a_free_line_does_not_take_the_paid_units_that_another_line_keeps() {
    let shop = Shop::new();
    let id = shop.hold(3);
    reprice(&shop, 9);
    let free = Line { price: Cents::new(0).ok(), ..line(1) };
    // The first change adds the free unit, and the second one keeps it.
    for _ in 0..2 {
        change_lines(&shop, id, &[free, line(3)]).unwrap();
        assert_eq!(quantities_and_prices(&shop, id), [(1, 0), (3, 1_599)]);
    }
}

#[test]
fn a_rejected_change_counts_the_kept_units_as_available() {
    let shop = Shop::new();
    let id = shop.hold(3);
    for (max_per_account, rejection) in [
        (None, Rejection::InsufficientQuantity { available: 100 }),
        (Some(5), Rejection::AccountLimit { available: 5 }),
    ] {
        shop.update(Update { max_per_account: Some(max_per_account), ..Update::default() }).unwrap();
        let key = shop.key();
        assert_eq!(change_lines(&shop, id, &[line(101)]), Ok(Outcome::BasketRejected));
        assert_eq!(query(&shop.state, RejectedLinesOf(key)).0, Some(RejectedLines(vec![(0, rejection)])));
    }
}

#[test]
fn a_change_cannot_split_a_hold_into_too_many_lines() {
    let shop = Shop::new();
    let id = shop.hold(1);
    let plenty = Some(QuantityChange::Available(10_000));
    shop.update(Update { quantity: plenty, max_quantity: Some(None), ..Update::default() }).unwrap();
    reprice(&shop, 9);
    // The first line becomes two, because its kept unit and its added unit have different prices.
    let lines = vec![line(2); BASKET_LINES_MAX];
    assert_eq!(change_lines(&shop, id, &lines), Err(Rejection::TooManyLines));
    assert_eq!(change_lines(&shop, id, &lines[1..]), Ok(Outcome::Basket { id }));
}

#[test]
fn a_request_must_make_room_for_a_basket_that_is_larger_than_usual() {
    let shop = Shop::new();
    let id = shop.hold(1);
    change_lines(&shop, id, &[line(1); 65]).unwrap();
    let confirm = |lines| {
        let request = BasketRequest { key: key("pay"), id, action: CONFIRM, actor: Actor::Admin, lines };
        shop.apply(vec![Operation::OnBasket(request)]).remove(0)
    };
    assert_eq!(confirm(None), Decision::RetryWithLineCount { lines: 65 });
    assert_eq!(confirm(Some(65)).outcome(), Some(Outcome::Basket { id }));
}

#[test]
fn a_line_without_a_price_never_inherits_that_of_a_gift() {
    let shop = Shop::new();
    let id = shop.hold(1);
    change_lines(&shop, id, &[Line { price: Cents::new(0).ok(), ..line(1) }, line(1)]).unwrap();
    reprice(&shop, 9);
    change_lines(&shop, id, &[line(2)]).unwrap();
    assert_eq!(quantities_and_prices(&shop, id), [(1, 1_599), (1, 9)]);
}

#[test]
fn a_confirmation_with_a_total_succeeds_only_for_that_total() {
    let shop = Shop::new();
    let id = shop.hold(1);
    let confirm = |cents| shop.settle(id, BasketAction::Confirm { total: Some(bazaar_shop::values::Total(cents)) });
    change_lines(&shop, id, &[line(5)]).unwrap();
    assert_eq!((confirm(1_599), shop.units()), (Err(Rejection::BasketChanged), (95, 5, 0)));
    assert_eq!([confirm(7_995), confirm(7_995)], [Ok(Outcome::Basket { id }); 2]);
    assert_eq!(confirm(1_599), Err(Rejection::BasketChanged));
}

#[test]
fn a_deadline_that_was_set_by_a_wrong_clock_does_not_outlast_that_clock() {
    let mut shop = Shop::new();
    let Ok(Outcome::Basket { id }) = shop.basket(&[("A", Side::Buy, 1)], Some(7_200)) else { panic!("no hold") };
    shop.now_ms += 3_600_000;
    shop.settle(id, BasketAction::Change { lines: None, hold_seconds: Some(10) }).unwrap();
    shop.now_ms -= 3_500_000;
    assert_eq!(shop.settle(id, CONFIRM), Err(Rejection::HoldExpired));
}

#[test]
fn a_hold_survives_if_the_clock_steps_back_by_at_most_a_minute() {
    let mut shop = Shop::new();
    shop.hold(1);
    for (step_ms, open_holds) in [(60_000, 1), (1, 0)] {
        shop.now_ms -= step_ms;
        shop.apply(Vec::new());
        assert_eq!(shop.state.open_holds(), open_holds);
    }
}

#[test]
fn open_holds_are_listed_by_token_or_by_account() {
    let mut shop = Shop::new();
    let [first, cancelled, third] = [1, 1, 1].map(|units| shop.hold(units));
    shop.settle(cancelled, BasketAction::Cancel).unwrap();
    shop.token = "other";
    let other = shop.hold(1);
    let all = || OpenHolds { token: None, account: None.into(), after: 0, limit: 9 };
    let ids = |holds: OpenHolds| query(&shop.state, holds).0.items.iter().map(|hold| hold.id).collect::<Vec<_>>();
    assert_eq!(ids(all()), [first, third, other]);
    assert_eq!(ids(OpenHolds { token: Some("till".into()), ..all() }), [first, third]);
    assert_eq!(ids(OpenHolds { account: "ann".parse().ok().into(), after: first, ..all() }), [third, other]);
    assert!(ids(OpenHolds { account: "bob".parse().ok().into(), ..all() }).is_empty());
}
