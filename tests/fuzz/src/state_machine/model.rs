//! A simple model of the state machine. It shares no rules with it.

use std::collections::BTreeMap;

use bazaar_domain::{
    Cents, IdempotencyKey, Listing, ListingChange, Operation, Order, Outcome, Rejection, Side, Stock, StockChange,
    StockName, Trade,
    inventory::StockRecord,
    limits::STOCK_QUANTITY_MAX,
    order::{Decision, StoredOutcome},
    records::digest::Digest,
};
use bazaar_order_raft::{raft::types::Entry, state_machine::apply::Totals};
use openraft::EntryPayload;

/// Large enough that no calculation here overflows.
type Number = i128;

const MAX: Number = STOCK_QUANTITY_MAX as Number;

/// A stock. Its quantity is not stored, but computed.
#[derive(Debug)]
struct ModelStock {
    price: Cents,
    listed: Number,
    sold_by_clients: Number,
    bought_by_clients: Number,
    version: u64,
    max_quantity: Option<u64>,
    is_removed: bool,
}

impl ModelStock {
    fn quantity(&self) -> Number {
        self.listed + self.sold_by_clients - self.bought_by_clients
    }

    fn max(&self) -> Number {
        self.max_quantity.map_or(MAX, |max| MAX.min(max.into()))
    }

    fn is_listed(&self) -> bool {
        !self.is_removed
    }

    fn volume(&self) -> Number {
        self.sold_by_clients + self.bought_by_clients
    }

    fn to_stock(&self, name: StockName) -> Stock {
        let (quantity, trade_volume) = (to_u64(self.quantity()), to_u64(self.volume().min(MAX)));
        let (price, version, max_quantity) = (self.price, self.version, self.max_quantity);
        Stock {
            name,
            price,
            quantity,
            trade_volume,
            version,
            max_quantity,
            is_removed: self.is_removed,
            held: 0,
            sellers: bazaar_domain::Sellers::Anyone,
            max_per_account: None,
        }
    }
}

fn to_u64(number: Number) -> u64 {
    number.try_into().expect("neither negative nor above MAX")
}

fn limit(max: Number) -> Rejection {
    Rejection::QuantityLimit { max: to_u64(max) }
}

/// The expected result of an entry.
#[derive(Debug, Default)]
pub(super) struct Expected {
    pub(super) decisions: Vec<Decision>,
    /// One for each accepted item.
    pub(super) changes: Vec<StockChange>,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    stocks: BTreeMap<StockName, ModelStock>,
    /// The first item with each key, its log index and its outcome.
    decided: BTreeMap<IdempotencyKey, (Operation, u64, Outcome)>,
    pub(super) orders: Vec<Order>,
    /// The digest after each order.
    digests: Vec<Digest>,
}

impl Model {
    pub(super) fn apply(&mut self, entry: &Entry) -> Expected {
        let EntryPayload::Normal(command) = &entry.payload else { return Expected::default() };
        let mut expected = Expected::default();
        for item in command.decode().expect("the plan encoded it").operations {
            self.item(entry.log_id.index, item, &mut expected);
        }
        expected
    }

    fn item(&mut self, index: u64, item: Operation, expected: &mut Expected) {
        let (key, name) = match &item {
            Operation::Basket(_) | Operation::Settle(_) | Operation::Return(_) => unreachable!("no plan has these"),
            Operation::Trade(trade) => (trade.key.clone(), trade.name),
            Operation::Listing(listing) => (listing.key.clone(), listing.name),
        };
        let decision = match self.decided.get(&key) {
            Some((first, _, outcome)) if *first == item => Decision::Replayed(outcome.clone()),
            Some(_) => Decision::KeyReused,
            None => {
                let previous_version = self.stocks.get(&name).map(|stock| stock.version);
                let result = match &item {
                    Operation::Basket(_) | Operation::Settle(_) | Operation::Return(_) => {
                        unreachable!("no plan has these")
                    }
                    Operation::Trade(trade) => self.trade(index, trade),
                    Operation::Listing(listing) => self.listing(listing),
                };
                let outcome = result.clone().unwrap_or_else(Outcome::Rejected);
                let mut decision = Decision::Fresh(outcome.clone());
                if result.is_ok() {
                    let stock = self.stocks[&name].to_stock(name);
                    expected.changes.push(StockChange { previous_version, stock });
                    if let Outcome::Accepted { number, stock_version } = outcome {
                        decision = Decision::Ordered { number, stock_version, price: stock.price, time: None };
                    }
                }
                self.decided.insert(key, (item, index, outcome));
                decision
            }
        };
        expected.decisions.push(decision);
    }

    fn listed(&mut self, name: StockName) -> Result<&mut ModelStock, Rejection> {
        self.stocks.get_mut(&name).filter(|stock| stock.is_listed()).ok_or(Rejection::StockNotFound)
    }

    fn trade(&mut self, index: u64, trade: &Trade) -> Result<Outcome, Rejection> {
        let stock = self.listed(trade.name)?;
        let quantity = Number::from(trade.quantity.get());
        match trade.side {
            Side::Buy if stock.quantity() < quantity => {
                return Err(Rejection::InsufficientQuantity { available: to_u64(stock.quantity()) });
            }
            Side::Sell if stock.quantity() + quantity > stock.max() => return Err(limit(stock.max())),
            Side::Buy => stock.bought_by_clients += quantity,
            Side::Sell => stock.sold_by_clients += quantity,
        }
        stock.version += 1;
        let (stock_version, price) = (stock.version, stock.price);
        let number = self.orders.len() as u64 + 1;
        let Trade { key, name, side, quantity, reference, .. } = trade.clone();
        let log_index = index;
        let order = Order {
            number,
            key,
            name,
            side,
            quantity,
            price,
            stock_version,
            log_index,
            time: None,
            reference,
            account: None,
            basket: None,
            returns: None,
        };
        self.digests.push(self.digest().extended(&order));
        self.orders.push(order);
        Ok(Outcome::Accepted { number, stock_version })
    }

    fn listing(&mut self, listing: &Listing) -> Result<Outcome, Rejection> {
        let stock = match listing.change {
            ListingChange::List { price, quantity, max_quantity } => {
                let max = max_quantity.map_or(MAX, |max| MAX.min(max.into()));
                match self.stocks.get(&listing.name) {
                    Some(stock) if stock.is_listed() => return Err(Rejection::AlreadyListed),
                    _ if Number::from(quantity) > max => return Err(limit(max)),
                    _ => {}
                }
                let (listed, sold_by_clients, bought_by_clients, version) = (0, 0, 0, 0);
                let new = ModelStock {
                    price,
                    listed,
                    sold_by_clients,
                    bought_by_clients,
                    version,
                    max_quantity,
                    is_removed: false,
                };
                let stock = self.stocks.entry(listing.name).or_insert(new);
                stock.listed += Number::from(quantity);
                (stock.price, stock.max_quantity, stock.is_removed) = (price, max_quantity, false);
                stock
            }
            _ => self.listed(listing.name)?,
        };
        match listing.change {
            ListingChange::ListWithRules { .. } | ListingChange::Update(_) => unreachable!("no plan has these"),
            ListingChange::List { .. } => {}
            ListingChange::Restock { quantity } if stock.quantity() + Number::from(quantity) > stock.max() => {
                return Err(limit(stock.max()));
            }
            ListingChange::Restock { quantity } => stock.listed += Number::from(quantity),
            ListingChange::Reprice { price } => stock.price = price,
            ListingChange::Remove => {
                stock.listed -= stock.quantity();
                (stock.max_quantity, stock.is_removed) = (None, true);
            }
        }
        stock.version += 1;
        Ok(Outcome::Listed { stock_version: stock.version })
    }

    fn digest(&self) -> Digest {
        self.digests.last().copied().unwrap_or_default()
    }

    pub(super) fn digest_at(&self, number: usize) -> Option<Digest> {
        match number.checked_sub(1) {
            None => Some(Digest::default()),
            Some(before) => self.digests.get(before).copied(),
        }
    }

    pub(super) fn totals(&self) -> Totals {
        Totals { orders: self.orders.len() as u64, digest: self.digest() }
    }

    pub(super) fn inventory(&self) -> Vec<StockRecord> {
        let record = |(name, stock): (&StockName, &ModelStock)| StockRecord {
            stock: stock.to_stock(*name),
            listed: stock.listed.try_into().expect("within the limits of quantity and volume"),
        };
        self.stocks.iter().map(record).collect()
    }

    pub(super) fn outcomes(&self) -> impl Iterator<Item = (IdempotencyKey, StoredOutcome)> {
        self.decided.iter().map(|(key, (item, log_index, outcome))| {
            let fingerprint = item.fingerprint();
            (key.clone(), StoredOutcome { fingerprint, log_index: *log_index, outcome: outcome.clone() })
        })
    }
}
