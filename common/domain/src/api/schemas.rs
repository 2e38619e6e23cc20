//! OpenAPI schemas of the value types. The bodies in [`crate::api`] refer to them.

use utoipa::{
    PartialSchema, ToSchema,
    openapi::{
        RefOr, Schema, SchemaFormat,
        schema::{KnownFormat, ObjectBuilder, Type},
    },
};

use crate::{
    limits::{KEY_BYTES_MAX, PRICE_CENTS_MAX, REFERENCE_CHARS_MAX, STOCK_NAME_BYTES_MAX, TRADE_QUANTITY_MAX},
    values::{Cents, IdempotencyKey, Quantity, Reference, StockName, Timestamp},
};

/// The characters that [`Reference::new`] accepts.
const NO_CONTROL_CHARACTER: &str = r"[^\u0000-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]";

fn text(characters: &str, length_max: usize) -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::String)
        .pattern(Some(format!("^{characters}{{1,{length_max}}}$")))
        .min_length(Some(1))
        .max_length(Some(length_max))
}

macro_rules! impl_schema {
    ($type:ty, $name:literal, $schema:expr) => {
        impl PartialSchema for $type {
            fn schema() -> RefOr<Schema> {
                $schema.into()
            }
        }
        impl ToSchema for $type {
            fn name() -> std::borrow::Cow<'static, str> {
                $name.into()
            }
        }
    };
}

impl_schema!(
    StockName,
    "StockName",
    text("[A-Za-z0-9._-]", STOCK_NAME_BYTES_MAX).description(Some("The name of a stock.")).examples(["GameStart"])
);
impl_schema!(
    IdempotencyKey,
    "IdempotencyKey",
    text("[ -~]", KEY_BYTES_MAX)
        .description(Some("The idempotency key of a trade. Requests with the same key happen at most once."))
        .examples(["0192f0c4-6d1e-7a3b-9f1e-2c5d8e4b7a60"])
);
impl_schema!(
    Reference,
    "Reference",
    text(NO_CONTROL_CHARACTER, REFERENCE_CHARS_MAX)
        .description(Some("The client's own text for an order, such as the number of a cart. Printable characters."))
        .examples(["cart 17"])
);
impl_schema!(
    Timestamp,
    "Time",
    ObjectBuilder::new()
        .schema_type(Type::String)
        .format(Some(SchemaFormat::KnownFormat(KnownFormat::DateTime)))
        .description(Some("A time in UTC, with milliseconds."))
        .examples(["2026-03-01T09:30:00.123Z"])
);
impl_schema!(
    Quantity,
    "Quantity",
    ObjectBuilder::new()
        .schema_type(Type::Integer)
        .minimum(Some(1_u64))
        .maximum(Some(TRADE_QUANTITY_MAX))
        .description(Some("The quantity of a trade, a whole number without a decimal point or an exponent."))
        .examples([3])
);
impl_schema!(
    Cents,
    "Price",
    ObjectBuilder::new()
        .schema_type(Type::Number)
        .minimum(Some(0_u64))
        .maximum(Some(PRICE_CENTS_MAX / 100))
        .description(Some("The price per unit, with two decimals."))
        .examples([15.99])
);

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::{
        api::{OrderPage, StockView, TradeBatchBody},
        limits::{BATCH_TRADES_MAX, PAGE_ORDERS_MAX, STOCK_QUANTITY_MAX},
    };

    fn property<T: PartialSchema>(name: &str) -> Value {
        serde_json::to_value(T::schema()).unwrap()["properties"][name].clone()
    }

    /// The derived schemas contain literals, because the derive macro does not accept constants.
    #[test]
    fn schemas_contain_the_current_limits() {
        assert_eq!(property::<TradeBatchBody>("orders")["maxItems"], BATCH_TRADES_MAX);
        assert_eq!(property::<OrderPage>("data")["maxItems"], PAGE_ORDERS_MAX);
        for name in ["quantity", "trade_volume"] {
            assert_eq!(property::<StockView>(name)["maximum"].as_f64(), Some(STOCK_QUANTITY_MAX as f64), "{name}");
        }
    }
}
