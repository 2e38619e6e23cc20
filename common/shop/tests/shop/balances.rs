//! The rules for holds, accounts, returns and counts.

use bazaar_shop::{
    Cents, ListingChange, Quantity, Rejection, Sellers,
    Side::{Buy, Sell},
    Stock, StockChange,
    inventory::{AccountPosition, Balances, Movement, decide, decide_listing},
    limits::{STOCK_QUANTITY_MAX, STOCKS_MAX},
    operation::{QuantityChange, Since, Update},
};

use crate::rule::{listing, stock, trade};

fn units(count: u64) -> Quantity {
    Quantity::new(count).unwrap()
}

/// The balances of an account that owns this quantity and holds nothing.
fn owning(quantity: i64, stock: Stock) -> Balances {
    Balances { stock, position: Some(AccountPosition { quantity, held: 0 }) }
}

fn change(stock: Stock, change: ListingChange) -> Result<Stock, Rejection> {
    decide_listing(Some(&stock), 1, &listing(change))
}

fn change_quantity(stock: Stock, quantity: QuantityChange) -> Result<Stock, Rejection> {
    change(stock, ListingChange::Update(Update { quantity: Some(quantity), ..Update::default() }))
}

#[test]
fn each_movement_changes_the_stock_and_the_account_together() {
    let before = owning(4, stock(10, None)).moved(Movement::Hold, units(3));
    for (movement, on_hand, held, owned) in [
        (Movement::Trade(Buy), 8, 3, 6),
        (Movement::Trade(Sell), 12, 3, 2),
        (Movement::Discard, 10, 3, 2),
        (Movement::Hold, 10, 5, 4),
        (Movement::Confirm, 8, 1, 6),
        (Movement::Release, 10, 1, 4),
    ] {
        let after = before.moved(movement, units(2));
        assert_eq!((after.stock.on_hand, after.stock.held), (on_hand, held), "{movement:?}");
        assert_eq!(after.position, Some(AccountPosition { quantity: owned, held }), "{movement:?}");
    }
}

#[test]
fn a_stock_with_a_rule_for_accounts_rejects_a_trade_without_one() {
    let plain = stock(5, None);
    for stock in [Stock { sellers: Sellers::Owners, ..plain }, Stock { max_per_account: Some(2), ..plain }] {
        assert_eq!(decide(Some(&stock), &trade(Buy, 1)), Err(Rejection::AccountRequired));
    }
}

#[test]
fn owned_and_held_units_count_against_the_limit_per_account() {
    let account = owning(2, Stock { max_per_account: Some(5), ..stock(10, None) }).moved(Movement::Hold, units(1));
    assert!(account.trade(&trade(Buy, 2)).is_ok());
    assert_eq!(account.trade(&trade(Buy, 3)), Err(Rejection::AccountLimit { available: 2 }));
}

#[test]
fn a_stock_decides_who_may_sell_it() {
    let sell = |sellers, quantity| owning(2, Stock { sellers, ..stock(5, None) }).trade(&trade(Sell, quantity));
    assert!(sell(Sellers::Anyone, 3).is_ok());
    assert!(sell(Sellers::Owners, 2).is_ok());
    assert_eq!(sell(Sellers::Owners, 3), Err(Rejection::InsufficientPosition { available: 2 }));
    assert_eq!(sell(Sellers::Nobody, 1), Err(Rejection::SellingDisabled));
    // The account has sold more than it owned while anyone could sell.
    let short = owning(-2, Stock { sellers: Sellers::Owners, ..stock(5, None) });
    assert_eq!(short.trade(&trade(Sell, 1)), Err(Rejection::InsufficientPosition { available: 0 }));
}

#[test]
fn a_return_restocks_only_on_request_and_if_the_stock_can_take_the_units() {
    let return_three = |stock, restock| {
        let (after, is_restocked) = owning(3, stock).take_back(units(3), restock).unwrap();
        (after.stock.on_hand, is_restocked)
    };
    assert_eq!(return_three(stock(5, Some(5)), true), (8, true));
    assert_eq!(return_three(stock(5, None), false), (5, false));
    assert_eq!(return_three(Stock { is_removed: true, ..stock(0, None) }, true), (0, false));
    assert_eq!(return_three(stock(STOCK_QUANTITY_MAX - 3, None), true), (STOCK_QUANTITY_MAX, true));
    assert_eq!(return_three(stock(STOCK_QUANTITY_MAX - 2, None), true), (STOCK_QUANTITY_MAX - 2, false));
}

#[test]
fn during_a_shortfall_only_units_that_exist_can_be_confirmed() {
    let short = Balances { stock: Stock { held: 5, ..stock(2, None) }, position: None };
    assert_eq!(short.stock.shortfall(), 3);
    assert!(short.confirm(units(2)).is_ok());
    assert_eq!(short.confirm(units(3)), Err(Rejection::InsufficientQuantity { available: 2 }));
}

#[test]
fn a_count_keeps_the_trades_since_its_reading_and_applies_once() {
    // The manager finds 7 units instead of 10. A client buys 2 before the count arrives.
    let count = QuantityChange::Count { on_hand: 7, since: Some(Since { version: 1, on_hand: 10 }) };
    let traded = decide(Some(&stock(10, None)), &trade(Buy, 2)).unwrap();
    let counted = change_quantity(traded, count).unwrap();
    assert_eq!(counted.on_hand, 5);
    assert_eq!(change_quantity(counted, count), Err(Rejection::StockChanged { version: 3 }));
    let repriced = change(traded, ListingChange::Reprice { price: Cents::new(7).unwrap() }).unwrap();
    assert_eq!(change_quantity(repriced, count).map(|stock| stock.on_hand), Ok(5), "a new price moves no units");
}

#[test]
fn an_available_quantity_leaves_out_the_held_units_and_a_stock_can_be_lowered_by_all_that_it_has() {
    let on_hand = |quantity| change_quantity(Stock { held: 3, ..stock(10, None) }, quantity).map(|stock| stock.on_hand);
    assert_eq!(on_hand(QuantityChange::Available(20)), Ok(23));
    assert_eq!(on_hand(QuantityChange::Lower(10)), Ok(0));
    assert_eq!(on_hand(QuantityChange::Lower(11)), Err(Rejection::InsufficientQuantity { available: 10 }));
}

#[test]
fn a_listing_and_an_update_set_the_fields_that_they_name() {
    let price = Cents::new(7).unwrap();
    let max_quantity = Some(9);
    let sellers = Sellers::Owners;
    let max_per_account = Some(2);
    let expected = Stock { price, max_quantity, sellers, max_per_account, ..stock(5, None) };
    let list = ListingChange::List { price, quantity: 5, max_quantity, sellers, max_per_account };
    assert_eq!(decide_listing(None, 0, &listing(list)), Ok(expected));
    let update = ListingChange::Update(Update {
        price: Some(price),
        max_quantity: Some(max_quantity),
        sellers: Some(sellers),
        max_per_account: Some(max_per_account),
        open: Some(false),
        ..Update::default()
    });
    assert_eq!(change(stock(5, None), update), Ok(Stock { is_open: false, version: 2, ..expected }));
}

#[test]
fn a_stock_above_its_maximum_rejects_only_changes_that_make_it_worse() {
    let above = stock(9, Some(5));
    assert!(change(above, ListingChange::Reprice { price: Cents::new(7).unwrap() }).is_ok());
    assert!(change_quantity(above, QuantityChange::Lower(1)).is_ok());
    assert_eq!(change(above, ListingChange::Restock { quantity: 1 }), Err(Rejection::QuantityLimit { max: 5 }));
    let lower_maximum = ListingChange::Update(Update { max_quantity: Some(Some(4)), ..Update::default() });
    assert_eq!(change(above, lower_maximum), Err(Rejection::QuantityLimit { max: 4 }));
}

#[test]
fn a_removed_stock_is_empty_and_cannot_be_traded() {
    let removed = change(stock(5, Some(9)), ListingChange::Remove).unwrap();
    assert_eq!((removed.on_hand, removed.max_quantity), (0, None));
    assert_eq!(decide(Some(&removed), &trade(Sell, 1)), Err(Rejection::StockNotFound));
}

#[test]
fn the_number_of_stocks_is_bounded() {
    let list = listing(ListingChange::list(Cents::new(7).unwrap(), 5));
    assert!(decide_listing(None, STOCKS_MAX - 1, &list).is_ok());
    assert_eq!(decide_listing(None, STOCKS_MAX, &list), Err(Rejection::TooManyStocks));
}

#[test]
fn merged_changes_lead_from_the_first_version_of_each_stock_to_its_last() {
    let step = |name: &str, previous, version| StockChange {
        previous_version: Some(previous),
        stock: Stock { name: name.parse().unwrap(), version, ..stock(5, None) },
    };
    let merged = StockChange::merge([step("B", 1, 2), step("A", 7, 8), step("B", 2, 4)]);
    assert_eq!(merged, [step("A", 7, 8), step("B", 1, 4)]);
}
