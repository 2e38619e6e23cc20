//! Checks the stocks in two ways: against the sum of all events, and by comparing all copies with each other.

use std::collections::{BTreeMap, BTreeSet};

use bazaar_protocol::{
    ReplicaId,
    api::{
        StockView,
        admin::{self, InventoryStock},
        events::EventView,
    },
    status::health::counted,
};
use bazaar_shop::{StockName, limits::STOCK_QUANTITY_MAX};
use foldhash::HashMap;

use super::Row;

const REBUILT: &str = "the events add up to on_hand and held";

/// The stocks of one replica, as they were after its first `events` events.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Inventory {
    pub events: u64,
    pub stocks: BTreeMap<StockName, InventoryStock>,
}

impl From<admin::Inventory> for Inventory {
    fn from(admin::Inventory { events, stocks, .. }: admin::Inventory) -> Self {
        Self { events, stocks: stocks.into_iter().map(|stock| (stock.name, stock)).collect() }
    }
}

/// The stocks of each replica, or why they could not be read.
pub type Inventories = Vec<(ReplicaId, Result<Inventory, String>)>;

/// All copies of the stocks. An error says why a copy could not be read.
#[derive(Debug, Clone, PartialEq)]
pub struct StockCopies {
    /// The stocks of each replica. They are read last, so that some replica has the newest version of each stock.
    pub replicas: Inventories,
    pub catalog: Result<Vec<StockView>, String>,
    /// The stocks of each frontend, with its URL.
    pub frontends: Vec<(String, Result<Vec<StockView>, String>)>,
}

/// What the events of one stock add up to. The sums have 128 bits, so that even absurd values from a faulty replica
/// cannot overflow them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Sums {
    on_hand: i128,
    held: i128,
    volume: i128,
    /// The highest version that an event has shown.
    version: u64,
}

/// Rebuilds the stocks by adding up the events, and compares the result with the stocks of each replica.
///
/// The replicas may have been read at different moments. So each is compared when exactly the events that its inventory
/// includes have been added.
pub struct Rebuilt<'a> {
    inventories: &'a Inventories,
    sums: HashMap<StockName, Sums>,
    last_number: u64,
    problems: Vec<String>,
}

impl<'a> Rebuilt<'a> {
    /// Starts with no events. A replica that has no events yet is compared immediately.
    pub fn new(inventories: &'a Inventories) -> Self {
        let mut rebuilt = Self { inventories, sums: HashMap::default(), last_number: 0, problems: Vec::new() };
        rebuilt.compare();
        rebuilt
    }

    /// The number of events that must be added before all inventories have been compared.
    pub fn needed(&self) -> u64 {
        self.inventories.iter().filter_map(|(_, it)| Some(it.as_ref().ok()?.events)).max().unwrap_or(0)
    }

    /// Adds the next event to the sums, and compares the inventories that end with this event.
    pub fn take(&mut self, event: &EventView) {
        // Report a gap only if it is the first problem, because one gap makes all later sums wrong.
        if event.number != self.last_number + 1 && self.problems.is_empty() {
            self.problems.push(format!("event {} follows event {}", event.number, self.last_number));
        }
        self.last_number = event.number;
        for change in &event.changes {
            let sums = self.sums.entry(change.name).or_default();
            sums.on_hand += i128::from(change.on_hand);
            sums.held += i128::from(change.held);
        }
        if let Some(order) = &event.order {
            let sums = self.sums.entry(order.name).or_default();
            sums.volume += i128::from(order.quantity.get());
            sums.version = sums.version.max(order.stock_version);
        }
        self.compare();
    }

    /// Compares the sums with each inventory that includes exactly the events added so far.
    fn compare(&mut self) {
        for (id, inventory) in self.inventories {
            if let Ok(inventory) = inventory
                && inventory.events == self.last_number
            {
                self.problems
                    .extend(wrong_stocks(inventory, &self.sums).iter().map(|text| format!("replica {id}: {text}")));
            }
        }
    }

    /// Returns the result of the check, after all events have been added.
    pub fn row(mut self) -> Row {
        let mut stocks = 0;
        for (id, inventory) in self.inventories {
            match inventory {
                Ok(inventory) => stocks = inventory.stocks.values().filter(|stock| !stock.removed).count(),
                Err(reason) => self.problems.push(format!("cannot read the stocks of replica {id}: {reason}")),
            }
        }
        if self.inventories.is_empty() {
            self.problems.push("no replica is reachable".into());
        }
        if self.last_number < self.needed() {
            self.problems.push(format!(
                "the replicas have {} events, but the frontend only {}",
                self.needed(),
                self.last_number
            ));
        }
        let passed = counted(stocks as u64, "listed stock");
        Row::of(REBUILT, &self.problems, passed)
    }
}

/// Describes each stock of an inventory whose values differ from the sums of its events.
fn wrong_stocks(Inventory { stocks, .. }: &Inventory, sums: &HashMap<StockName, Sums>) -> Vec<String> {
    let unlisted: BTreeSet<_> = sums.keys().filter(|name| !stocks.contains_key(name)).collect();
    let unlisted = unlisted.into_iter().map(|name| format!("{name} has events but no stock"));
    let wrong = stocks.values().filter_map(|stock| {
        let sums = sums.get(&stock.name).copied().unwrap_or_default();
        let InventoryStock { name, on_hand, held, trade_volume, version, .. } = *stock;
        if (sums.on_hand, sums.held) != (on_hand.into(), held.into()) {
            Some(format!(
                "{name}: the events give {} on hand and {} held, but it has {on_hand} and {held}",
                sums.on_hand, sums.held
            ))
        // A stock's `trade_volume` saturates at its maximum, so cap the sum in the same way.
        } else if i128::from(trade_volume) != sums.volume.min(STOCK_QUANTITY_MAX.into()) {
            Some(format!("{name}: the volume of all orders is {}, but trade_volume is {trade_volume}", sums.volume))
        } else if version < sums.version {
            Some(format!("{name}: has orders up to version {}, but its version is {version}", sums.version))
        } else {
            None
        }
    });
    wrong.chain(unlisted).collect()
}

/// Finds the newest version of each stock in the inventories, together with a replica that has that version.
fn newest(inventories: &Inventories) -> BTreeMap<StockName, (ReplicaId, &InventoryStock)> {
    let mut newest = BTreeMap::new();
    for (id, inventory) in inventories {
        for (name, stock) in inventory.iter().flat_map(|inventory| &inventory.stocks) {
            let known = newest.entry(*name).or_insert((*id, stock));
            if stock.version > known.1.version {
                *known = (*id, stock);
            }
        }
    }
    newest
}

/// Checks that the replicas, the catalog and the frontends agree on every stock.
///
/// The copies cannot be read at the same instant, so a stock may be traded between two reads. `earlier` has the
/// replicas' stocks from before all these reads. A copy passes if it equals the newest version, equals the one in
/// `earlier`, or has a version number between those two.
pub fn agreement(earlier: &Inventories, copies: &StockCopies) -> Row {
    let shown = |stock: &InventoryStock| (!stock.removed).then(|| stock.view());
    let replicas = copies.replicas.iter().map(|(id, inventory)| {
        let views = inventory.as_ref().map(|inventory| inventory.stocks.values().filter_map(shown).collect());
        (format!("replica {id}"), views.map_err(Clone::clone))
    });
    let frontends = copies.frontends.iter().map(|(url, stocks)| (format!("the frontend {url}"), stocks.clone()));
    let others = [("the catalog".to_owned(), copies.catalog.clone())].into_iter().chain(frontends);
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
        // Find the first stock of which this process has an impossible copy. `first` is the stock as it was before the
        // reads, and `last` is its newest version. A copy of `None` means that the process is missing the stock.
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
        // What is left in `stocks` exists on no replica. That is a problem only if some replica could be read.
        let unknown = stocks.keys().next().filter(|_| copies.replicas.iter().any(|(_, inventory)| inventory.is_ok()));
        let unknown = unknown.map(|name| format!("{name}: {process} has it, but no replica does"));
        problems.extend(difference.or(unknown));
    }
    let passed = format!("{} copies", copies.replicas.len() + 1 + copies.frontends.len());
    Row::of("replicas, catalog, frontend agree on stocks", &problems, passed)
}

/// Describes a copy of a stock for an error message, such as `7 + 2 held at version 5`, or `none` if there is no copy.
fn text(stock: Option<StockView>) -> String {
    match stock {
        None => "none".into(),
        Some(StockView { quantity, held: 0, version, .. }) => format!("{quantity} at version {version}"),
        Some(StockView { quantity, held, version, .. }) => format!("{quantity} + {held} held at version {version}"),
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::Cents;
    use serde_json::json;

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
            on_hand: 94,
            open: true,
            removed: false,
            held: 0,
            sellers: bazaar_shop::Sellers::Anyone,
            max_per_account: None,
            max_quantity: None,
        }
    }

    fn event(number: u64, on_hand: i64, held: i64) -> EventView {
        let changes = [json!({ "name": name(), "on_hand": on_hand, "held": held })];
        let time = "2026-03-01T09:30:00.123Z";
        let mut event = json!({ "number": number, "time": time, "type": "stock_changed", "changes": changes });
        if number > 1 && on_hand != 0 {
            event["order"] = json!({
                "number": number - 1, "name": name(), "type": if on_hand < 0 { "buy" } else { "sell" },
                "quantity": on_hand.abs(), "price": 1, "stock_version": number + 1, "key": "k", "time": time,
            });
        }
        serde_json::from_value(event).unwrap()
    }

    fn events() -> Vec<EventView> {
        vec![event(1, 100, 0), event(2, -7, 0), event(3, -3, 0), event(4, 4, 0)]
    }

    fn copies(stock: &InventoryStock) -> StockCopies {
        let inventory = Inventory { events: 4, stocks: [(stock.name, stock.clone())].into() };
        StockCopies {
            replicas: vec![(1, Ok(inventory.clone())), (2, Ok(inventory))],
            catalog: Ok(vec![stock.view()]),
            frontends: vec![("a".into(), Ok(vec![stock.view()]))],
        }
    }

    fn failed(copies: &StockCopies, events: &[EventView]) -> Vec<String> {
        let mut rebuilt = Rebuilt::new(&copies.replicas);
        events.iter().for_each(|event| rebuilt.take(event));
        let rows = [rebuilt.row(), agreement(&copies.replicas, copies)];
        rows.into_iter().filter(|row| !row.passed).map(|row| row.name).collect()
    }

    #[test]
    fn stocks_that_match_the_events_before_their_inventory_pass() {
        assert!(failed(&copies(&stock()), &events()).is_empty());
        assert_eq!(agreement(&Vec::new(), &copies(&stock())).details, "4 copies");
        assert!(failed(&copies(&stock()), &[events(), vec![event(5, 0, 2)]].concat()).is_empty());
    }

    #[test]
    fn a_wrong_number_is_found_even_if_all_copies_agree() {
        for wrong in [
            InventoryStock { on_hand: 93, ..stock() },
            InventoryStock { held: 1, ..stock() },
            InventoryStock { trade_volume: 13, ..stock() },
            InventoryStock { version: 4, ..stock() },
            InventoryStock { name: StockName::new("Other").unwrap(), ..stock() },
        ] {
            assert_eq!(failed(&copies(&wrong), &events()), [REBUILT], "{wrong:?}");
        }
    }

    #[test]
    fn a_feed_that_has_a_gap_or_ends_early_is_found() {
        let gap = [event(1, 100, 0), event(2, -10, 0), event(4, 4, 0)];
        assert_eq!(failed(&copies(&stock()), &gap), [REBUILT]);
        assert_eq!(failed(&copies(&stock()), &events()[..3]), [REBUILT]);
    }

    #[test]
    fn a_removed_stock_is_audited_but_only_replicas_show_it() {
        let shown = copies(&InventoryStock { removed: true, ..stock() });
        let copies = StockCopies { catalog: Ok(vec![]), frontends: vec![("a".into(), Ok(vec![]))], ..shown.clone() };
        assert!(failed(&copies, &events()).is_empty());
        assert_eq!(failed(&copies, &events()[..3]), [REBUILT]);
        assert_eq!(failed(&shown, &events()), ["replicas, catalog, frontend agree on stocks"]);
        let wrong = InventoryStock { removed: true, trade_volume: 13, ..stock() };
        assert!(rebuilt(&[wrong], &events()).ends_with("the volume of all orders is 14, but trade_volume is 13"));
    }

    #[test]
    fn a_removed_stock_does_not_count_as_listed() {
        for (removed, expected) in [(false, "1 listed stock"), (true, "0 listed stocks")] {
            let copies = copies(&InventoryStock { removed, ..stock() });
            let mut rebuilt = Rebuilt::new(&copies.replicas);
            events().iter().for_each(|event| rebuilt.take(event));
            assert_eq!(rebuilt.row().details, expected);
        }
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
    fn a_copy_of_a_stock_that_was_listed_during_the_reads_may_be_missing_or_have_its_first_version() {
        for catalog in [vec![], vec![StockView { version: 1, ..stock().view() }]] {
            let row = agreement(&Vec::new(), &StockCopies { catalog: Ok(catalog), ..copies(&stock()) });
            assert!(row.passed, "{row:?}");
        }
    }

    #[test]
    fn each_copy_that_differs_is_named() {
        let old = InventoryStock { version: 4, ..stock() };
        let mut wrong = copies(&stock());
        wrong.catalog = Ok(vec![old.view()]);
        let row = agreement(&wrong.replicas, &wrong);
        assert_eq!(row.details, "BoarCo: replica 1 has 94 at version 5, the catalog has 94 at version 4");
        wrong.frontends.push(("b".into(), Err("timeout".into())));
        assert!(
            agreement(&wrong.replicas, &wrong).details.contains("cannot read the stocks of the frontend b: timeout")
        );
        let mut replica = copies(&stock());
        replica.replicas[1].1 = Ok(Inventory::default());
        assert!(agreement(&replica.replicas, &replica).details.contains("replica 2 has none"));
    }

    #[test]
    fn a_copy_of_the_same_version_must_agree_in_every_value() {
        let right = stock().view();
        for wrong in [
            StockView { price: Cents::new(2).unwrap(), ..right },
            StockView { quantity: 93, ..right },
            StockView { on_hand: 93, ..right },
            StockView { held: 1, ..right },
            StockView { trade_volume: 13, ..right },
            StockView { open: false, ..right },
            StockView { sellers: bazaar_shop::Sellers::Nobody, ..right },
            StockView { max_per_account: Some(1), ..right },
            StockView { max_quantity: Some(100), ..right },
        ] {
            let copies = StockCopies { catalog: Ok(vec![wrong]), ..copies(&stock()) };
            assert_eq!(failed(&copies, &events()), ["replicas, catalog, frontend agree on stocks"], "{copies:?}");
        }
    }

    #[test]
    fn a_catalog_that_cannot_be_read_fails_the_comparison() {
        let copies = StockCopies { catalog: Err("timeout".into()), ..copies(&stock()) };
        let row = agreement(&copies.replicas, &copies);
        assert_eq!((row.passed, row.details.as_str()), (false, "cannot read the stocks of the catalog: timeout"));
    }

    #[test]
    fn the_quantities_cannot_be_checked_without_a_replica() {
        let none = StockCopies { replicas: vec![], ..copies(&stock()) };
        assert_eq!(failed(&none, &events()), [REBUILT]);
        assert_eq!(Rebuilt::new(&none.replicas).needed(), 0);
    }

    /// What is said about a replica that has these stocks after these events.
    fn rebuilt(stocks: &[InventoryStock], events: &[EventView]) -> String {
        let stocks = stocks.iter().map(|stock| (stock.name, stock.clone())).collect();
        let replicas = vec![(1, Ok(Inventory { events: events.last().map_or(0, |event| event.number), stocks }))];
        let mut rebuilt = Rebuilt::new(&replicas);
        events.iter().for_each(|event| rebuilt.take(event));
        rebuilt.row().details
    }

    #[test]
    fn a_stock_without_events_and_events_without_a_stock_are_named() {
        let unexplained = "replica 1: BoarCo: the events give 0 on hand and 0 held, but it has 94 and 0";
        assert_eq!(rebuilt(&[stock()], &[]), unexplained);
        assert_eq!(rebuilt(&[], &events()), "replica 1: BoarCo has events but no stock");
    }

    #[test]
    fn a_wrong_volume_or_version_is_shown_beside_that_of_the_orders() {
        let volume = "replica 1: BoarCo: the volume of all orders is 14, but trade_volume is 13";
        assert_eq!(rebuilt(&[InventoryStock { trade_volume: 13, ..stock() }], &events()), volume);
        let version = "replica 1: BoarCo: has orders up to version 5, but its version is 4";
        assert_eq!(rebuilt(&[InventoryStock { version: 4, ..stock() }], &events()), version);
    }

    #[test]
    fn an_unreadable_replica_and_missing_events_are_both_named() {
        let mut replicas = copies(&stock()).replicas;
        replicas[1].1 = Err("timeout".into());
        let mut rebuilt = Rebuilt::new(&replicas);
        rebuilt.take(&event(1, 100, 0));
        let expected =
            "cannot read the stocks of replica 2: timeout; the replicas have 4 events, but the frontend only 1";
        assert_eq!(rebuilt.row().details, expected);
    }

    #[test]
    fn only_the_first_gap_is_named() {
        let events = [event(1, 100, 0), event(3, -10, 0), event(5, 4, 0)];
        assert_eq!(rebuilt(&[InventoryStock { version: 6, ..stock() }], &events), "event 3 follows event 1");
    }

    #[test]
    fn held_units_add_up_and_the_volume_stops_at_its_maximum() {
        let holds = [events(), vec![event(5, 0, 3), event(6, 0, -1)]].concat();
        assert_eq!(rebuilt(&[InventoryStock { held: 2, ..stock() }], &holds), "1 listed stock");

        let replicas = copies(&InventoryStock { trade_volume: STOCK_QUANTITY_MAX, ..stock() }).replicas;
        let mut busy = Rebuilt::new(&replicas);
        busy.sums.insert(name(), Sums { volume: STOCK_QUANTITY_MAX.into(), ..Sums::default() });
        events().iter().for_each(|event| busy.take(event));
        assert_eq!(busy.row().details, "1 listed stock");
    }

    #[test]
    fn the_replica_that_lags_is_named_even_if_it_is_the_first() {
        let mut lagging = copies(&stock());
        lagging.replicas[0] = copies(&InventoryStock { version: 4, held: 2, ..stock() }).replicas.remove(0);
        let expected = "BoarCo: replica 2 has 94 at version 5, replica 1 has 94 + 2 held at version 4";
        assert_eq!(agreement(&lagging.replicas, &lagging).details, expected);
    }

    #[test]
    fn the_earlier_copy_passes_only_if_the_stock_has_a_new_version() {
        let earlier = copies(&stock());
        for (version, passed) in [(6, true), (5, false)] {
            let replicas = copies(&InventoryStock { version, quantity: 90, ..stock() }).replicas;
            assert_eq!(agreement(&earlier.replicas, &StockCopies { replicas, ..earlier.clone() }).passed, passed);
        }
    }

    #[test]
    fn a_stock_that_no_replica_has_is_named_only_if_a_replica_could_be_read() {
        for (inventory, expected) in [
            (Ok(Inventory::default()), "BoarCo: the catalog has it, but no replica does"),
            (Err("timeout".into()), "cannot read the stocks of replica 1: timeout"),
        ] {
            let copies = StockCopies { replicas: vec![(1, inventory)], frontends: vec![], ..copies(&stock()) };
            assert_eq!(agreement(&copies.replicas, &copies).details, expected);
        }
    }
}
