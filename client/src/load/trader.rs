//! One client of the workload.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bazaar_domain::{
    ErrorKind, IdempotencyKey, Quantity, Side, StockName,
    api::{OrderView, TradeBody},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::tally::Tally;
use crate::{
    api::{
        frontend::{Accepted, Frontend},
        retry::{Attempted, retrying},
    },
    commands::experiments::workload::{Plan, undecided},
    load::record::Record,
    output::exit::Failure,
};

const TRADE_QUANTITY_MAX: u64 = 10;

#[derive(Debug)]
pub struct Trader {
    frontend: Frontend,
    plan: Arc<Plan>,
    random: StdRng,
    /// Unique for each client and run. It does not depend on the seed: otherwise a second run with the same seed would
    /// only replay the trades of the first.
    key_prefix: String,
    versions: VersionsSeen,
    acknowledged: Vec<Record>,
    tally: Tally,
}

impl Trader {
    /// The seed and the number of the client determine its choices.
    pub fn new(frontend: Frontend, plan: Arc<Plan>, seed: u64, client: u64) -> Self {
        Self {
            frontend,
            plan,
            random: StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(client)),
            key_prefix: format!("workload-{:032x}-{client}", rand::random::<u128>()),
            versions: VersionsSeen::default(),
            acknowledged: Vec::new(),
            tally: Tally::default(),
        }
    }

    /// Looks up and trades stocks, then verifies the orders.
    pub async fn run(mut self, iterations: u64) -> Tally {
        for iteration in 0..iterations {
            if self.plan.is_over() {
                break;
            }
            self.tally.iterations += 1;
            self.iterate(iteration).await;
            self.plan.progress.inc(1);
        }
        verify_orders(&self.frontend, self.plan.retry_budget, &self.acknowledged, &mut self.tally).await;
        self.tally
    }

    async fn iterate(&mut self, iteration: u64) {
        let name = self.plan.stocks[self.random.random_range(0..self.plan.stocks.len())];
        let Some(available) = self.look_up(name).await else { return };
        if available > 0 && self.random.random_bool(self.plan.probability) {
            let side = if self.random.random_bool(0.5) { Side::Buy } else { Side::Sell };
            let quantity = Quantity::new(self.random.random_range(1..=TRADE_QUANTITY_MAX)).expect("1 to 10 is valid");
            let key = IdempotencyKey::new(&format!("{}-{iteration}", self.key_prefix)).expect("a short ASCII text");
            self.trade(key, name, side, quantity).await;
        }
    }

    /// Returns the quantity of the stock, or `None` after an error.
    async fn look_up(&mut self, name: StockName) -> Option<u64> {
        let lookup = retrying(self.plan.retry_budget, || self.frontend.lookup(name)).await;
        self.tally.lookups.count(lookup.retries, lookup.elapsed, lookup.result.is_ok());
        match lookup.result {
            Ok(answer) => {
                self.tally.cache.count(answer.cache);
                let version = answer.stock.version;
                if !self.versions.lookup(name, version) {
                    self.tally.stale_reads += 1;
                    self.tally
                        .complain(|| format!("stale lookup: {name} had version {version}, which is older than before"));
                }
                Some(answer.stock.quantity)
            }
            Err(failure) => {
                self.tally.complain(|| format!("cannot look up {name}: {failure}"));
                None
            }
        }
    }

    async fn trade(&mut self, key: IdempotencyKey, name: StockName, side: Side, quantity: Quantity) {
        let body = TradeBody::new(name, side, quantity);
        undecided().insert(key.clone());
        let sent = retrying(self.plan.retry_budget, || self.frontend.trade(&key, &body)).await;
        let Attempted { result, retries, elapsed } = sent;
        if !result.as_ref().is_err_and(|failure| failure.leaves_trade_unknown(retries > 0)) {
            undecided().remove(&key);
        }
        let succeeded = match result {
            Ok(accepted) => {
                self.accept(
                    &accepted,
                    Record {
                        number: accepted.order.number,
                        name,
                        side,
                        quantity,
                        stock_version: accepted.order.stock_version,
                        key,
                    },
                );
                true
            }
            Err(failure) if is_rejection(&failure) => {
                self.tally.rejected += 1;
                true
            }
            Err(failure) => {
                self.tally.complain(|| format!("cannot trade {name}: {failure}"));
                false
            }
        };
        self.tally.trades.count(retries, elapsed, succeeded);
    }

    fn accept(&mut self, accepted: &Accepted, record: Record) {
        self.tally.accepted += 1;
        self.tally.replayed += u64::from(accepted.replayed);
        if !self.versions.trade(record.name, record.stock_version) {
            self.tally.stale_reads += 1;
            self.tally.complain(|| format!("stale trade: {record} does not have a higher version than before"));
        }
        if let Some(file) = &self.plan.records
            && let Err(error) = file.append(&record, accepted.cluster_id.clone())
        {
            // The order exists, but a run with incomplete records must not succeed.
            self.tally.trades.failed += 1;
            self.tally.complain(|| format!("cannot write to the file of --records: {error}"));
        }
        self.acknowledged.push(record);
    }
}

/// Whether the cluster rejected the trade, which is a valid result.
fn is_rejection(failure: &Failure) -> bool {
    let Failure::Answered(error) = failure else { return false };
    matches!(error.kind, ErrorKind::InsufficientQuantity | ErrorKind::QuantityLimit)
}

/// Reads all orders again, and counts those that are missing, changed or unreadable. After the first unreadable order,
/// the others get only one attempt each: the service is down, and retrying each of them would take too long.
async fn verify_orders(frontend: &Frontend, retry_budget: Duration, orders: &[Record], tally: &mut Tally) {
    let mut budget = retry_budget;
    for record in orders {
        let read = retrying(budget, || frontend.order(record.number)).await;
        let verdict = compare(record, read.result);
        tally.order_reads.count(read.retries, read.elapsed, !matches!(verdict, Verdict::Unread(_)));
        match verdict {
            Verdict::Same => {}
            Verdict::Mismatch(complaint) => {
                tally.mismatches += 1;
                tally.complain(|| complaint);
            }
            Verdict::Unread(complaint) => {
                budget = Duration::ZERO;
                tally.unread += 1;
                tally.complain(|| complaint);
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Same,
    Mismatch(String),
    Unread(String),
}

fn compare(record: &Record, answer: Result<OrderView, Failure>) -> Verdict {
    match answer {
        Ok(order) => record.difference(&order).map_or(Verdict::Same, Verdict::Mismatch),
        Err(Failure::Answered(error)) if error.kind == ErrorKind::OrderNotFound => {
            Verdict::Mismatch(format!("an acknowledged order is missing: {record}"))
        }
        Err(failure) => Verdict::Unread(format!("cannot read order {}: {failure}", record.number)),
    }
}

/// The highest version of each stock that one client has seen. It must never see a lower one later.
#[derive(Debug, Default)]
struct VersionsSeen(BTreeMap<StockName, u64>);

impl VersionsSeen {
    /// Records the version of a lookup. Returns false if the client has seen a higher one.
    fn lookup(&mut self, name: StockName, version: u64) -> bool {
        let highest = self.0.entry(name).or_default();
        let is_fresh = version >= *highest;
        *highest = version.max(*highest);
        is_fresh
    }

    /// Records the version after a trade of this client. Returns false unless it is higher than all versions before.
    /// This holds for retries too, because the client does nothing else in between.
    fn trade(&mut self, name: StockName, version: u64) -> bool {
        let highest = self.0.entry(name).or_default();
        let is_fresh = version > *highest;
        *highest = version.max(*highest);
        is_fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_of_a_lower_version_is_stale() {
        let (one, other) = (StockName::new("A").unwrap(), StockName::new("B").unwrap());
        let mut seen = VersionsSeen::default();
        assert!(seen.lookup(one, 5));
        assert!(seen.lookup(one, 5));
        assert!(seen.lookup(other, 1));
        assert!(!seen.lookup(one, 4));
        assert!(!seen.lookup(one, 4), "a stale answer does not lower the highest version");
        assert!(seen.lookup(one, 6));
    }

    #[test]
    fn a_trade_must_raise_the_version_and_later_lookups_must_show_it() {
        let name = StockName::new("A").unwrap();
        let mut seen = VersionsSeen::default();
        assert!(seen.lookup(name, 5));
        assert!(!seen.trade(name, 5));
        assert!(seen.trade(name, 7));
        assert!(!seen.lookup(name, 6));
    }
}
