//! The JSON bodies that a client could get wrong without noticing.

use bazaar_protocol::api::{KeyOutcome, admin::ListingBody, schemas::order_example};
use serde_json::{Value, json};

fn count_with(field: &str, value: Value) -> serde_json::Result<ListingBody> {
    serde_json::from_str(&json!({"action": "set", "name": "A", "on_hand": 1, field: value}).to_string())
}

#[test]
fn null_in_a_stock_change_is_an_error_or_changes_nothing() {
    for field in ["max_quantity", "max_per_account", "sellers", "version", "since"] {
        assert!(count_with(field, Value::Null).unwrap_err().to_string().contains("leave the field out"), "{field}");
    }
    for field in ["key", "reference", "price", "quantity", "open"] {
        assert_eq!(count_with(field, Value::Null).unwrap(), count_with("on_hand", json!(1)).unwrap(), "{field}");
    }
}

#[test]
fn only_the_word_none_removes_a_maximum() {
    for field in ["max_quantity", "max_per_account"] {
        for (value, expected) in [(json!("none"), None), (json!(5), Some(5))] {
            let body = count_with(field, value.clone()).unwrap();
            assert_eq!(body.max_quantity.or(body.max_per_account), Some(expected));
            assert_eq!(json!(body)[field], value);
        }
        for value in [json!(""), json!("None"), json!(false), json!(-1), json!(1.5)] {
            assert!(count_with(field, value).unwrap_err().to_string().contains("invalid maximum"));
        }
    }
}

#[test]
fn the_result_of_a_key_keeps_its_variant_when_it_gains_the_fields_of_another() {
    let time = "2026-03-01T09:30:00.123Z";
    let basket = json!({
        "id": 1, "state": "held", "version": 1, "lines": [], "total": 1.25, "orders": [], "time": time, "key": "k",
    });
    let mut order = order_example();
    order["basket"] = json!(1);
    let forms = [
        order,
        json!({"type": "basket", "basket": basket}),
        json!({"type": "basket_return", "orders": [2], "total": -1.25}),
        json!({"type": "rejection", "rejection": {"kind": "stock_closed", "message": "closed"}}),
        json!({"type": "stock_change", "stock_version": 3}),
    ];
    for form in &forms {
        for other in &forms {
            let mut later = other.as_object().unwrap().clone();
            later.extend(form.as_object().unwrap().clone());
            let outcome: KeyOutcome = serde_json::from_str(&json!(later).to_string()).unwrap();
            assert_eq!(json!(outcome), *form);
        }
    }
}

#[test]
fn the_result_of_a_key_with_an_unknown_type_is_an_error_even_if_it_has_the_fields_of_an_order() {
    let mut later = order_example();
    later["type"] = json!("swap");
    let error = serde_json::from_str::<KeyOutcome>(&later.to_string()).unwrap_err().to_string();
    assert!(error.contains("unknown result type 'swap'; upgrade this client"), "{error}");
}
