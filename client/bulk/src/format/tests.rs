//! Every field of an item appears under its own heading. So no two fields of a sample have the same value.

use bazaar_protocol::api::{
    OrderView, StockView,
    baskets::{BasketView, PositionView},
    events::EventView,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const TIME: &str = "2026-03-01T09:30:00.000Z";
const EXPIRES: &str = "2026-03-01T09:40:00.000Z";

/// `base` with the fields of `more`.
fn with(mut base: Value, more: Value) -> Value {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

fn stock() -> Value {
    json!({
        "name": "lamp", "price": 2.5, "quantity": 7, "on_hand": 9, "held": 2, "open": true, "sellers": "anyone",
        "trade_volume": 30, "version": 4,
    })
}

fn order() -> Value {
    json!({
        "number": 8, "time": TIME, "name": "lamp", "type": "buy", "quantity": 3, "price": 2.5, "stock_version": 4,
        "key": "k",
    })
}

fn event(kind: &str, more: Value) -> Value {
    let changes = [json!({"name": "lamp", "on_hand": -3, "held": 0})];
    with(json!({"number": 20, "time": TIME, "type": kind, "changes": changes}), more)
}

/// Checks the cells of the item's table row, which `row` separates with `|`, and its lines of CSV.
#[track_caller]
fn assert_listed<T: Item + DeserializeOwned>(item: Value, row: &str, records: &[&str]) {
    let item: T = serde_json::from_value(item).unwrap();
    let mut table = Table::new(T::COLUMNS);
    item.row(&mut table);
    let text = written(&mut table);
    let cells: Vec<_> = text.lines().nth(1).unwrap().split("  ").map(str::trim).filter(|it| !it.is_empty()).collect();
    assert_eq!(cells.join("|").replace(TIME, "TIME").replace(EXPIRES, "EXPIRES"), row);
    let mut csv = Vec::new();
    Record::write(&mut csv, |record| item.record(record));
    let csv = String::from_utf8(csv).unwrap().replace(TIME, "TIME").replace(EXPIRES, "EXPIRES");
    assert_eq!(csv, records.join("\n") + "\n");
    assert!(records.iter().all(|record| record.split(',').count() == T::CSV_HEADER.split(',').count()));
}

fn written(table: &mut Table) -> String {
    let mut out = Vec::new();
    table.write(&mut out);
    String::from_utf8(out).unwrap()
}

#[test]
fn a_stock_shows_only_the_rules_that_restrict_it() {
    assert_listed::<StockView>(stock(), "lamp|2.50|7|30|4|2|9", &["lamp,2.50,7,9,2,true,anyone,none,none,30,4"]);
    assert_listed::<StockView>(
        with(stock(), json!({"open": false, "sellers": "owners", "max_quantity": 5, "max_per_account": 6})),
        "lamp|2.50|7|30|4|2|9|closed sellers=owners max_per_account=6 max_quantity=5",
        &["lamp,2.50,7,9,2,false,owners,5,6,30,4"],
    );
}

#[test]
fn an_order_shows_its_account_basket_and_returns() {
    assert_listed::<OrderView>(
        with(order(), json!({"returned": 0})),
        "8|TIME|lamp|buy|3|2.50|4|k|-|-|-|-",
        &["8,TIME,lamp,buy,3,2.50,4,k,,,,,0,"],
    );
    let more = json!({"account": "ann", "basket": 5, "returns": 6, "restock": false, "returned": 1, "reference": "r"});
    assert_listed::<OrderView>(
        with(order(), more),
        "8|TIME|lamp|buy|3|2.50|4|k|ann|5|6|1|r",
        &["8,TIME,lamp,buy,3,2.50,4,k,ann,5,6,false,1,r"],
    );
}

#[test]
fn an_event_has_one_record_for_each_stock_that_it_changes() {
    assert_listed::<EventView>(
        event("order", json!({"order": order()})),
        "20|TIME|order|lamp on hand -3|8|-|-|-|-",
        &["20,TIME,order,lamp,-3,0,2.50,8,,,,,"],
    );
    let changes = json!([{"name": "lamp", "on_hand": 0, "held": 2}, {"name": "mug", "on_hand": 1, "held": -4}]);
    let more = json!({
        "changes": changes, "basket": 5, "expires": EXPIRES, "account": "ann", "token": "web", "reference": "r",
    });
    assert_listed::<EventView>(
        event("hold_made", more),
        "20|TIME|hold_made|lamp held +2, mug on hand +1 held -4 (until EXPIRES)|-|5|ann|web|r",
        &["20,TIME,hold_made,lamp,0,2,,,5,EXPIRES,ann,web,r", "20,TIME,hold_made,mug,1,-4,,,5,EXPIRES,ann,web,r"],
    );
    assert_listed::<EventView>(
        event("stock_changed", json!({"changes": [], "stock": with(stock(), json!({"removed": false}))})),
        "20|TIME|stock_changed|(open at 2.50)|-|-|-|-|-",
        &["20,TIME,stock_changed,,,,2.50,,,,,,"],
    );
}

#[test]
fn the_summary_of_an_event_adds_what_its_changes_do_not_say() {
    let changed = |open, removed| json!({"stock": with(stock(), json!({"open": open, "removed": removed}))});
    let many = ["a", "b", "c", "d", "e"].map(|name| json!({"name": name, "on_hand": 0, "held": 0}));
    for (kind, more, expected) in [
        ("stock_changed", changed(false, false), "lamp on hand -3 (closed at 2.50)"),
        ("stock_changed", changed(false, true), "lamp on hand -3 (removed)"),
        ("order", json!({"order": with(order(), json!({"returns": 6}))}), "lamp on hand -3 (returns order 6)"),
        ("hold_changed", json!({"expires": EXPIRES}), "lamp on hand -3 (until 2026-03-01T09:40:00.000Z)"),
        ("hold_expired", json!({"expires": EXPIRES, "changes": many}), "a, b, c, and 2 more"),
    ] {
        assert_eq!(summary(&serde_json::from_value(event(kind, more)).unwrap()), expected);
    }
}

#[test]
fn a_position_may_be_negative() {
    assert_listed::<PositionView>(json!({"name": "lamp", "quantity": -3, "held": 2}), "lamp|-3|2", &["lamp,-3,2"]);
}

#[test]
fn a_hold_has_one_record_for_each_line() {
    let lamps = json!({"name": "lamp", "type": "buy", "quantity": 3, "price": 2.5});
    let mugs = json!({"name": "mug", "type": "buy", "quantity": 1, "price": 4});
    let hold = json!({
        "id": 5, "state": "held", "version": 2, "lines": [lamps], "total": 7.5, "orders": [], "time": TIME,
        "expires": EXPIRES, "key": "k",
    });
    assert_listed::<BasketView>(hold.clone(), "5|EXPIRES|-|7.50|3 lamp|-", &["5,2,TIME,EXPIRES,lamp,3,2.50,k,,"]);
    assert_listed::<BasketView>(
        with(hold, json!({"lines": [lamps, mugs], "total": 11.5, "account": "ann", "reference": "r"})),
        "5|EXPIRES|ann|11.50|2 lines|r",
        &["5,2,TIME,EXPIRES,lamp,3,2.50,k,ann,r", "5,2,TIME,EXPIRES,mug,1,4.00,k,ann,r"],
    );
}

#[test]
fn a_table_in_parts_has_one_header_and_columns_that_only_grow() {
    let mut table = Table::new(&["ID", "NOTE"]);
    assert_eq!(written(&mut table), "");
    table.cell(1).cell("a").cell(2).cell("");
    assert_eq!(written(&mut table), " ID  NOTE\n 1   a\n 2\n");
    table.cell(3000).cell("b");
    assert_eq!(written(&mut table), " 3000  b\n");
    table.cell(4).cell("c");
    assert_eq!(written(&mut table), " 4     c\n");
}

#[test]
fn columns_are_hidden_only_if_no_row_has_a_value_in_any_of_them() {
    for (value, expected) in [(None, " A  D\n 1  x\n 2  y\n"), (Some(7), " A  B  C  D\n 1  -  -  x\n 2  -  7  y\n")] {
        let mut table = Table::new(&["A", "B", "C", "D"]);
        table.cell(1).optional(None::<u8>).optional(None::<u8>).cell("x");
        table.cell(2).optional(None::<u8>).optional(value).cell("y");
        table.hide_if_empty(1..3);
        assert_eq!(written(&mut table), expected);
    }
}

#[test]
fn any_one_separator_or_quote_puts_a_csv_cell_in_quotes() {
    for (sign, written) in [(",", ","), (";", ";"), ("\t", "\t"), ("\r", "\r"), ("\n", "\n"), ("\"", "\"\"")] {
        let mut csv = Vec::new();
        Record::write(&mut csv, |record| _ = record.text(format!("x{sign}y").as_str()));
        assert_eq!(String::from_utf8(csv).unwrap(), format!("\"x{written}y\"\n"));
    }
}
