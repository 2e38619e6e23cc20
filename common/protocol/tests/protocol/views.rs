//! Requests and stored records in their JSON form, with every field.

use bazaar_protocol::api::{
    KeyedTradeBody, OrderView, StockView, TradeBody,
    admin::InventoryStock,
    baskets::{BasketBody, BasketReturn, BasketView},
    events::EventView,
};
use bazaar_shop::{
    Cents, KeyScope, Order, Quantity, Sellers, Side, Stock, Timestamp, Trade,
    basket::{Basket, BasketState, PricedLine},
    feed::{Event, EventType, OtherEvent, Progress, UnitChange},
};
use serde::Serialize;
use serde_json::{Value, from_str, json};

const TIME: &str = "2026-03-01T09:30:00.123Z";
const EXPIRES: &str = "2026-03-01T09:40:00.456Z";

fn at(time: &str) -> Timestamp {
    serde_json::from_value(json!(time)).unwrap()
}

/// The JSON that a client reads.
fn sent(view: &impl Serialize) -> Value {
    from_str(&serde_json::to_string(view).unwrap()).unwrap()
}

#[test]
fn every_field_of_a_trade_or_a_basket_reaches_its_operation() {
    let line = r#""name":"A","type":"sell","quantity":3,"limit_price":1.25,"price":2.5"#;
    let owner = r#""account":"ann","reference":"cart 17""#;
    let key = || "k".parse().unwrap();
    let plain = Trade::new(key(), "A".parse().unwrap(), Side::Sell, Quantity::new(3).unwrap());
    assert_eq!(TradeBody::new(plain.name, plain.side, plain.quantity).with_key(key(), None), plain);
    let trade = Trade {
        limit_price: Cents::new(125).ok(),
        price: Cents::new(250).ok(),
        account: "ann".parse().ok(),
        reference: "cart 17".parse().ok(),
        ..plain
    };
    let keyed = KeyedTradeBody::new(key(), from_str(&format!("{{{line},{owner}}}")).unwrap());
    assert_eq!(Trade::from(keyed), trade);

    let body: BasketBody = from_str(&format!(r#"{{"lines":[{{{line}}}],{owner},"hold_seconds":9}}"#)).unwrap();
    let basket = body.with_key(key());
    assert_eq!(basket.lines, [trade.line()]);
    assert_eq!((basket.account, basket.reference, basket.hold_seconds), (trade.account, trade.reference, Some(9)));
}

#[test]
fn a_basket_shows_its_lines_with_their_total_and_their_orders() {
    let line = |name: &str, side, quantity, cents| PricedLine {
        name: name.parse().unwrap(),
        side,
        quantity: Quantity::new(quantity).unwrap(),
        price: Cents::new(cents).unwrap(),
        has_own_price: false,
    };
    let basket = Basket {
        id: 7,
        key: "k".parse().unwrap(),
        state: BasketState::Confirmed,
        version: 4,
        lines: vec![line("A", Side::Buy, 3, 250), line("B", Side::Sell, 2, 110)],
        account: "ann".parse().ok(),
        reference: "cart 17".parse().ok(),
        time: at(TIME),
        expires: Some(at(EXPIRES)),
        first_order: Some(11),
    };
    let expected = json!({
        "id": 7, "key": "k", "state": "confirmed", "version": 4, "account": "ann", "reference": "cart 17",
        "lines": [
            {"name": "A", "type": "buy", "quantity": 3, "price": 2.5},
            {"name": "B", "type": "sell", "quantity": 2, "price": 1.1},
        ],
        "total": 5.3, "orders": [11, 12], "time": TIME, "expires": EXPIRES,
    });
    assert_eq!(sent(&BasketView::seen_by(basket, None)), expected);
    assert_eq!(sent(&BasketReturn::new(13, 2, -530)), json!({"orders": [13, 14], "total": -5.3}));
}

#[test]
fn the_event_of_a_return_shows_its_order_and_the_units_that_came_back() {
    let trade = Trade {
        account: "ann".parse().ok(),
        reference: "cart 17".parse().ok(),
        ..Trade::new("k".parse().unwrap(), "A".parse().unwrap(), Side::Sell, Quantity::new(3).unwrap())
    };
    let sell = Order::of_trade(&trade, trade.key.clone(), 13, 6, Cents::new(250).unwrap(), at(TIME));
    for (restock, on_hand) in [(true, 3), (false, 0)] {
        let order = Order { basket: Some(7), returns: Some(11), restock, other_events: 5, ..sell.clone() };
        let expected = json!({
            "number": 18, "type": "order", "time": TIME, "account": "ann", "reference": "cart 17", "basket": 7,
            "changes": [{"name": "A", "on_hand": on_hand, "held": 0}],
            "order": {
                "number": 13, "key": "k", "name": "A", "type": "sell", "quantity": 3, "price": 2.5, "stock_version": 6,
                "time": TIME, "account": "ann", "reference": "cart 17", "basket": 7, "returns": 11, "restock": restock,
            },
        });
        assert_eq!(sent(&EventView::seen_by(&Event::Order(order), None, true)), expected);
    }
    // The placeholder for the key of another token tells the orders apart.
    let foreign = sell.key.clone().scoped(KeyScope::new("till").ok().as_ref());
    let placeholder = OrderView::in_event(&Order { key: foreign, ..sell }, None).key;
    assert!(placeholder.as_str().ends_with("13"), "{placeholder:?}");
}

#[test]
fn other_events_show_their_hold_or_their_stock() {
    let name = "A".parse().unwrap();
    let stock = Stock {
        held: 4,
        trade_volume: 5,
        version: 6,
        sellers: Sellers::Owners,
        max_quantity: Some(20),
        max_per_account: Some(8),
        ..Stock::new(name, Cents::new(250).unwrap(), 13)
    };
    let mut expected_stock = json!({
        "name": "A", "price": 2.5, "quantity": 9, "on_hand": 13, "held": 4, "trade_volume": 5, "version": 6,
        "open": true, "sellers": "owners", "max_quantity": 20, "max_per_account": 8,
    });
    assert_eq!(sent(&InventoryStock::from(&stock).view()), expected_stock);
    assert_eq!(sent(&StockView::from(&stock)), expected_stock);
    // After a count, more units can be held than exist.
    let counted = StockView::from(&Stock { on_hand: 3, is_open: false, ..stock });
    assert_eq!((counted.quantity, counted.on_hand, counted.held, counted.open), (0, 3, 4, false));
    assert!(InventoryStock::from(&Stock { is_removed: true, ..stock }).removed);
    expected_stock["removed"] = json!(false);

    let event = Event::Other(Box::new(OtherEvent {
        progress: Progress { events: 18, orders: 13 },
        kind: EventType::HoldChanged,
        time: at(TIME),
        token: Some("till".into()),
        reference: "cart 17".parse().ok(),
        account: "ann".parse().ok(),
        basket: Some(7),
        expires: Some(at(EXPIRES)),
        stock: Some(stock),
        changes: vec![UnitChange { name, on_hand: 2, held: -3 }],
    }));
    let expected = json!({
        "number": 18, "type": "hold_changed", "time": TIME, "token": "till", "reference": "cart 17", "account": "ann",
        "basket": 7, "expires": EXPIRES, "stock": expected_stock, "changes": [{"name": "A", "on_hand": 2, "held": -3}],
    });
    assert_eq!(sent(&EventView::seen_by(&event, None, true)), expected);
}
