//! Compares the stocks with the orders, and all copies of the stocks with each other.

use std::collections::BTreeMap;

use bazaar_domain::{
    ReplicaId, StockName,
    api::{
        StockView,
        admin::{Inventory, InventoryStock},
    },
    limits::STOCK_QUANTITY_MAX,
};

use super::audit::Sums;
use crate::output::verdicts::Row;

/// All copies of the stocks, read at about the same time. An error says why a copy could not be read.
#[derive(Debug, Clone, PartialEq)]
pub struct StockCopies {
    pub replicas: Vec<(ReplicaId, Result<Inventory, String>)>,
    pub catalog: Result<Vec<StockView>, String>,
    pub frontend: Result<Vec<StockView>, String>,
}

pub fn rows(copies: &StockCopies, sums: &BTreeMap<StockName, Sums>) -> Vec<Row> {
    vec![conservation(copies, sums), agreement(copies)]
}

fn conservation(copies: &StockCopies, sums: &BTreeMap<StockName, Sums>) -> Row {
    const NAME: &str = "listed + sold - bought = quantity";
    let mut problems = Vec::new();
    for (id, inventory) in &copies.replicas {
        match inventory {
            Ok(inventory) => {
                let wrong = wrong_stocks(inventory, sums);
                problems.extend(wrong.into_iter().map(|problem| format!("replica {id}: {problem}")));
            }
            Err(reason) => problems.push(format!("cannot read the stocks of replica {id}: {reason}")),
        }
    }
    if copies.replicas.is_empty() {
        problems.push("no replica answers".into());
    }
    let inventory = copies.replicas.iter().find_map(|(_, inventory)| inventory.as_ref().ok());
    let stocks = inventory.map_or(0, |inventory| inventory.listed().count());
    Row::of(
        NAME,
        &problems,
        format!("{} on {} replicas", crate::output::counted(stocks as u64, "stock"), copies.replicas.len()),
    )
}

/// The stocks of a replica that do not match the orders.
fn wrong_stocks(inventory: &Inventory, sums: &BTreeMap<StockName, Sums>) -> Vec<String> {
    let known: BTreeMap<StockName, &InventoryStock> =
        inventory.stocks.iter().map(|stock| (stock.name, stock)).collect();
    let unlisted =
        sums.keys().filter(|name| !known.contains_key(name)).map(|name| format!("{name} has orders but no stock"));
    let wrong = known.values().filter_map(|stock| {
        let Sums { orders, bought, sold, version } = sums.get(&stock.name).copied().unwrap_or_default();
        let InventoryStock { name, quantity, trade_volume, listed, version: found_version, .. } = stock;
        // 128 bits cannot overflow here, whatever a faulty replica returns.
        let expected = i128::from(*listed) + sold - bought;
        let volume = bought + sold;
        // `listed` wraps around at 64 bits, and the volume stops counting at its maximum.
        if *quantity != expected as u64 {
            Some(format!(
                "{name}: {listed} listed + {sold} sold - {bought} bought = {expected}, but the quantity is {quantity}"
            ))
        } else if i128::from(*trade_volume) != volume.min(STOCK_QUANTITY_MAX.into()) {
            Some(format!("{name}: the volume of all orders is {volume}, but trade_volume is {trade_volume}"))
        } else if *found_version < version.max(orders + 1) {
            Some(format!("{name}: has {orders} orders up to version {version}, but its version is {found_version}"))
        } else {
            None
        }
    });
    wrong.chain(unlisted).collect()
}

fn agreement(copies: &StockCopies) -> Row {
    let replicas = copies.replicas.iter().map(|(id, inventory)| {
        let views = inventory.as_ref().map(|inventory| inventory.listed().map(InventoryStock::view).collect());
        (format!("replica {id}"), views.map_err(Clone::clone))
    });
    let others =
        [("the catalog".to_owned(), copies.catalog.clone()), ("the frontend".to_owned(), copies.frontend.clone())];
    let mut problems = Vec::new();
    let mut first: Option<(String, Stocks)> = None;
    let mut count = 0;
    for (process, stocks) in replicas.chain(others) {
        let stocks: Stocks = match stocks {
            Ok(stocks) => stocks.into_iter().map(|stock| (stock.name, stock)).collect(),
            Err(reason) => {
                problems.push(format!("cannot read the stocks of {process}: {reason}"));
                continue;
            }
        };
        count += 1;
        match &first {
            None => first = Some((process, stocks)),
            Some((other, expected)) if *expected != stocks => {
                problems.push(difference(other, expected, &process, &stocks));
            }
            Some(_) => {}
        }
    }
    Row::of("replicas, catalog and frontend agree on all stocks", &problems, format!("{count} copies"))
}

type Stocks = BTreeMap<StockName, StockView>;

fn difference(one: &str, left: &Stocks, other: &str, right: &Stocks) -> String {
    let names = left.keys().chain(right.keys());
    let name = names.into_iter().find(|name| left.get(name) != right.get(name)).expect("the two are known to differ");
    let text = |stock: Option<&StockView>| {
        stock.map_or("none".into(), |stock| format!("{} at version {}", stock.quantity, stock.version))
    };
    format!("{name}: {one} has {}, {other} has {}", text(left.get(name)), text(right.get(name)))
}

#[cfg(test)]
mod tests {
    use bazaar_domain::Cents;

    use super::*;

    fn name() -> StockName {
        StockName::new("BoarCo").unwrap()
    }

    /// 100 listed, 10 bought and 4 sold in three orders, and one listing change.
    fn stock() -> InventoryStock {
        InventoryStock {
            name: name(),
            price: Cents::new(1).unwrap(),
            quantity: 94,
            trade_volume: 14,
            version: 5,
            listed: 100,
            removed: false,
            held: 0,
            sellers: bazaar_domain::Sellers::Anyone,
            max_per_account: None,
            max_quantity: None,
        }
    }

    fn sums() -> BTreeMap<StockName, Sums> {
        [(name(), Sums { orders: 3, bought: 10, sold: 4, version: 5 })].into()
    }

    fn copies(stock: &InventoryStock) -> StockCopies {
        let inventory = Inventory { log_index: 9, stocks: vec![stock.clone()] };
        StockCopies {
            replicas: vec![(1, Ok(inventory.clone())), (2, Ok(inventory))],
            catalog: Ok(vec![stock.view()]),
            frontend: Ok(vec![stock.view()]),
        }
    }

    fn failed(copies: &StockCopies, sums: &BTreeMap<StockName, Sums>) -> Vec<String> {
        rows(copies, sums).into_iter().filter(|row| !row.passed).map(|row| row.name).collect()
    }

    #[test]
    fn counters_at_their_limits_match_the_orders() {
        let much_traded = InventoryStock { trade_volume: STOCK_QUANTITY_MAX, ..stock() };
        let sums = [(name(), Sums { orders: 3, bought: (1 << 64) + 10, sold: 4, version: 5 })].into();
        assert!(failed(&copies(&much_traded), &sums).is_empty());
    }

    #[test]
    fn stocks_that_match_the_orders_pass() {
        assert!(failed(&copies(&stock()), &sums()).is_empty());
    }

    #[test]
    fn a_wrong_quantity_volume_or_version_is_found_even_if_all_copies_agree() {
        for wrong in [
            InventoryStock { quantity: 93, ..stock() },
            InventoryStock { trade_volume: 13, ..stock() },
            InventoryStock { version: 4, ..stock() },
            InventoryStock { listed: i64::MAX, ..stock() },
        ] {
            assert_eq!(failed(&copies(&wrong), &sums()), ["listed + sold - bought = quantity"], "{wrong:?}");
        }
    }

    #[test]
    fn a_removed_stock_is_audited_but_only_replicas_show_it() {
        // Clients sold more than was listed.
        let removed = InventoryStock { quantity: 0, listed: -3, version: 6, removed: true, ..stock() };
        let sums = [(name(), Sums { orders: 3, bought: 5, sold: 8, version: 5 })].into();
        let shown = copies(&InventoryStock { trade_volume: 13, ..removed });
        let copies = StockCopies { catalog: Ok(vec![]), frontend: Ok(vec![]), ..shown.clone() };
        assert!(failed(&copies, &sums).is_empty());
        assert_eq!(failed(&shown, &sums), ["replicas, catalog and frontend agree on all stocks"]);
    }

    #[test]
    fn orders_of_a_missing_stock_are_found() {
        let mut more = sums();
        more.insert(StockName::new("Ghost").unwrap(), Sums { orders: 1, ..Sums::default() });
        assert_eq!(failed(&copies(&stock()), &more).len(), 1);
    }

    #[test]
    fn each_copy_that_differs_is_named() {
        let old = InventoryStock { version: 4, ..stock() };
        let mut wrong = copies(&stock());
        wrong.catalog = Ok(vec![old.view()]);
        let row = agreement(&wrong);
        assert_eq!(row.details, "BoarCo: replica 1 has 94 at version 5, the catalog has 94 at version 4");
        wrong.frontend = Err("timeout".into());
        assert!(agreement(&wrong).details.contains("cannot read the stocks of the frontend: timeout"));
        let mut replica = copies(&stock());
        replica.replicas[1].1 = Ok(Inventory { log_index: 9, stocks: vec![] });
        assert!(agreement(&replica).details.contains("replica 2 has none"));
    }

    #[test]
    fn the_quantities_cannot_be_checked_without_a_replica() {
        let none = StockCopies { replicas: vec![], ..copies(&stock()) };
        assert_eq!(failed(&none, &sums()), ["listed + sold - bought = quantity"]);
    }
}
