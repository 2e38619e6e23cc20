//! Compares the stocks with the orders, and all copies of the stocks with each other.

use std::collections::BTreeMap;

use bazaar_domain::{
    ReplicaId, Side, StockName,
    api::{OrderView, StockView, admin::InventoryStock},
    limits::STOCK_QUANTITY_MAX,
};

use crate::output::{counted, verdicts::Row};

type Inventory = BTreeMap<StockName, InventoryStock>;
/// The stocks of each replica, or why they could not be read.
pub type Inventories = Vec<(ReplicaId, Result<Inventory, String>)>;

/// All copies of the stocks. An error says why a copy could not be read.
#[derive(Debug, Clone, PartialEq)]
pub struct StockCopies {
    /// Read after the other two, so that one of them has the newest version of each stock.
    pub replicas: Inventories,
    pub catalog: Result<Vec<StockView>, String>,
    pub frontend: Result<Vec<StockView>, String>,
}

/// Totals of the orders of one stock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Sums {
    orders: u64,
    /// Quantity bought by clients.
    bought: i128,
    /// Quantity sold by clients.
    sold: i128,
    /// The stock's version after its newest order.
    version: u64,
}

/// Compares each inventory with the orders that were made before it was read.
pub struct Conservation<'a> {
    inventories: &'a Inventories,
    /// One for each inventory.
    sums: Vec<BTreeMap<StockName, Sums>>,
    applied_orders: u64,
}

impl<'a> Conservation<'a> {
    /// Every replica had at least `applied_orders` before its inventory was read.
    pub fn new(inventories: &'a Inventories, applied_orders: u64) -> Self {
        Self { inventories, sums: vec![BTreeMap::new(); inventories.len()], applied_orders }
    }

    pub fn take(&mut self, order: &OrderView) {
        for ((_, inventory), sums) in self.inventories.iter().zip(&mut self.sums) {
            let version = || Some(inventory.as_ref().ok()?.get(&order.name)?.version);
            // The version alone would excuse a stock that has missed its last orders.
            if order.number > self.applied_orders && Some(order.stock_version) > version() {
                continue;
            }
            let sums = sums.entry(order.name).or_default();
            sums.orders += 1;
            sums.version = order.stock_version.max(sums.version);
            match order.side {
                Side::Buy => sums.bought += i128::from(order.quantity.get()),
                Side::Sell => sums.sold += i128::from(order.quantity.get()),
            }
        }
    }

    pub fn row(&self) -> Row {
        let mut problems = Vec::new();
        let mut stocks = 0;
        for ((id, inventory), sums) in self.inventories.iter().zip(&self.sums) {
            match inventory {
                Ok(inventory) => {
                    problems.extend(wrong_stocks(inventory, sums).iter().map(|text| format!("replica {id}: {text}")));
                    stocks = inventory.values().filter(|stock| !stock.removed).count();
                }
                Err(reason) => problems.push(format!("cannot read the stocks of replica {id}: {reason}")),
            }
        }
        if self.inventories.is_empty() {
            problems.push("no replica answers".into());
        }
        let passed = format!("{} on {} replicas", counted(stocks as u64, "stock"), self.inventories.len());
        Row::of("listed + sold - bought = quantity + held", &problems, passed)
    }
}

/// The stocks of a replica that do not match the orders.
fn wrong_stocks(known: &Inventory, sums: &BTreeMap<StockName, Sums>) -> Vec<String> {
    let unlisted =
        sums.keys().filter(|name| !known.contains_key(name)).map(|name| format!("{name} has orders but no stock"));
    let wrong = known.values().filter_map(|stock| {
        let Sums { orders, bought, sold, version } = sums.get(&stock.name).copied().unwrap_or_default();
        let InventoryStock { name, quantity, held, trade_volume, listed, version: found_version, .. } = stock;
        // 128 bits cannot overflow here, whatever a faulty replica returns.
        let expected = i128::from(*listed) + sold - bought;
        let volume = bought + sold;
        // `listed` wraps around at 64 bits, and the volume stops counting at its maximum.
        if quantity.wrapping_add(*held) != expected as u64 {
            Some(format!(
                "{name}: {listed} listed + {sold} sold - {bought} bought = {expected}, but it has {quantity} + {held} held"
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

/// The newest version of each stock, and a replica that has it.
fn newest(inventories: &Inventories) -> BTreeMap<StockName, (ReplicaId, &InventoryStock)> {
    let mut newest = BTreeMap::new();
    for (id, inventory) in inventories {
        for (name, stock) in inventory.iter().flatten() {
            let known = newest.entry(*name).or_insert((*id, stock));
            if stock.version > known.1.version {
                *known = (*id, stock);
            }
        }
    }
    newest
}

/// Every copy of a stock must equal the newest one. Only if the stock has changed since the `earlier` inventories, a copy
/// may also have a version in between, because the copies cannot be read at the same instant.
pub fn agreement(earlier: &Inventories, copies: &StockCopies) -> Row {
    let shown = |stock: &InventoryStock| (!stock.removed).then(|| stock.view());
    let replicas = copies.replicas.iter().map(|(id, inventory)| {
        let views = inventory.as_ref().map(|inventory| inventory.values().filter_map(shown).collect());
        (format!("replica {id}"), views.map_err(Clone::clone))
    });
    let others =
        [("the catalog".to_owned(), copies.catalog.clone()), ("the frontend".to_owned(), copies.frontend.clone())];
    let earlier = newest(earlier);
    let newest = newest(&copies.replicas);
    let mut problems = Vec::new();
    for (process, stocks) in replicas.chain(others) {
        let mut stocks: BTreeMap<StockName, StockView> = match stocks {
            Ok(stocks) => stocks.into_iter().map(|stock| (stock.name, stock)).collect(),
            Err(reason) => {
                problems.push(format!("cannot read the stocks of {process}: {reason}"));
                continue;
            }
        };
        let difference = newest.iter().find_map(|(name, (id, last))| {
            let copy = stocks.remove(name);
            let first = earlier.get(name).map(|(_, stock)| *stock);
            let between = first.map_or(0, |stock| stock.version) + 1..last.version;
            let is_first = last.version >= between.start && copy == first.and_then(shown);
            if copy == shown(last) || is_first || copy.as_ref().is_some_and(|copy| between.contains(&copy.version)) {
                return None;
            }
            Some(format!("{name}: replica {id} has {}, {process} has {}", text(shown(last)), text(copy)))
        });
        let unknown = stocks.keys().next().filter(|_| copies.replicas.iter().any(|(_, inventory)| inventory.is_ok()));
        let unknown = unknown.map(|name| format!("{name}: {process} has it, but no replica does"));
        problems.extend(difference.or(unknown));
    }
    let passed = format!("{} copies", copies.replicas.len() + 2);
    Row::of("replicas, catalog and frontend agree on all stocks", &problems, passed)
}

fn text(stock: Option<StockView>) -> String {
    match stock {
        None => "none".into(),
        Some(StockView { quantity, held: 0, version, .. }) => format!("{quantity} at version {version}"),
        Some(StockView { quantity, held, version, .. }) => format!("{quantity} + {held} held at version {version}"),
    }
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
        let inventory = Inventory::from([(stock.name, stock.clone())]);
        StockCopies {
            replicas: vec![(1, Ok(inventory.clone())), (2, Ok(inventory))],
            catalog: Ok(vec![stock.view()]),
            frontend: Ok(vec![stock.view()]),
        }
    }

    fn failed(copies: &StockCopies, sums: &BTreeMap<StockName, Sums>) -> Vec<String> {
        let sums = vec![sums.clone(); copies.replicas.len()];
        let rows = [
            Conservation { sums, ..Conservation::new(&copies.replicas, 0) }.row(),
            agreement(&copies.replicas, copies),
        ];
        rows.into_iter().filter(|row| !row.passed).map(|row| row.name).collect()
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
            InventoryStock { held: 1, ..stock() },
            InventoryStock { trade_volume: 13, ..stock() },
            InventoryStock { version: 4, ..stock() },
            InventoryStock { listed: i64::MAX, ..stock() },
        ] {
            assert_eq!(failed(&copies(&wrong), &sums()), ["listed + sold - bought = quantity + held"], "{wrong:?}");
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
    fn only_orders_after_the_inventory_are_left_out() {
        let inventories = copies(&InventoryStock { quantity: 90, held: 4, ..stock() }).replicas;
        let passes = |applied_orders| {
            let mut conservation = Conservation::new(&inventories, applied_orders);
            for (number, side, quantity, version) in [(1, "buy", 10, 2), (2, "sell", 4, 5), (3, "buy", 1, 6)] {
                let order = serde_json::json!({
                    "number": number, "name": name(), "type": side, "quantity": quantity, "price": 1,
                    "stock_version": version, "key": "k", "time": "2026-03-01T09:30:00.123Z",
                });
                conservation.take(&serde_json::from_value(order).unwrap());
            }
            conservation.row().passed
        };
        assert_eq!([0, 2, 3].map(passes), [true, true, false]);
    }

    #[test]
    fn a_copy_of_a_changing_stock_may_have_any_version_since_the_earlier_read() {
        let earlier = copies(&stock());
        let now = copies(&InventoryStock { version: 7, ..stock() });
        let agrees = |version, quantity| {
            let catalog = Ok(vec![StockView { version, quantity, ..stock().view() }]);
            agreement(&earlier.replicas, &StockCopies { catalog, ..now.clone() }).passed
        };
        assert!(agrees(5, 94) && agrees(6, 1) && agrees(7, 94));
        assert!(!agrees(4, 94) && !agrees(5, 1) && !agrees(7, 1) && !agrees(8, 94));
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
        let row = agreement(&wrong.replicas, &wrong);
        assert_eq!(row.details, "BoarCo: replica 1 has 94 at version 5, the catalog has 94 at version 4");
        wrong.frontend = Err("timeout".into());
        assert!(agreement(&wrong.replicas, &wrong).details.contains("cannot read the stocks of the frontend: timeout"));
        let mut replica = copies(&stock());
        replica.replicas[1].1 = Ok(Inventory::new());
        assert!(agreement(&replica.replicas, &replica).details.contains("replica 2 has none"));
    }

    #[test]
    fn the_quantities_cannot_be_checked_without_a_replica() {
        let none = StockCopies { replicas: vec![], ..copies(&stock()) };
        assert_eq!(failed(&none, &sums()), ["listed + sold - bought = quantity + held"]);
    }
}
