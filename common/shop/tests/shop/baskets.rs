//! Baskets, returns, and whose they are. `tests/fuzz` compares random logs with a model.

use bazaar_shop::{
    Cents, Outcome, Quantity, Rejection, Sellers,
    Side::{Buy, Sell},
    Trade,
    limits::{BASKET_LINES_MAX, PRICE_CENTS_MAX, TRADE_QUANTITY_MAX},
    operation::{Actor, BasketAction, ReturnedLine, Update},
};

use crate::shop::{CONFIRM, Shop, trade};

#[test]
fn a_rejected_basket_names_every_failing_line_and_changes_nothing() {
    let mut shop = Shop::new();
    let before = shop.memory.state.checksum;
    let lines = [("A", Buy, 60), ("A", Buy, 60), ("C", Buy, 1), ("A", Buy, 40), ("B", Sell, 151)];
    let failed = vec![
        (1, Rejection::InsufficientQuantity { available: 40 }),
        (2, Rejection::StockNotFound),
        (4, Rejection::QuantityLimit { max: 200 }),
    ];
    let key = shop.key();
    assert_eq!(shop.basket(&lines, None), Ok(Outcome::BasketRejected));
    assert_eq!(shop.rejected_lines(&key), failed);
    assert_eq!((shop.memory.state.checksum, shop.units()), (before, (100, 0, 0)));

    assert_eq!(shop.basket(&[("A", Buy, 60), ("B", Sell, 1), ("A", Buy, 40)], None), Ok(Outcome::Basket { id: 1 }));
    assert_eq!([1, 2, 3].map(|number| shop.order(number).stock_version), [2, 2, 3]);
    assert_eq!((shop.units(), shop.read(1).total().to_string().as_str()), ((0, 0, 100), "1583.01"));
}

#[test]
fn the_total_of_the_largest_basket_is_exact() {
    let mut shop = Shop::new();
    shop.update(Update { price: Cents::new(PRICE_CENTS_MAX - 1).ok(), max_quantity: Some(None), ..Update::default() })
        .unwrap();
    shop.basket(&vec![("A", Sell, TRADE_QUANTITY_MAX - 1); BASKET_LINES_MAX], None).unwrap();
    let total = shop.read(1).total();
    let json = "-2047999997931520000020.48";
    assert_eq!(serde_json::to_string(&total).unwrap(), json);
    assert_eq!(total, serde_json::from_str(json).unwrap());
}

#[test]
fn returns_have_the_original_price_and_never_exceed_the_order() {
    let mut shop = Shop::new();
    shop.trade(Buy, 5).unwrap();
    shop.update(Update { price: Cents::new(9).ok(), sellers: Some(Sellers::Nobody), ..Update::default() }).unwrap();
    assert_eq!(shop.trade(Sell, 1), Err(Rejection::SellingDisabled));
    shop.give_back(1, 2).unwrap();
    assert_eq!(shop.give_back(1, 4), Err(Rejection::ReturnLimit { available: 3 }));
    assert_eq!(shop.give_back(2, 1), Err(Rejection::NotABuy));
    shop.give_back(1, 0).unwrap();
    assert_eq!(shop.give_back(1, 0), Err(Rejection::ReturnLimit { available: 0 }));
    assert_eq!((shop.order(3).price.get(), shop.order(3).returns, shop.units()), (1_599, Some(1), (100, 0, 0)));
}

#[test]
fn the_return_of_a_whole_basket_refunds_what_is_left_of_its_buys() {
    let mut shop = Shop::new();
    shop.basket(&[("A", Buy, 5), ("B", Sell, 1), ("B", Buy, 4)], None).unwrap();
    shop.give_back(1, 2).unwrap();
    let mut return_all = || shop.settle(1, BasketAction::Return { lines: None, restock: true });
    assert_eq!(return_all(), Ok(Outcome::Returned { first: 5, count: 2, total_cents: -7 * 1_599 }));
    assert_eq!(return_all(), Err(Rejection::ReturnLimit { available: 0 }));
}

#[test]
fn a_return_of_lines_cannot_exceed_them_or_reach_the_order_after_the_basket() {
    let mut shop = Shop::new();
    shop.basket(&[("A", Buy, 5), ("B", Buy, 1)], None).unwrap();
    shop.trade(Buy, 5).unwrap();
    let lines = (0..3).map(|index| ReturnedLine { index, quantity: Quantity::new(2).unwrap() }).collect();
    let key = shop.key();
    assert_eq!(shop.settle(1, BasketAction::Return { lines: Some(lines), restock: true }), Ok(Outcome::BasketRejected));
    let failed = vec![(1, Rejection::ReturnLimit { available: 1 }), (2, Rejection::OrderNotFound)];
    assert_eq!(shop.rejected_lines(&key), failed);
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
    let mut shop = Shop::new();
    shop.update(Update { sellers: Some(Sellers::Owners), max_per_account: Some(Some(2)), ..Update::default() })
        .unwrap();
    assert_eq!(shop.run(trade("anonymous", "A", Sell, 1).into()), Err(Rejection::AccountRequired));
    let id = shop.hold(2);
    assert_eq!(shop.trade(Buy, 1), Err(Rejection::AccountLimit { available: 0 }));
    assert_eq!(shop.trade(Sell, 1), Err(Rejection::InsufficientPosition { available: 0 }));
    shop.settle(id, CONFIRM).unwrap();
    shop.trade(Sell, 2).unwrap();
    assert_eq!(shop.give_back(1, 0), Err(Rejection::InsufficientPosition { available: 0 }));
    assert_eq!(shop.give_back(1, 1), Err(Rejection::InsufficientPosition { available: 0 }));
}

#[test]
fn a_basket_belongs_to_its_token_even_if_an_admin_confirms_it() {
    let mut shop = Shop::new();
    let id = shop.hold(2);
    shop.token = "other";
    assert_eq!(shop.settle(id, BasketAction::Cancel), Err(Rejection::OtherToken));
    shop.actor = Actor::Bound("ann".parse().unwrap());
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

#[test]
fn accounts_and_keys_do_not_share_rows() {
    let mut shop = Shop::new();
    shop.trade(Buy, 1).unwrap();
    shop.run(Trade { account: "an".parse().ok(), ..trade("of another account", "A", Buy, 2) }.into()).unwrap();
    shop.basket(&[("B", Buy, 4)], None).unwrap();
    let key = shop.key();
    shop.basket(&[("C", Buy, 1)], None).unwrap();
    shop.basket(&[("A", Buy, 500)], None).unwrap();
    assert_eq!((shop.units(), shop.rejected_lines(&key)), ((97, 0, 1), vec![(0, Rejection::StockNotFound)]));
}
