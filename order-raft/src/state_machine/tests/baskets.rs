//! Baskets, holds, returns, accounts and the index, on a real database. `tests/fuzz` compares random logs with a model.

use Side::{Buy, Sell};
use bazaar_protocol::query::{FindOrders, RejectedLinesOf};
use bazaar_shop::{
    Operation, Sellers,
    basket::{BasketState, RejectedLines},
    limits::{HOLDS_MAX, PRICE_CENTS_MAX, TRADE_QUANTITY_MAX},
    operation::{Actor, BasketAction, BasketRequest, QuantityChange, ReturnedLine, Update},
};

use super::{
    shop::{Shop, YEAR_MS},
    *,
};

#[test]
fn a_rejected_basket_names_every_failing_line_and_changes_nothing() {
    let shop = Shop::new();
    let before = shop.state.inventory().unwrap().stocks;
    let lines = [("A", Buy, 60), ("A", Buy, 60), ("C", Buy, 1), ("A", Buy, 40), ("B", Sell, 151)];
    let failed = vec![
        (1, Rejection::InsufficientQuantity { available: 40 }),
        (2, Rejection::StockNotFound),
        (4, Rejection::QuantityLimit { max: 200 }),
    ];
    let key = shop.key();
    assert_eq!(shop.basket(&lines, None), Ok(Outcome::BasketRejected));
    assert_eq!(query(&shop.state, RejectedLinesOf(key)).0, Some(RejectedLines(failed)));
    assert_eq!((shop.state.inventory().unwrap().stocks, shop.units()), (before, (100, 0, 0)));

    assert_eq!(shop.basket(&[("A", Buy, 60), ("B", Sell, 1), ("A", Buy, 40)], None), Ok(Outcome::Basket { id: 1 }));
    assert_eq!([1, 2, 3].map(|number| shop.order(number).stock_version), [2, 2, 3]);
    assert_eq!((shop.units(), shop.read(1).total().to_string().as_str()), ((0, 0, 100), "1583.01"));
}

#[test]
fn the_total_of_the_largest_basket_is_exact() {
    let shop = Shop::new();
    shop.update(Update { price: Cents::new(PRICE_CENTS_MAX - 1).ok(), max_quantity: Some(None), ..Update::default() })
        .unwrap();
    shop.basket(&vec![("A", Sell, TRADE_QUANTITY_MAX - 1); BASKET_LINES_MAX], None).unwrap();
    let total = shop.read(1).total();
    let json = "-2047999997931520000020.48";
    assert_eq!(serde_json::to_string(&total).unwrap(), json);
    assert_eq!(total, serde_json::from_str(json).unwrap());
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
fn without_space_only_a_request_that_ends_a_hold_gets_an_entry() {
    let shop = Shop::new();
    let [large, small] = [30, 1].map(|units| shop.hold(units));
    shop.update(Update { quantity: Some(QuantityChange::Count { on_hand: 5, since: None }), ..Update::default() })
        .unwrap();
    let decide = |id, action| {
        let request = BasketRequest { key: shop.key(), id, action, actor: Actor::Admin, lines: None };
        shop.state.decide_without_log(&[Operation::OnBasket(request)]).unwrap().0.remove(0)
    };
    assert_eq!(decide(large, CONFIRM), Some(Decision::NoSpace));
    assert_eq!([decide(large, BasketAction::Cancel), decide(small, CONFIRM)], [None, None]);
    shop.settle(small, CONFIRM).unwrap();
    assert_eq!(decide(small, CONFIRM), Some(Decision::Basket(Box::new(shop.read(small)))));
}

#[test]
fn a_late_confirmation_is_final_without_a_sweep_and_after_a_restart() {
    let shop = Shop::new();
    let id = shop.hold(30);
    let mut shop = shop.restarted();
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
        shop.state.inner.write().state.holds.insert(bazaar_shop::apply::holds::Hold {
            id: id + 1_000,
            made,
            expires,
            account: None,
            token: None,
        });
    }
    assert_eq!(shop.basket(&[("A", Buy, 1)], Some(1)), Err(Rejection::TooManyHolds));
    shop.now_ms += 10_000;
    for left in [88, 0] {
        shop.apply(Vec::new());
        assert_eq!(shop.units().1, left);
        let held = (1..=600).filter(|id| shop.read(*id).state != BasketState::Expired);
        assert_eq!(Vec::from_iter(held), Vec::from_iter(601 - left..=600));
    }
    shop.hold(1);
}

#[test]
fn returns_have_the_original_price_and_never_exceed_the_order() {
    let shop = Shop::new();
    shop.trade(Buy, 5).unwrap();
    shop.update(Update { price: Cents::new(9).ok(), sellers: Some(Sellers::Nobody), ..Update::default() }).unwrap();
    assert_eq!(shop.trade(Sell, 1), Err(Rejection::SellingDisabled));
    shop.give_back(1, 2).unwrap();
    let shop = shop.restarted();
    assert_eq!(shop.give_back(1, 4), Err(Rejection::ReturnLimit { available: 3 }));
    assert_eq!(shop.give_back(2, 1), Err(Rejection::NotABuy));
    shop.give_back(1, 0).unwrap();
    assert_eq!(shop.give_back(1, 0), Err(Rejection::ReturnLimit { available: 0 }));
    assert_eq!((shop.order(3).price.get(), shop.order(3).returns, shop.units()), (1_599, Some(1), (100, 0, 0)));
}

#[test]
fn the_return_of_a_whole_basket_refunds_what_is_left_of_its_buys() {
    let shop = Shop::new();
    shop.basket(&[("A", Buy, 5), ("B", Sell, 1), ("B", Buy, 4)], None).unwrap();
    shop.give_back(1, 2).unwrap();
    let return_all = || shop.settle(1, BasketAction::Return { lines: None, restock: true });
    assert_eq!(return_all(), Ok(Outcome::Returned { first: 5, count: 2, total_cents: -7 * 1_599 }));
    assert_eq!(return_all(), Err(Rejection::ReturnLimit { available: 0 }));
}

#[test]
fn a_return_of_lines_cannot_exceed_them_or_reach_the_order_after_the_basket() {
    let shop = Shop::new();
    shop.basket(&[("A", Buy, 5), ("B", Buy, 1)], None).unwrap();
    shop.trade(Buy, 5).unwrap();
    let lines = (0..3).map(|index| ReturnedLine { index, quantity: Quantity::new(2).unwrap() }).collect();
    let key = shop.key();
    assert_eq!(shop.settle(1, BasketAction::Return { lines: Some(lines), restock: true }), Ok(Outcome::BasketRejected));
    let failed = vec![(1, Rejection::ReturnLimit { available: 1 }), (2, Rejection::OrderNotFound)];
    assert_eq!(query(&shop.state, RejectedLinesOf(key)).0, Some(RejectedLines(failed)));
}

#[test]
fn a_token_that_is_bound_to_an_account_can_return_its_orders() {
    let mut shop = Shop::new();
    shop.actor = Actor::Bound("ann".parse().unwrap());
    shop.trade(Buy, 1).unwrap();
    shop.give_back(1, 1).unwrap();
}

#[test]
fn two_tickets_cannot_become_four() {
    let shop = Shop::new();
    shop.update(Update { sellers: Some(Sellers::Owners), max_per_account: Some(Some(2)), ..Update::default() })
        .unwrap();
    assert_eq!(shop.run(trade("anonymous", "A", Sell, 1).into()), Err(Rejection::AccountRequired));
    let id = shop.hold(2);
    assert_eq!(shop.trade(Buy, 1), Err(Rejection::AccountLimit { available: 0 }));
    assert_eq!(shop.trade(Sell, 1), Err(Rejection::InsufficientPosition { available: 0 }));
    shop.settle(id, CONFIRM).unwrap();
    shop.trade(Sell, 2).unwrap();
    assert_eq!(shop.give_back(1, 0), Err(Rejection::InsufficientPosition { available: 0 }));
}

#[test]
fn a_basket_belongs_to_its_token_even_if_an_admin_confirms_it() {
    let mut shop = Shop::new();
    let id = shop.hold(2);
    shop.token = "other";
    assert_eq!(shop.settle(id, BasketAction::Cancel), Err(Rejection::OtherToken));
    shop.actor = Actor::Bound("bob".parse().unwrap());
    assert_eq!(shop.settle(id, BasketAction::Cancel), Err(Rejection::BasketNotFound));
    shop.actor = Actor::Admin;
    shop.settle(id, CONFIRM).unwrap();
    shop.actor = Actor::Token;
    assert_eq!(shop.give_back(1, 1), Err(Rejection::OtherToken));
    shop.token = "till";
    shop.give_back(1, 1).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// One name and one account begin with the other, and rows of the index end at random orders.
    #[test]
    fn pages_from_the_index_equal_a_scan(
        trades in prop::collection::vec((0..2_usize, 0..3_usize, prop::bool::weighted(0.2)), 0..60),
        queries in prop::collection::vec((0..3_usize, 0..3_usize, 0..20_u64, 0..70_u64, any::<bool>(), 1..9_usize), 20),
    ) {
        let shop = Shop::new();
        let names = ["A", "AB", ""];
        shop.run(listing("AB", 100).into()).unwrap();
        for (stock, account, is_indexed) in trades {
            let key = shop.key();
            let account = names[account].parse().ok();
            shop.run(Trade { key, account, ..trade("k", names[stock], Buy, 1) }.into()).unwrap();
            if is_indexed {
                shop.state.flush_db().unwrap();
                shop.state.extend_index().unwrap();
            }
        }
        let all = shop.state.flush_db().unwrap().orders_after(0, 100).unwrap();
        for (stock, account, after, before, newest_first, limit) in queries {
            let name = names[stock].parse().ok();
            let account = names[account].parse().ok();
            let mut expected = all.clone();
            expected.retain(|order| after < order.number && order.number < before);
            expected.retain(|order| name.is_none_or(|name| name == order.name));
            expected.retain(|order| account.is_none() || account == order.account);
            if newest_first {
                expected.reverse();
            }
            let mut find = FindOrders { name, account: account.into(), after, before, newest_first, limit };
            let mut found = Vec::new();
            for _ in 0..=all.len() {
                let page = query(&shop.state, find.clone()).0.unwrap();
                prop_assert!(page.orders.len() <= limit);
                found.extend(page.orders.into_iter().map(|order| order.record));
                match page.next {
                    Some(next) if newest_first => find.before = next,
                    Some(next) => find.after = next,
                    None => break,
                }
            }
            prop_assert_eq!(found, expected);
        }
    }
}
