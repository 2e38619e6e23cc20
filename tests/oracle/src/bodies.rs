//! The JSON of requests and responses, as `docs/reference/http.md` describes it.
//!
//! The product has its own code for this. The oracle must not call it: a wrong total would then be expected too.

use bazaar_shop::{
    IdempotencyKey, KeyScope, ListingChange, Operation, Order, Side, Stock,
    basket::{Basket, PricedLine},
    feed::Event,
    operation::{BasketAction, QuantityChange},
};
use serde_json::{Value, json};

/// As the client sent it, without the token name.
pub(crate) fn key(key: &IdempotencyKey) -> String {
    key.seen_by(key.scope().and_then(|token| KeyScope::new(token).ok()).as_ref(), 0).to_string()
}

fn money(cents: i128) -> f64 {
    cents as f64 / 100.0
}

/// Responses omit fields without a value.
fn without_nulls(mut object: Value) -> Value {
    object.as_object_mut().expect("all callers pass objects").retain(|_, value| !value.is_null());
    object
}

pub(crate) fn stock(stock: &Stock) -> Value {
    without_nulls(json!({
        "name": stock.name,
        "price": money(stock.price.get().into()),
        "quantity": stock.on_hand.saturating_sub(stock.held),
        "on_hand": stock.on_hand,
        "held": stock.held,
        "open": stock.is_open,
        "trade_volume": stock.trade_volume,
        "version": stock.version,
        "sellers": stock.sellers,
        "max_quantity": stock.max_quantity,
        "max_per_account": stock.max_per_account,
    }))
}

/// Without `returned`, the only field that changes. The fuzzer checks that one.
pub(crate) fn order(order: &Order) -> Value {
    without_nulls(json!({
        "number": order.number,
        "name": order.name,
        "type": order.side,
        "quantity": order.quantity,
        "price": money(order.price.get().into()),
        "stock_version": order.stock_version,
        "time": order.time,
        "reference": order.reference,
        "account": order.account,
        "basket": order.basket,
        "returns": order.returns,
        "restock": order.returns.map(|_| order.restock),
        "key": key(&order.key),
    }))
}

pub(crate) fn basket(basket: &Basket) -> Value {
    let sum_of = |side: Side| -> i128 {
        let lines = basket.lines.iter().filter(|line| line.side == side);
        lines.map(|line| i128::from(line.quantity.get()) * i128::from(line.price.get())).sum()
    };
    let line = |line: &PricedLine| json!({"name": line.name, "type": line.side, "quantity": line.quantity, "price": line.price});
    let lines: Vec<Value> = basket.lines.iter().map(line).collect();
    let orders = basket.first_order.map_or(0..0, |first| first..first + basket.lines.len() as u64);
    without_nulls(json!({
        "id": basket.id,
        "state": basket.state,
        "version": basket.version,
        "lines": lines,
        "total": money(sum_of(Side::Buy) - sum_of(Side::Sell)),
        "orders": Vec::from_iter(orders),
        "time": basket.time,
        "expires": basket.expires,
        "account": basket.account,
        "reference": basket.reference,
        "key": key(&basket.key),
    }))
}

pub(crate) fn basket_return(first: u64, count: u64, total_cents: i128) -> Value {
    json!({ "orders": Vec::from_iter(first..first + count), "total": money(total_cents) })
}

pub(crate) fn event(number: u64, event: &Event) -> Value {
    without_nulls(match event {
        Event::Order(made) => {
            let units = made.quantity.get().cast_signed();
            let on_hand = match made.side {
                Side::Buy => -units,
                Side::Sell if made.restock => units,
                Side::Sell => 0,
            };
            json!({
                "number": number,
                "type": "order",
                "time": made.time,
                "token": made.key.scope(),
                "reference": made.reference,
                "account": made.account,
                "basket": made.basket,
                "changes": [{ "name": made.name, "on_hand": on_hand, "held": 0 }],
                "order": order(made),
            })
        }
        Event::Other(other) => {
            let changed = other.stock.as_ref().map(|changed| {
                let mut body = stock(changed);
                body["removed"] = json!(changed.is_removed);
                body
            });
            json!({
                "number": number,
                "type": other.kind,
                "time": other.time,
                "token": other.token,
                "reference": other.reference,
                "account": other.account,
                "basket": other.basket,
                "expires": other.expires,
                "changes": other.changes,
                "stock": changed,
            })
        }
    })
}

/// The path and body of the request for this operation. A client may have omitted fields.
pub(crate) fn request(operation: &Operation) -> (String, Value) {
    let (path, mut body) = match operation {
        Operation::Trade(trade) => ("/orders".into(), json!(trade)),
        Operation::Basket(basket) => ("/baskets".into(), json!(basket)),
        Operation::Return(request) => (format!("/orders/{}/returns", request.number), json!(request)),
        Operation::OnBasket(request) => {
            let (action, body) = match &request.action {
                BasketAction::Confirm { version } => ("confirm", json!({ "version": version })),
                BasketAction::Cancel => ("cancel", json!({})),
                BasketAction::Change { lines, hold_seconds } => {
                    ("change", json!({ "lines": lines, "hold_seconds": hold_seconds }))
                }
                BasketAction::Return { lines, restock } => ("returns", json!({ "lines": lines, "restock": restock })),
            };
            (format!("/baskets/{}/{action}", request.id), body)
        }
        Operation::Listing(listing) => {
            let mut body = listing_change(&listing.change);
            body["name"] = json!(listing.name);
            body["reference"] = json!(listing.reference);
            ("/admin/stocks".into(), body)
        }
    };
    body["key"] = json!(key(operation.key()));
    (path, body)
}

fn listing_change(change: &ListingChange) -> Value {
    match change {
        ListingChange::List { price, quantity, max_quantity, sellers, max_per_account } => json!({
            "action": "list",
            "price": price,
            "quantity": quantity,
            "max_quantity": max_quantity,
            "sellers": sellers,
            "max_per_account": max_per_account,
        }),
        ListingChange::Reprice { price } => json!({ "action": "reprice", "price": price }),
        ListingChange::Restock { quantity } => json!({ "action": "restock", "quantity": quantity }),
        ListingChange::Remove => json!({ "action": "remove" }),
        ListingChange::Update(update) => {
            let mut body = json!(update);
            body["action"] = json!("set");
            match update.quantity {
                None => {}
                Some(QuantityChange::Available(quantity)) => body["quantity"] = json!(quantity),
                Some(QuantityChange::Count { on_hand, since }) => {
                    body["on_hand"] = json!(on_hand);
                    body["since"] = json!(since);
                }
                Some(QuantityChange::Lower(quantity)) => {
                    body["action"] = json!("lower");
                    body["quantity"] = json!(quantity);
                }
            }
            body
        }
    }
}
