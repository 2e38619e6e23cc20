//! Checks that no acknowledged order is lost or has changed.

use bazaar_bulk::check::{PROBLEMS_MAX, Row};
use bazaar_protocol::api::OrderView;

use crate::load::record::Records;

/// Compares the orders that clients saw acknowledged with those of the cluster.
pub(super) struct Acknowledged {
    /// The records whose orders have not been seen yet.
    records: Records,
    /// The number of records at the start.
    count: usize,
    differences: Vec<String>,
}

impl Acknowledged {
    pub(super) fn new(records: Records) -> Self {
        Self { count: records.len(), records, differences: Vec::new() }
    }

    /// Compares the next order with its record, if it has one.
    pub(super) fn take(&mut self, order: &OrderView) {
        if let Some(record) = self.records.remove(&order.number)
            && self.differences.len() < PROBLEMS_MAX
        {
            self.differences.extend(record.difference(order));
        }
    }

    /// The result after all orders, or `None` if there were no records.
    pub(super) fn row(mut self) -> Option<Row> {
        self.differences.extend(self.records.values().map(|record| format!("missing: {record}")));
        let passed = format!("all {} exist unchanged", self.count);
        (self.count > 0).then(|| Row::of("no acknowledged order is lost", &self.differences, passed))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::load::record::Record;

    fn order(number: u64, side: &str) -> OrderView {
        let order = json!({
            "number": number, "name": "BoarCo", "type": side, "quantity": 3, "price": 1, "stock_version": number + 1,
            "time": "2026-03-01T09:30:00Z", "key": format!("k{number}"),
        });
        serde_json::from_value(order).unwrap()
    }

    #[test]
    fn an_acknowledged_order_that_is_missing_or_differs_is_found() {
        let verdict = |number, side| {
            let OrderView { number, name, side, quantity, stock_version, key, .. } = order(number, side);
            let record = Record { number, name, side, quantity, stock_version, key };
            let mut acknowledged = Acknowledged::new([(number, record)].into());
            (1..=2).for_each(|number| acknowledged.take(&order(number, "buy")));
            let row = acknowledged.row().unwrap();
            (row.passed, row.details)
        };
        assert_eq!(verdict(2, "buy"), (true, "all 1 exist unchanged".into()));
        assert_eq!(verdict(3, "buy"), (false, "missing: number 3: buy 3 BoarCo at version 4 under key k3".into()));
        let [sold, bought] = ["sell", "buy"].map(|side| format!("number 2: {side} 3 BoarCo at version 3 under key k2"));
        assert_eq!(verdict(2, "sell"), (false, format!("order 2 was acknowledged as {sold}, but is {bought}")));
    }

    #[test]
    fn differences_are_collected_up_to_a_limit_and_no_records_give_no_row() {
        let numbers = 1..=PROBLEMS_MAX as u64 + 1;
        let record = |number| {
            let OrderView { number, name, side, quantity, stock_version, key, .. } = order(number, "sell");
            (number, Record { number, name, side, quantity, stock_version, key })
        };
        let mut acknowledged = Acknowledged::new(numbers.clone().map(record).collect());
        numbers.for_each(|number| acknowledged.take(&order(number, "buy")));
        let details = acknowledged.row().unwrap().details;
        assert!(details.ends_with(&format!("and {} more", PROBLEMS_MAX - 3)), "{details}");
        assert!(Acknowledged::new(Records::new()).row().is_none());
    }
}
