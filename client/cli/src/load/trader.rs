//! The client that looks up and trades random stocks, and verifies the responses.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_load::FAILURE_PAUSE;
use bazaar_protocol::{Attempt, ErrorKind, api::TradeBody};
use bazaar_shop::{IdempotencyKey, Quantity, Side, StockName};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use stock_bazaar::{
    Reply,
    retry::{Attempted, retrying},
};

use super::{LoadState, record::Record, report::Request};
use crate::output::{
    SILENCE_MAX,
    exit::{Failure, with_hint},
};

/// Each trade buys or sells a random number of units, from 1 to this number.
const TRADE_QUANTITY_MAX: u64 = 10;
/// A large odd number. The plan's seed is multiplied by it before the client index is added, so that client 1 with seed
/// 1 does not make the same choices as client 0 with seed 2.
const SEED_SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// A client that looks up a random stock in each turn, perhaps trades that stock, and verifies the responses.
pub(super) struct Trader {
    shared: Arc<LoadState>,
    /// The zero-based client index.
    client: u64,
    /// The RNG for all choices, seeded only from the plan's seed and the client index.
    random: StdRng,
    /// A random part of all idempotency keys of this client. It does not depend on the seed, because a second run with
    /// the same seed would otherwise only replay the trades of the first.
    key_id: u128,
    /// The index of this client's next lookup. Lookups are numbered from 0 and assigned round-robin.
    next_lookup: u64,
    versions: VersionsSeen,
    /// The orders this client created, to be read back at the end.
    acknowledged: Vec<Record>,
}

impl Trader {
    /// Whether this client has lookups left, and the load is not over.
    fn has_turn(&self) -> bool {
        self.shared.plan.lookups.is_none_or(|lookups| self.next_lookup < lookups) && !self.shared.is_over()
    }

    /// Looks up a random stock, and trades it with the plan's probability if units are available. Returns whether the
    /// lookup succeeded.
    async fn take_turn(&mut self) -> bool {
        let stocks = &self.shared.plan.stocks;
        let name = stocks[self.random.random_range(0..stocks.len())];
        let available = self.look_up(name).await;
        if available.is_some_and(|units| units > 0) && self.random.random_bool(self.shared.plan.probability) {
            let (key, body) = self.random_trade(name);
            self.trade(key, &body).await;
        }
        self.next_lookup += self.shared.plan.clients;
        if let Some(progress) = &self.shared.plan.progress {
            progress.inc(1);
        }
        available.is_some()
    }

    /// Creates the client with the zero-based index `client`. The index and the plan's seed determine its random
    /// choices.
    pub(super) fn new(shared: Arc<LoadState>, client: u64) -> Self {
        let seed = shared.plan.seed.wrapping_mul(SEED_SPREAD).wrapping_add(client);
        Self {
            shared,
            client,
            random: StdRng::seed_from_u64(seed),
            key_id: rand::random(),
            next_lookup: client,
            versions: VersionsSeen::default(),
            acknowledged: Vec::new(),
        }
    }

    /// Takes turns until the load ends. Then verifies the orders of this client, and adds them to the report.
    pub(super) async fn run(mut self) {
        while self.has_turn() {
            let pause = self.shared.plan.pause + if self.take_turn().await { Duration::ZERO } else { FAILURE_PAUSE };
            if !pause.is_zero() && !self.shared.is_over() {
                tokio::time::sleep(pause).await;
            }
        }
        self.verify_orders().await;
        self.shared.report.lock().orders.append(&mut self.acknowledged);
    }

    /// Chooses a buy or a sell of a few units of the stock, and the idempotency key for that trade.
    fn random_trade(&mut self, name: StockName) -> (IdempotencyKey, TradeBody) {
        let side = if self.random.random_bool(0.5) { Side::Buy } else { Side::Sell };
        let quantity = Quantity::new(self.random.random_range(1..=TRADE_QUANTITY_MAX)).expect("it is positive");
        let key = format!("workload-{:032x}-{}", self.key_id, self.next_lookup);
        (IdempotencyKey::new(&key).expect("short ASCII text"), TradeBody::new(name, side, quantity))
    }

    /// Looks up a stock, counts the request, and checks that the response is not stale. Returns how many units can be
    /// bought, or `None` if the lookup failed.
    async fn look_up(&mut self, name: StockName) -> Option<u64> {
        let sent = self.send(Request::Lookup, || self.shared.frontend.get_stock(name)).await;
        self.show(&sent, |lookup| format!("{name} costs {}, {} left", lookup.price, lookup.quantity));
        let mut report = self.shared.report.lock();
        report.iterations += 1;
        report.add(Request::Lookup, &sent, self.shared.start.elapsed());
        match sent.result {
            Ok(lookup) => {
                report.cache.count(lookup.cache);
                let version = lookup.version;
                if !self.versions.lookup(name, version) {
                    report.stale_reads += 1;
                    report.record_problem(format!(
                        "stale lookup: {name} had version {version}, which is older than before"
                    ));
                }
                Some(lookup.quantity)
            }
            Err(failure) => {
                report.fail(Request::Lookup, format!("cannot look up {name}: {}", with_hint(&failure)));
                None
            }
        }
    }

    /// Sends a trade and counts its outcome. If the trade is accepted, checks the new version of the stock and
    /// remembers the order.
    async fn trade(&mut self, key: IdempotencyKey, body: &TradeBody) {
        let LoadState { frontend, plan, report, .. } = &*self.shared;
        // List the key as undecided before sending the trade, so that the user learns the key even if this task is
        // aborted while the trade is in flight.
        report.lock().undecided.insert(key.clone());
        let sent = self.send(Request::Trade, || frontend.create_order(&key, body)).await;
        self.show(&sent, |receipt| {
            let verb = if body.side == Side::Buy { "bought" } else { "sold" };
            format!("order {}: {verb} {} {}", receipt.data.number, body.quantity, body.name)
        });
        let mut report = report.lock();
        report.add(Request::Trade, &sent, self.shared.start.elapsed());
        let is_unknown = sent
            .result
            .as_ref()
            .is_err_and(|failure| failure.leaves_trade_unknown(Attempt::retry_if(sent.retries > 0)));
        if !is_unknown {
            report.undecided.remove(&key);
        }
        match sent.result {
            Ok(Reply { data: order, replayed, cluster_id, .. }) => {
                report.accepted += 1;
                report.replayed += u64::from(replayed);
                // The time is read under the lock, so the times of all clients are in ascending order.
                report.accepted_at.push(self.shared.now_ms());
                // Record the trade as it was sent. If the server stored a different trade, a copy of its response would
                // match the stored order and hide the bug.
                let record = Record { key, name: body.name, side: body.side, quantity: body.quantity, ..order.into() };
                if !self.versions.trade(record.name, record.stock_version) {
                    report.stale_reads += 1;
                    report.record_problem(format!("stale trade: {record} does not have a higher version than before"));
                }
                if let Some(file) = &plan.records
                    && let Err(error) = file.append(&record, cluster_id)
                {
                    // The order exists, but a run with incomplete records must not succeed.
                    report.fail(Request::Trade, format!("cannot write to the --records file: {error}"));
                }
                self.acknowledged.push(record);
            }
            Err(failure) => match failure.kind() {
                // Random trades can exhaust or overfill a stock, so these rejections are correct results.
                Some(ErrorKind::InsufficientQuantity | ErrorKind::QuantityLimit) => report.rejected += 1,
                _ => {
                    report.fail(Request::Trade, format!("cannot trade {}: {}", body.name, with_hint(&failure)));
                }
            },
        }
    }

    /// Sends a request, with retries. If the cluster is unavailable, this tells the user, and eventually makes the whole
    /// load give up.
    async fn send<T, E: Into<Failure>, F>(&self, request: Request, attempt: impl FnMut() -> F) -> Attempted<T>
    where
        F: Future<Output = Result<T, E>>,
    {
        let LoadState { frontend, printer, plan, outages, report, .. } = &*self.shared;
        let sent = Instant::now();
        let announce = || {
            if outages.lock().entry(request).or_default().should_announce(sent, Instant::now()) {
                let note = || printer.note_wait(&format!("{} to serve {}s", frontend.url(), request.name()));
                plan.progress.as_ref().map_or_else(note, |bar| bar.suspend(note));
            }
        };
        let mut attempts = pin!(retrying(plan.retry_budget, attempt));
        let attempted = loop {
            match tokio::time::timeout(SILENCE_MAX, &mut attempts).await {
                Ok(attempted) => break attempted,
                Err(_) => announce(),
            }
        };
        if attempted.result.as_ref().is_err_and(Failure::is_retryable) {
            announce();
            let gives_up = outages.lock().entry(request).or_default().note_failure(sent, Instant::now());
            report.lock().gave_up |= gives_up;
        } else {
            outages.lock().entry(request).or_default().end(Instant::now());
        }
        attempted
    }

    /// Prints one line about a response if the plan asks for it. `describe` formats a successful response.
    fn show<T>(&self, sent: &Attempted<T>, describe: impl FnOnce(&T) -> String) {
        if !self.shared.plan.is_verbose {
            return;
        }
        let response = sent.result.as_ref().map_or_else(|failure| format!("failed: {failure}"), describe);
        let at_s = self.shared.start.elapsed().as_secs_f64();
        let took_ms = sent.elapsed.as_secs_f64() * 1_000.0;
        self.shared.printer.narrate(&format!("{at_s:5.1} s  client {}  {response} ({took_ms:.1} ms)", self.client + 1));
    }

    /// Reads back this client's acknowledged orders and counts those that are missing, changed or unreadable. This also
    /// detects an order number assigned to two trades, because the stored order has only one of their keys.
    async fn verify_orders(&self) {
        for record in &self.acknowledged {
            if self.shared.report.lock().gave_up {
                return;
            }
            let read = self.send(Request::OrderRead, || self.shared.frontend.get_order(record.number)).await;
            let mut report = self.shared.report.lock();
            report.add(Request::OrderRead, &read, self.shared.start.elapsed());
            let mismatch = match read.result {
                Ok(order) => record.difference(&order),
                Err(failure) if failure.kind() == Some(ErrorKind::OrderNotFound) => {
                    Some(format!("an acknowledged order is missing: {record}"))
                }
                Err(failure) => {
                    report.fail(Request::OrderRead, format!("cannot read order {}: {failure}", record.number));
                    None
                }
            };
            if let Some(problem) = mismatch {
                report.mismatches += 1;
                report.record_problem(problem);
            }
        }
    }
}

/// The highest version of each stock that one client has seen. A correct cluster never shows that client a lower
/// version afterwards.
#[derive(Debug, Default)]
struct VersionsSeen(BTreeMap<StockName, u64>);

impl VersionsSeen {
    /// Records the version that a lookup returned. Returns false if the client has already seen a higher version of
    /// that stock.
    fn lookup(&mut self, name: StockName, version: u64) -> bool {
        let highest = self.0.entry(name).or_default();
        let is_fresh = version >= *highest;
        *highest = version.max(*highest);
        is_fresh
    }

    /// Records the version produced by this client's trade. Returns false unless that version is higher than every
    /// version of the stock that the client has seen. The rule also holds for a retried trade, because the client sends
    /// nothing else between the attempts.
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
        assert!(!seen.trade(name, 3));
        assert!(!seen.lookup(name, 6));
    }
}
