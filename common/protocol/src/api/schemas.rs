//! The parts of the API descriptions that cannot be derived.

use serde_json::{Value, json};

/// The example stock in the OpenAPI descriptions.
pub fn stock_example() -> Value {
    json!({"name": "GameStart", "price": 15.99, "quantity": 100, "on_hand": 100, "open": true, "trade_volume": 0, "version": 1, "held": 0, "sellers": "anyone"})
}

/// The example order in the OpenAPI descriptions.
pub fn order_example() -> Value {
    json!({
        "number": 7, "name": "GameStart", "type": "buy", "quantity": 3, "price": 15.99, "stock_version": 12,
        "time": "2026-03-01T09:30:00.123Z", "returned": 0, "key": "k1",
    })
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{
        limits::*,
        values::{Cents, IdempotencyKey, Quantity, Reference, RequestedPrice},
    };

    use utoipa::PartialSchema;

    use super::*;
    use crate::{
        api::{OrderPage, StockView, TradeBatchBody},
        limits::*,
    };

    fn property<T: PartialSchema>(name: &str) -> Value {
        serde_json::to_value(T::schema()).unwrap()["properties"][name].clone()
    }

    /// The derived schemas contain literals, because the derive macro does not accept constants.
    #[test]
    fn schemas_contain_the_current_limits() {
        assert_eq!(json!(IdempotencyKey::schema())["maxLength"], KEY_BYTES_MAX);
        assert_eq!(json!(Reference::schema())["maxLength"], REFERENCE_CHARS_MAX);
        assert_eq!(json!(Quantity::schema())["maximum"], TRADE_QUANTITY_MAX);
        assert_eq!(json!(Cents::schema())["maximum"], PRICE_CENTS_MAX / 100);
        assert_eq!(json!(RequestedPrice::schema())["maximum"], PRICE_CENTS_MAX / 100);
        assert_eq!(property::<TradeBatchBody>("orders")["maxItems"], BATCH_TRADES_MAX);
        assert_eq!(property::<OrderPage>("data")["maxItems"], PAGE_ORDERS_MAX);
        for name in ["quantity", "trade_volume"] {
            assert_eq!(property::<StockView>(name)["maximum"].as_f64(), Some(STOCK_QUANTITY_MAX as f64), "{name}");
        }
    }
}
