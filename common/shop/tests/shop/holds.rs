//! Holds: how they are changed, confirmed and ended.

use bazaar_shop::{
    Cents, KeyScope, ListingChange, Operation, Outcome, Rejection,
    Side::{self, Buy, Sell},
    Timestamp,
    apply::{Store, decide_without_log, holds::Hold, rows},
    basket::BasketState,
    filter::OpenHolds,
    limits::{BASKET_LINES_MAX, BASKET_LINES_USUAL, HOLDS_MAX},
    operation::{Actor, BasketAction, BasketRequest, Line, QuantityChange, Update},
    order::Decision,
};

use crate::shop::{CONFIRM, Shop, YEAR_MS, key, trade};

/// Units of A.
fn line(quantity: u64) -> Line {
    trade("k", "A", Side::Buy, quantity).line()
}

fn change_lines(shop: &mut Shop, id: u64, lines: &[Line]) -> Result<Outcome, Rejection> {
    shop.settle(id, BasketAction::Change { lines: Some(lines.to_vec()), hold_seconds: None })
}

fn quantities_and_prices(shop: &Shop, id: u64) -> Vec<(u64, u64)> {
    shop.read(id).lines.iter().map(|line| (line.quantity.get(), line.price.get())).collect()
}

fn reprice(shop: &mut Shop, cents: u64) {
    shop.change(ListingChange::Reprice { price: Cents::new(cents).unwrap() }).unwrap();
}

#[test]
fn a_changed_hold_keeps_its_earliest_units_at_their_price() {
    let mut shop = Shop::new();
    let id = shop.hold(3);
    change_lines(&mut shop, id, &[line(5)]).unwrap();
    assert_eq!(quantities_and_prices(&shop, id), [(5, 1_599)]);
    reprice(&mut shop, 9);
    change_lines(&mut shop, id, &[line(8)]).unwrap();
    assert_eq!((quantities_and_prices(&shop, id), shop.units()), (vec![(5, 1_599), (3, 9)], (92, 8, 0)));
    change_lines(&mut shop, id, &[line(2), line(4)]).unwrap();
    assert_eq!((quantities_and_prices(&shop, id), shop.units()), (vec![(2, 1_599), (3, 1_599), (1, 9)], (94, 6, 0)));
}

#[test]
fn a_free_line_does_not_take_the_paid_units_that_another_line_keeps() {
    let mut shop = Shop::new();
    let id = shop.hold(3);
    reprice(&mut shop, 9);
    let free = Line { price: Cents::new(0).ok(), ..line(1) };
    // The first change adds the free unit, and the second one keeps it.
    for _ in 0..2 {
        change_lines(&mut shop, id, &[free, line(3)]).unwrap();
        assert_eq!(quantities_and_prices(&shop, id), [(1, 0), (3, 1_599)]);
    }
}

#[test]
fn kept_units_need_not_be_available_but_must_be_within_the_limit_price() {
    let mut shop = Shop::new();
    let id = shop.hold(100);
    let key = shop.key();
    let outcome = change_lines(&mut shop, id, &[Line { limit_price: Cents::new(1_598).ok(), ..line(100) }]);
    let too_high = Rejection::PriceLimit { price: Cents::new(1_599).unwrap() };
    assert_eq!((outcome, shop.rejected_lines(&key)), (Ok(Outcome::BasketRejected), vec![(0, too_high)]));
    change_lines(&mut shop, id, &[Line { price: Cents::new(5).ok(), ..line(100) }]).unwrap();
    assert_eq!((quantities_and_prices(&shop, id), shop.units()), (vec![(100, 5)], (0, 100, 0)));
}

#[test]
fn a_rejected_change_counts_the_kept_units_as_available() {
    let mut shop = Shop::new();
    let id = shop.hold(3);
    for (max_per_account, rejection) in [
        (None, Rejection::InsufficientQuantity { available: 100 }),
        (Some(5), Rejection::AccountLimit { available: 5 }),
    ] {
        shop.update(Update { max_per_account: Some(max_per_account), ..Update::default() }).unwrap();
        let key = shop.key();
        assert_eq!(change_lines(&mut shop, id, &[line(101)]), Ok(Outcome::BasketRejected));
        assert_eq!(shop.rejected_lines(&key), vec![(0, rejection)]);
    }
}

#[test]
fn a_change_cannot_split_a_hold_into_too_many_lines() {
    let mut shop = Shop::new();
    let id = shop.hold(1);
    let plenty = Some(QuantityChange::Count { on_hand: 10_000, since: None });
    shop.update(Update { quantity: plenty, max_quantity: Some(None), ..Update::default() }).unwrap();
    reprice(&mut shop, 9);
    // The first line becomes two, because its kept unit and its added unit have different prices.
    let lines = vec![line(2); BASKET_LINES_MAX];
    assert_eq!(change_lines(&mut shop, id, &lines), Err(Rejection::TooManyLines));
    assert_eq!(change_lines(&mut shop, id, &lines[1..]), Ok(Outcome::Basket { id }));
}

#[test]
fn a_request_must_make_room_for_a_basket_that_is_larger_than_usual() {
    let mut shop = Shop::new();
    let id = shop.hold(1);
    change_lines(&mut shop, id, &[line(1); 65]).unwrap();
    let paid = shop.key();
    let mut confirm = |lines| {
        let action = BasketAction::Confirm { version: Some(2) };
        let request = BasketRequest { key: paid.clone(), id, action, actor: Actor::Admin, lines };
        shop.apply(vec![Operation::OnBasket(request)]).remove(0)
    };
    assert_eq!(confirm(None), Decision::RetryWithLineCount { lines: 65 });
    assert_eq!(confirm(Some(65)).outcome(), Some(Outcome::Basket { id }));
}

#[test]
fn a_line_without_a_price_never_inherits_that_of_a_gift() {
    let mut shop = Shop::new();
    let id = shop.hold(1);
    change_lines(&mut shop, id, &[Line { price: Cents::new(0).ok(), ..line(1) }, line(1)]).unwrap();
    reprice(&mut shop, 9);
    change_lines(&mut shop, id, &[line(2)]).unwrap();
    assert_eq!(quantities_and_prices(&shop, id), [(1, 1_599), (1, 9)]);
}

#[test]
fn the_version_grows_only_when_lines_or_prices_change() {
    let mut shop = Shop::new();
    let id = shop.hold(2);
    reprice(&mut shop, 9);
    let priced = |cents, quantity| Line { price: Cents::new(cents).ok(), ..line(quantity) };
    let other = trade("k", "B", Buy, 2).line();
    for (what, lines, version) in [
        ("a new deadline", None, 1),
        ("the same cart, after the stock's price has changed", Some(vec![line(2)]), 1),
        ("a rejected cart", Some(vec![line(999)]), 1),
        ("the same price, now set by a manager", Some(vec![priced(1_599, 2)]), 1),
        ("other goods with the same total", Some(vec![other]), 2),
        ("another price", Some(vec![Line { price: Cents::new(1).ok(), ..other }]), 3),
        ("an earlier cart again", Some(vec![other]), 4),
        ("another line", Some(vec![other, priced(5, 1)]), 5),
        ("the lines in another order", Some(vec![priced(5, 1), other]), 6),
    ] {
        for _ in 0..2 {
            shop.settle(id, BasketAction::Change { lines: lines.clone(), hold_seconds: Some(10) }).unwrap();
            assert_eq!(shop.read(id).version, version, "{what}");
        }
    }
}

#[test]
fn a_cart_whose_line_was_split_by_price_keeps_its_version_when_sent_again() {
    let mut shop = Shop::new();
    let id = shop.hold(2);
    reprice(&mut shop, 9);
    for _ in 0..2 {
        change_lines(&mut shop, id, &[line(3)]).unwrap();
        assert_eq!((shop.read(id).version, quantities_and_prices(&shop, id)), (2, vec![(2, 1_599), (1, 9)]));
    }
}

#[test]
fn a_confirmation_with_a_version_needs_an_open_hold_with_that_version() {
    let mut shop = Shop::new();
    let expired = shop.hold(1);
    shop.now_ms += 10_000;
    let [open, confirmed, cancelled] = [1; 3].map(|units| shop.hold(units));
    change_lines(&mut shop, open, &[line(5)]).unwrap();
    shop.settle(confirmed, CONFIRM).unwrap();
    for _ in 0..2 {
        shop.settle(cancelled, BasketAction::Cancel).unwrap();
    }
    for (id, version, expected) in [
        (expired, Some(1), Err(Rejection::HoldExpired)),
        (cancelled, Some(1), Err(Rejection::BasketCancelled)),
        (confirmed, Some(1), Err(Rejection::BasketConfirmed)),
        (confirmed, Some(2), Err(Rejection::BasketConfirmed)),
        (open, Some(1), Err(Rejection::BasketChanged)),
        (open, Some(3), Err(Rejection::BasketChanged)),
        (open, Some(2), Ok(Outcome::Basket { id: open })),
        (open, Some(2), Err(Rejection::BasketConfirmed)),
        (open, None, Ok(Outcome::Basket { id: open })),
    ] {
        assert_eq!(shop.settle(id, BasketAction::Confirm { version }), expected, "basket {id}, version {version:?}");
    }
    assert_eq!(shop.units(), (94, 0, 6));
}

#[test]
fn each_payment_keeps_the_result_of_its_confirmation() {
    let mut shop = Shop::new();
    let id = shop.hold(1);
    let confirm = |payment: &str, version| {
        let key = key(payment).scoped(KeyScope::new("till").ok().as_ref());
        let action = BasketAction::Confirm { version: Some(version) };
        Operation::OnBasket(BasketRequest { key, id, action, actor: Actor::Token, lines: None })
    };
    shop.apply(vec![confirm("early", 2)]);
    change_lines(&mut shop, id, &[line(2)]).unwrap();
    for _ in 0..2 {
        let decisions = shop.apply(vec![confirm("early", 2), confirm("first", 2), confirm("second", 2)]);
        let outcomes: Vec<Outcome> = decisions.iter().filter_map(Decision::outcome).collect();
        let [changed, confirmed] = [Rejection::BasketChanged, Rejection::BasketConfirmed].map(Outcome::Rejected);
        assert_eq!(outcomes, [changed, Outcome::Basket { id }, confirmed]);
    }
}

#[test]
fn an_admin_cannot_confirm_a_version_of_another_token() {
    let mut shop = Shop::new();
    let id = shop.hold(1);
    (shop.token, shop.actor) = ("operator", Actor::Admin);
    // Once while the hold is open, and once after it is confirmed.
    for _ in 0..2 {
        assert_eq!(shop.settle(id, BasketAction::Confirm { version: Some(1) }), Err(Rejection::VersionOfOtherToken));
        shop.settle(id, CONFIRM).unwrap();
    }
}

#[test]
fn a_change_succeeds_only_if_its_result_could_be_confirmed() {
    let missing = |index, available| vec![(index, Rejection::InsufficientQuantity { available })];
    let other = trade("k", "B", Buy, 1).line();
    // A hold has 4 units, of which a count has left 2.
    for (lines, hold_seconds, expected) in [
        (None, Some(60), missing(0, 2)),
        (Some(vec![line(4)]), Some(60), missing(0, 2)),
        (Some(vec![line(3)]), None, missing(0, 2)),
        (Some(vec![line(5)]), Some(60), missing(0, 2)),
        (Some(vec![other, line(4)]), Some(60), missing(1, 2)),
        (Some(vec![line(1), line(2)]), Some(60), missing(1, 1)),
        (Some(vec![line(2)]), Some(60), Vec::new()),
        (Some(vec![other]), Some(60), Vec::new()),
    ] {
        let mut shop = Shop::new();
        let id = shop.hold(4);
        let count = QuantityChange::Count { on_hand: 2, since: None };
        shop.update(Update { quantity: Some(count), ..Update::default() }).unwrap();
        let before = shop.read(id);
        let key = shop.key();
        let outcome = shop.settle(id, BasketAction::Change { lines: lines.clone(), hold_seconds }).unwrap();
        if expected.is_empty() {
            assert_eq!(
                [Ok(outcome), shop.settle(id, BasketAction::Confirm { version: Some(2) })],
                [Ok(Outcome::Basket { id }); 2],
                "{lines:?}"
            );
        } else {
            assert_eq!(outcome, Outcome::BasketRejected, "{lines:?}");
            assert_eq!((shop.rejected_lines(&key), shop.read(id)), (expected, before), "{lines:?}");
        }
    }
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
        assert_eq!(shop.memory.state.holds.count(), open_holds);
    }
}

#[test]
fn no_change_of_the_stock_stops_the_confirmation_of_a_live_hold() {
    let mut shop = Shop::new();
    let id = shop.hold(30);
    assert_eq!(shop.trade(Sell, 101), Err(Rejection::QuantityLimit { max: 200 }));
    assert_eq!(shop.change(ListingChange::Remove), Err(Rejection::StockHeld { held: 30 }));
    let empty = Update { quantity: Some(QuantityChange::Available(0)), price: Cents::new(9).ok(), ..Update::default() };
    assert_eq!(
        shop.update(Update { max_quantity: Some(Some(29)), ..empty }),
        Err(Rejection::QuantityLimit { max: 29 })
    );
    shop.update(Update { max_per_account: Some(Some(1)), ..empty }).unwrap();
    shop.now_ms += 9_999;
    shop.apply(Vec::new());
    for _ in 0..2 {
        shop.settle(id, CONFIRM).unwrap();
        assert_eq!((shop.read(id).first_order, shop.order(1).price.get(), shop.units()), (Some(1), 1_599, (0, 0, 30)));
        shop.now_ms += 1;
    }
    assert_eq!(shop.settle(id, BasketAction::Cancel), Err(Rejection::BasketConfirmed));
}

#[test]
fn a_late_confirmation_is_final_without_a_sweep() {
    let mut shop = Shop::new();
    let id = shop.hold(30);
    shop.now_ms += 10_000;
    for _ in 0..2 {
        assert_eq!((shop.settle(id, CONFIRM), shop.units()), (Err(Rejection::HoldExpired), (100, 0, 0)));
        // The next leader has a slower clock.
        shop.now_ms -= 5_000;
    }
    assert_eq!(shop.hold(1), id + 1);
}

#[test]
fn a_jump_by_a_year_neither_blocks_units_nor_breaks_later_holds() {
    for wrong_ms in [49 * YEAR_MS, 51 * YEAR_MS] {
        let mut shop = Shop::new();
        let right_ms = std::mem::replace(&mut shop.now_ms, wrong_ms);
        let during = shop.hold(1);
        shop.now_ms = right_ms;
        let later = shop.hold(2);
        shop.apply(Vec::new());
        assert_eq!([during, later].map(|id| shop.read(id).state), [BasketState::Expired, BasketState::Held]);
        shop.now_ms += 10_000;
        shop.apply(Vec::new());
        assert_eq!(shop.units(), (100, 0, 0));
    }
}

#[test]
fn sweeps_and_the_number_of_holds_are_bounded() {
    let mut shop = Shop::new();
    let plenty =
        Update { quantity: Some(QuantityChange::Available(1_000)), max_quantity: Some(None), ..Update::default() };
    shop.update(plenty).unwrap();
    (0..600).for_each(|_| _ = shop.hold(1));
    let made = Timestamp::from_millis(0);
    let expires = Timestamp::from_millis(u64::MAX);
    for id in 600..HOLDS_MAX as u64 {
        shop.memory.state.holds.insert(Hold { id: id + 1_000, made, expires, account: None, token: None });
    }
    assert_eq!(shop.basket(&[("A", Buy, 1)], Some(1)), Err(Rejection::TooManyHolds));
    assert_eq!(shop.basket(&[("B", Buy, 1)], None), Ok(Outcome::Basket { id: 601 }), "this is no hold");
    shop.now_ms += 10_000;
    for left in [88, 0] {
        shop.apply(Vec::new());
        assert_eq!(shop.units().1, left);
        let held = (1..=600).filter(|id| shop.read(*id).state != BasketState::Expired);
        assert_eq!(Vec::from_iter(held), Vec::from_iter(601 - left..=600));
    }
    shop.hold(1);

    // A token gets 7/8 of the slots that the others leave. Here they leave 600, of which it has one.
    let share = 600 * 7 / 8;
    for id in 2..share {
        let token = Some(shop.token.into());
        shop.memory.state.holds.insert(Hold { id: id + 1_000, made, expires, account: None, token });
    }
    let last = shop.hold(1);
    assert_eq!(shop.basket(&[("A", Buy, 1)], Some(1)), Err(Rejection::TooManyHolds));
    shop.settle(last, BasketAction::Cancel).unwrap();
    // Its share of 599 slots is rounded up.
    for token in ["other", "till"] {
        shop.token = token;
        shop.hold(1);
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
    let ids = |holds: OpenHolds| shop.memory.state.holds.ids(&holds);
    assert_eq!(ids(all()), [first, third, other]);
    assert_eq!(ids(OpenHolds { token: Some("till".into()), ..all() }), [first, third]);
    assert_eq!(ids(OpenHolds { account: "ann".parse().ok().into(), after: first, ..all() }), [third, other]);
    assert!(ids(OpenHolds { account: "bob".parse().ok().into(), ..all() }).is_empty());
}

#[test]
fn without_space_only_a_request_that_ends_a_hold_gets_an_entry() {
    let mut shop = Shop::new();
    let [large, small, confirmed, cancelled] = [30, 5, 1, 1].map(|units| shop.hold(units));
    shop.settle(confirmed, CONFIRM).unwrap();
    shop.settle(cancelled, BasketAction::Cancel).unwrap();
    shop.update(Update { quantity: Some(QuantityChange::Lower(94)), ..Update::default() }).unwrap();
    let paid = |version| BasketAction::Confirm { version: Some(version) };
    let repeated = |id| Some(Decision::Basket(Box::new(shop.read(id))));
    for (id, action, expected) in [
        (small, paid(1), None),
        (small, paid(2), Some(Decision::NoSpace)),
        (large, CONFIRM, Some(Decision::NoSpace)),
        (large, BasketAction::Cancel, None),
        (confirmed, CONFIRM, repeated(confirmed)),
        (confirmed, paid(1), Some(Decision::NoSpace)),
        (confirmed, BasketAction::Cancel, Some(Decision::NoSpace)),
        (cancelled, BasketAction::Cancel, repeated(cancelled)),
    ] {
        let request = BasketRequest { key: shop.key(), id, action, actor: Actor::Token, lines: None };
        assert_eq!(decide_without_log(&shop.memory.state, &request, Some(shop.read(id))), expected, "{request:?}");
        let foreign = BasketRequest { key: key("k"), ..request };
        assert_eq!(decide_without_log(&shop.memory.state, &foreign, Some(shop.read(id))), Some(Decision::NoSpace));
    }
}

#[test]
fn a_basket_of_the_usual_size_needs_no_row_for_its_size() {
    let mut shop = Shop::new();
    shop.basket(&[("A", Buy, 1); BASKET_LINES_USUAL as usize], Some(10)).unwrap();
    assert_eq!(shop.memory.store.row::<u16>(&rows::numbered(rows::LINE_COUNT, 1)).unwrap(), None);
}
