//! One client of a load.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bazaar_protocol::{ErrorKind, api::TradeBody};
use bazaar_shop::{IdempotencyKey, Quantity, Side, StockName};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::sleep;

use super::{LoadState, Plan, record::Record};
use crate::api::{
    frontend::Receipt,
    retry::{Attempted, retrying},
};

const TRADE_QUANTITY_MAX: u64 = 10;
/// Wait after a failed lookup, so that clients do not busy-loop while the frontend is down.
const FAILURE_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Trader {
    shared: Arc<LoadState>,
    /// Counts from 0.
    client: u64,
    versions: VersionsSeen,
    acknowledged: Vec<Record>,
}

impl Trader {
    pub(super) fn new(shared: Arc<LoadState>, client: u64) -> Self {
        Self { shared, client, versions: VersionsSeen::default(), acknowledged: Vec::new() }
    }

    /// Looks up and trades stocks, then verifies the orders. The seed and the client's number determine its choices.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let Plan { stocks, clients, lookups, probability, seed, pause, progress, .. } = &shared.plan;
        let mut random = StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.client));
        // Keys do not depend on the seed. Otherwise a second run with the same seed would only replay the first.
        let run: u128 = rand::random();
        // The lookups are numbered, and dealt to the clients in turn.
        let mut number = self.client;
        while lookups.is_none_or(|lookups| number < lookups) && !shared.is_over() {
            let name = stocks[random.random_range(0..stocks.len())];
            match self.look_up(name).await {
                Some(available) if available > 0 && random.random_bool(*probability) => {
                    let side = if random.random_bool(0.5) { Side::Buy } else { Side::Sell };
                    let quantity = Quantity::new(random.random_range(1..=TRADE_QUANTITY_MAX)).expect("it is positive");
                    let key = IdempotencyKey::new(&format!("workload-{run:032x}-{number}")).expect("short ASCII text");
                    self.trade(key, &TradeBody::new(name, side, quantity)).await;
                }
                Some(_) => {}
                None => sleep(FAILURE_PAUSE).await,
            }
            number += clients;
            progress.iter().for_each(|progress| progress.inc(1));
            // The shortest sleep takes a millisecond, which is longer than many trades.
            if !pause.is_zero() {
                sleep(*pause).await;
            }
        }
        self.verify_orders().await;
        shared.report.lock().orders.append(&mut self.acknowledged);
    }

    /// Returns the quantity of the stock, or `None` after an error.
    async fn look_up(&mut self, name: StockName) -> Option<u64> {
        let sent = retrying(self.shared.plan.retry_budget, || self.shared.frontend.lookup(name)).await;
        self.show(&sent, |lookup| format!("{name} costs {}, {} left", lookup.stock.price, lookup.stock.quantity));
        let mut report = self.shared.report.lock();
        report.iterations += 1;
        report.lookup.add(&sent, self.shared.start.elapsed());
        match sent.result {
            Ok(lookup) => {
                report.cache.count(lookup.cache);
                let version = lookup.stock.version;
                if !self.versions.lookup(name, version) {
                    report.stale_reads += 1;
                    report.complain(format!("stale lookup: {name} had version {version}, which is older than before"));
                }
                Some(lookup.stock.quantity)
            }
            Err(failure) => {
                report.lookup.failed += 1;
                report.complain(format!("cannot look up {name}: {failure}"));
                None
            }
        }
    }

    async fn trade(&mut self, key: IdempotencyKey, body: &TradeBody) {
        let LoadState { frontend, plan, report, .. } = &*self.shared;
        // The key is undecided from before it is sent, so that the user learns it even if this task is aborted.
        report.lock().undecided.insert(key.clone());
        let sent = retrying(plan.retry_budget, || frontend.trade(&key, body)).await;
        self.show(&sent, |receipt| {
            let verb = if body.side == Side::Buy { "bought" } else { "sold" };
            format!("order {}: {verb} {} {}", receipt.data.number, body.quantity, body.name)
        });
        let mut report = report.lock();
        report.trade.add(&sent, self.shared.start.elapsed());
        if !sent.result.as_ref().is_err_and(|failure| failure.leaves_trade_unknown(sent.retries > 0)) {
            report.undecided.remove(&key);
        }
        match sent.result {
            Ok(Receipt { data: order, replayed, cluster_id }) => {
                report.accepted += 1;
                report.replayed += u64::from(replayed);
                // The time is read under the lock, so the times of all clients are in ascending order.
                report.accepted_at.push(self.shared.now_ms());
                // The record has what was sent. A copy of the response would hide that the server stored another trade.
                let record = Record { key, name: body.name, side: body.side, quantity: body.quantity, ..order.into() };
                if !self.versions.trade(record.name, record.stock_version) {
                    report.stale_reads += 1;
                    report.complain(format!("stale trade: {record} does not have a higher version than before"));
                }
                if let Some(file) = &plan.records
                    && let Err(error) = file.append(&record, cluster_id)
                {
                    // The order exists, but a run with incomplete records must not succeed.
                    report.trade.failed += 1;
                    report.complain(format!("cannot write to the file of --records: {error}"));
                }
                self.acknowledged.push(record);
            }
            Err(failure) => match failure.kind() {
                // Random trades can exhaust or overfill a stock, so these rejections are correct results.
                Some(ErrorKind::InsufficientQuantity | ErrorKind::QuantityLimit) => report.rejected += 1,
                _ => {
                    report.trade.failed += 1;
                    report.complain(format!("cannot trade {}: {failure}", body.name));
                }
            },
        }
    }

    /// Prints a response, if the plan asks for that.
    fn show<T>(&self, sent: &Attempted<T>, describe: impl FnOnce(&T) -> String) {
        let Some(printer) = self.shared.plan.responses else { return };
        let response = sent.result.as_ref().map_or_else(|failure| format!("failed: {failure}"), describe);
        let at_s = self.shared.start.elapsed().as_secs_f64();
        let took_ms = sent.elapsed.as_secs_f64() * 1_000.0;
        printer.narrate(&format!("{at_s:5.1} s  client {}  {response} ({took_ms:.1} ms)", self.client + 1));
    }

    /// Reads all orders again, and counts those that are missing, changed or unreadable. This also finds a number that
    /// two trades got, because the stored order has the key of only one of them.
    async fn verify_orders(&self) {
        let mut budget = self.shared.plan.retry_budget;
        for record in &self.acknowledged {
            let read = retrying(budget, || self.shared.frontend.order(record.number)).await;
            let mut report = self.shared.report.lock();
            report.order_read.add(&read, self.shared.start.elapsed());
            let mismatch = match read.result {
                Ok(order) => record.difference(&order),
                Err(failure) if failure.kind() == Some(ErrorKind::OrderNotFound) => {
                    Some(format!("an acknowledged order is missing: {record}"))
                }
                Err(failure) => {
                    // The service is down. Retrying each of the remaining orders would take too long.
                    budget = Duration::ZERO;
                    report.order_read.failed += 1;
                    report.unread += 1;
                    report.complain(format!("cannot read order {}: {failure}", record.number));
                    None
                }
            };
            if let Some(complaint) = mismatch {
                report.mismatches += 1;
                report.complain(complaint);
            }
        }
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
        let one = StockName::new("A").unwrap();
        let other = StockName::new("B").unwrap();
        let mut seen = VersionsSeen::default();
        assert!(seen.lookup(one, 5));
        assert!(seen.lookup(one, 5));
        assert!(seen.lookup(other, 1));
        assert!(!seen.lookup(one, 4));
        assert!(!seen.lookup(one, 4), "a stale response does not lower the highest version");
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
