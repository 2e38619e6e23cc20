//! Checks all orders in one pass: their numbers have no gaps, their keys are unique, and each stock's versions increase.

use bazaar_protocol::{api::OrderView, status::health::counted};
use bazaar_shop::{IdempotencyKey, StockName};
use foldhash::{HashMap, HashSet};

use super::{PROBLEMS_MAX, Row, keys::Keys};

/// The name of the check that order numbers are consecutive.
const NO_GAPS: &str = "order numbers have no gaps";

/// Checks the orders of a cluster. Pass each order to [`Self::take`], from the first on, and then call [`Self::rows`].
#[derive(Debug, Default)]
pub struct OrderAudit {
    last_number: u64,
    /// The basket to which the last order belongs, if any.
    last_basket: Option<u64>,
    /// The key of the last order, if it is a return.
    return_key: Option<IdempotencyKey>,
    /// The buys that the request with that key has returned.
    returned: HashSet<u64>,
    highest_versions: HashMap<StockName, u64>,
    keys: Keys,
    /// Descriptions of gaps in the order numbers.
    gaps: Vec<String>,
    /// Descriptions of the orders that did not raise the version of their stock.
    versions: Vec<String>,
}

impl OrderAudit {
    /// The number of the last order that was checked.
    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Checks the next order.
    pub fn take(&mut self, order: &OrderView) {
        if order.number != self.last_number + 1 {
            keep(&mut self.gaps, || format!("order {} follows order {}", order.number, self.last_number));
        }
        self.last_number = order.number.max(self.last_number);
        // The orders of a basket share one key, so only the first is checked for a duplicate key. The replicas' audits
        // verify that these orders are exactly the basket's lines.
        let continues_basket = order.basket.is_some() && order.basket == self.last_basket;
        self.last_basket = order.basket;
        // The returns of a basket also share one key, but each returns a different buy.
        let continues_return = order
            .returns
            .is_some_and(|buy| self.return_key.as_ref() == Some(&order.key) && !self.returned.contains(&buy));
        if !continues_return {
            self.return_key = order.returns.map(|_| order.key.clone());
            self.returned.clear();
        }
        self.returned.extend(order.returns);
        if !continues_basket && !continues_return {
            self.keys.add(order.key.as_str(), order.number);
        }
        self.check_version(order);
    }

    /// Checks that an order has a higher version of its stock than all earlier orders of that stock.
    fn check_version(&mut self, order: &OrderView) {
        // A trade gets its order number and its stock version in the same step, so both must grow together. Adding a
        // stock gives it version 1, so its first order must have a higher one.
        let number = order.number;
        let name = order.name;
        let version = order.stock_version;
        let highest = self.highest_versions.entry(name).or_insert(1);
        if version <= *highest {
            keep(&mut self.versions, || {
                format!("order {number} set {name} to version {version}, but it already had {highest}")
            });
        }
        *highest = version.max(*highest);
    }

    /// Returns the result of each check, after all orders have been processed. `wanted` is the number of orders that
    /// the replicas have; it is a failure if the audit has seen fewer.
    pub fn rows(self, wanted: u64) -> Vec<Row> {
        let mut gaps = self.gaps;
        if self.last_number < wanted {
            gaps.push(format!("the replicas have {wanted} orders, but the frontend only {}", self.last_number));
        }
        let keys = format!("{} keys", self.keys.count);
        let describe = |(number, earlier): &(u64, u64)| format!("order {number} reuses the key of order {earlier}");
        let doubles = match self.keys.repeated(PROBLEMS_MAX) {
            Ok(repeated) => repeated.iter().map(describe).collect(),
            Err(error) => vec![format!("cannot compare the keys in a temporary file: {error}; check TMPDIR")],
        };
        vec![
            Row::of(NO_GAPS, &gaps, format!("1..{}", self.last_number)),
            Row::of("keys are unique", &doubles, keys),
            Row::of(
                "versions increase with every order",
                &self.versions,
                counted(self.highest_versions.len() as u64, "traded stock"),
            ),
        ]
    }
}

/// Adds a problem to the list, unless the list is full.
fn keep(problems: &mut Vec<String>, problem: impl FnOnce() -> String) {
    if problems.len() < PROBLEMS_MAX {
        problems.push(problem());
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{Cents, IdempotencyKey, Quantity, Side};

    use super::*;
    use crate::check::keys::tests::on_a_full_disk;

    fn order(number: u64, side: Side, stock_version: u64) -> OrderView {
        OrderView {
            number,
            name: StockName::new("BoarCo").unwrap(),
            side,
            quantity: Quantity::new(3).unwrap(),
            price: Cents::new(100).unwrap(),
            stock_version,
            transaction_number: None,
            time: bazaar_shop::Timestamp::from_millis(0),
            reference: None,
            key: IdempotencyKey::new(&format!("k{number}")).unwrap(),
            account: None,
            basket: None,
            returns: None,
            restock: None,
            returned: None,
        }
    }

    fn failed(audit: OrderAudit, wanted: u64) -> Vec<String> {
        audit.rows(wanted).into_iter().filter(|row| !row.passed).map(|row| row.name).collect()
    }

    fn audit_of(orders: &[OrderView]) -> OrderAudit {
        let mut audit = OrderAudit::default();
        orders.iter().for_each(|order| audit.take(order));
        audit
    }

    #[test]
    fn orders_without_gaps_pass() {
        let audit = audit_of(&[order(1, Side::Buy, 2), order(2, Side::Sell, 3), order(3, Side::Sell, 5)]);
        assert_eq!(failed(audit, 3), Vec::<String>::new());
    }

    #[test]
    fn a_gap_at_the_start_in_the_middle_or_at_the_end_is_found() {
        assert_eq!(failed(audit_of(&[order(2, Side::Buy, 2)]), 2), ["order numbers have no gaps"]);
        let middle = audit_of(&[order(1, Side::Buy, 2), order(3, Side::Buy, 3)]);
        assert_eq!(failed(middle, 3), ["order numbers have no gaps"]);
        assert_eq!(failed(audit_of(&[order(1, Side::Buy, 2)]), 2), ["order numbers have no gaps"]);
        let short = audit_of(&[order(1, Side::Buy, 2)]).rows(3);
        assert_eq!(short[0].details, "the replicas have 3 orders, but the frontend only 1");
    }

    #[test]
    fn a_key_used_twice_and_a_version_given_twice_are_found() {
        let double = OrderView { key: IdempotencyKey::new("k1").unwrap(), ..order(2, Side::Buy, 3) };
        assert_eq!(failed(audit_of(&[order(1, Side::Buy, 2), double]), 2), ["keys are unique"]);
        let same = audit_of(&[order(1, Side::Buy, 2), order(2, Side::Buy, 2)]);
        assert_eq!(failed(same, 2), ["versions increase with every order"]);
    }

    #[test]
    fn only_consecutive_orders_of_one_basket_may_share_a_key() {
        let key = IdempotencyKey::new("shared").unwrap();
        let line =
            |number, id| OrderView { key: key.clone(), basket: Some(id), ..order(number, Side::Buy, number + 1) };
        assert!(failed(audit_of(&[line(1, 1), line(2, 1)]), 2).is_empty());
        assert_eq!(failed(audit_of(&[line(1, 1), line(2, 2)]), 2), ["keys are unique"]);
        assert_eq!(failed(audit_of(&[line(1, 1), order(2, Side::Buy, 3), line(3, 1)]), 3), ["keys are unique"]);
    }

    fn details(orders: &[OrderView]) -> Vec<String> {
        audit_of(orders).rows(0).into_iter().map(|row| row.details).collect()
    }

    #[test]
    fn consecutive_returns_may_share_a_key_if_they_return_different_buys() {
        let back = |number, key, buy| OrderView {
            key: IdempotencyKey::new(key).unwrap(),
            returns: Some(buy),
            ..order(number, Side::Sell, number + 1)
        };
        assert_eq!(details(&[back(1, "a", 7), back(2, "a", 8), back(3, "b", 9)]), ["1..3", "2 keys", "1 traded stock"]);
        assert_eq!(details(&[back(1, "a", 7), back(2, "a", 7)])[1], "order 2 reuses the key of order 1");
        let twice = [back(1, "a", 7), back(2, "a", 8), back(3, "a", 7), back(4, "a", 8)];
        assert_eq!(details(&twice)[1], "order 3 reuses the key of order 1");
        assert_eq!(details(&[back(1, "a", 7), back(2, "b", 8), back(3, "b", 7)])[1], "2 keys");
        let apart = [back(1, "a", 7), order(2, Side::Buy, 3), back(3, "a", 8)];
        assert_eq!(details(&apart)[1], "order 3 reuses the key of order 1");
    }

    #[test]
    fn an_order_from_the_past_is_not_blamed_on_those_after_it() {
        let orders = [(1, 2), (2, 9), (1, 3), (3, 4)].map(|(number, version)| order(number, Side::Buy, version));
        let versions = "order 1 set BoarCo to version 3, but it already had 9; \
            order 3 set BoarCo to version 4, but it already had 9";
        assert_eq!(details(&orders), ["order 1 follows order 2", "order 1 reuses the key of order 1", versions]);
    }

    #[test]
    fn only_the_first_problems_are_recorded() {
        // Every order follows a gap, has the version of a new stock, and shares its key with one other order.
        let pairs = PROBLEMS_MAX as u64 + 1;
        let wrong = |index| OrderView { number: 2 * index + 2, ..order(index % pairs, Side::Buy, 1) };
        let details = details(&Vec::from_iter((0..2 * pairs).map(wrong)));
        assert!(details.iter().all(|text| text.ends_with(&format!("; and {} more", PROBLEMS_MAX - 3))), "{details:?}");
        let first =
            (1..=3).map(|index| format!("order {} reuses the key of order {}; ", 2 * (pairs + index), 2 * index));
        assert!(details[1].starts_with(&String::from_iter(first)), "{details:?}");
    }

    #[test]
    fn keys_that_cannot_be_compared_fail_their_check() {
        let mut audit = OrderAudit { keys: on_a_full_disk(), ..OrderAudit::default() };
        audit.take(&order(1, Side::Buy, 2));
        let details = "cannot compare the keys in a temporary file: disk full; check TMPDIR";
        assert_eq!(audit.rows(1)[1], Row::fail("keys are unique", details));
    }
}
