//! Generates plans: network conditions, clients and faults, some random and some from `scenarios`.

pub(crate) mod scenarios;
mod shop;

use std::ops::{Bound, Range};

use bazaar_domain::{
    Side, StockName,
    query::{NewestOrder, OrderByNumber, OrdersAfter, OutcomeByKey, Query, StocksFrom},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    clock::{MILLI, Micros, SECOND},
    message::Process,
    plan::{
        Action, FRONTENDS, Fault, FaultKind, Length, Network, Op, Others, PROCESSES, Plan, STOCKS, Target, key, name,
        trade,
    },
};

/// Clients start at about the time when there is a leader and the catalog begins to serve.
pub(crate) const CLIENTS_FROM: Micros = 900 * MILLI;
/// Largest clock drift, in parts per million. Two clocks differ by less than the margin of the leases.
const DRIFT_PPM_MAX: i64 = 45_000;
/// Longest sync of a normal disk.
pub(crate) const SYNC_MAX: Micros = 1_500;
/// Longest sync of a slow disk.
const SLOW_SYNC_MAX: Micros = 30 * MILLI;
/// Distinct keys per operation: below 1, so that some keys are reused.
const KEYS_PER_OP: f64 = 0.8;
/// A client checks the outcome of a trade within this time.
const LOOKED_AFTER_MAX: Micros = 300 * MILLI;
/// Orders that a read of several asks for.
const READ_ORDERS_MAX: usize = 5;
/// Maximum number of single random faults in a short run.
const FAULTS_MAX: usize = 5;
/// Maximum number of scenarios in a short run.
const SCENARIOS_MAX: usize = 2;
/// Longest scenario.
const SCENARIO_MAX: Micros = 2 * SECOND;
/// Maximum number of trades sent at once: enough for entries with several trades.
const BURST_MAX: usize = 6;

impl Plan {
    pub fn generate(seed: u64, length: Length) -> Self {
        let mut script = Script::new(seed, length);
        let drifts_ppm = PROCESSES.map(|_| script.rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX));
        let network = script.network();
        let sync_max = if script.rng.random_bool(0.3) { SLOW_SYNC_MAX } else { SYNC_MAX };
        let catalog_comes_last = script.rng.random_bool(0.1);
        let times = length.ops / Length::SHORT.ops;
        for _ in 0..script.rng.random_range(0..=SCENARIOS_MAX * times) {
            let at = script.rng.random_range(CLIENTS_FROM..script.until - SCENARIO_MAX);
            script.add_scenario(at);
        }
        for _ in 0..script.rng.random_range(0..=FAULTS_MAX * times) {
            script.any_fault();
        }
        // The other runs spend all their operations on the races between trades and caches.
        if seed.is_multiple_of(3) {
            script.add_shopping();
        }
        while script.ops.len() < length.ops {
            let at = script.rng.random_range(CLIENTS_FROM..script.until);
            script.op(at);
        }
        let Script { mut ops, mut faults, until: healed_at, .. } = script;
        ops.sort_by_key(|op| op.at);
        faults.sort_by_key(|fault| fault.at);
        Self { seed, drifts_ppm, network, sync_max, ops, faults, healed_at, catalog_comes_last }
    }
}

/// A plan under construction.
pub(crate) struct Script {
    pub(crate) rng: SmallRng,
    ops: Vec<Op>,
    faults: Vec<Fault>,
    /// Number of distinct keys.
    keys: usize,
    /// End of client operations and of new faults.
    until: Micros,
}

impl Script {
    fn new(seed: u64, length: Length) -> Self {
        Self {
            rng: SmallRng::seed_from_u64(seed),
            ops: Vec::new(),
            faults: Vec::new(),
            keys: (length.ops as f64 * KEYS_PER_OP) as usize,
            until: CLIENTS_FROM + length.faulty,
        }
    }

    fn network(&mut self) -> Network {
        let rng = &mut self.rng;
        let network = Network { delay_max: rng.random_range(100..5_000), ..Network::CALM };
        match rng.random_range(0..10) {
            0..3 => Network::CALM,
            // Many messages are late, but few so late that they time out.
            3 => Network {
                late_ppm: rng.random_range(100_000..400_000),
                late_max: rng.random_range(20 * MILLI..400 * MILLI),
                lost_ppm: rng.random_range(0..100_000),
                ..network
            },
            // Many messages are repeated.
            4 => Network {
                repeated_ppm: rng.random_range(100_000..500_000),
                lost_ppm: rng.random_range(0..30_000),
                ..network
            },
            _ => Network {
                lost_ppm: rng.random_range(0..60_000),
                repeated_ppm: rng.random_range(0..60_000),
                late_ppm: rng.random_range(0..80_000),
                late_max: rng.random_range(10 * MILLI..2_500 * MILLI),
                ..network
            },
        }
    }

    /// Adds a fault with a random duration from this range, and returns the duration in microseconds.
    pub(crate) fn fault(&mut self, at: Micros, millis: Range<u64>, kind: FaultKind) -> Micros {
        let lasts = self.rng.random_range(millis.start * MILLI..millis.end * MILLI);
        self.faults.push(Fault { at: at.min(self.until - 1), lasts, kind });
        lasts
    }

    fn any_fault(&mut self) {
        let kind = match self.rng.random_range(0..20) {
            0..6 => FaultKind::Crash(self.target()),
            6..11 => FaultKind::Pause(self.target()),
            11..15 => FaultKind::CutOff(self.target(), Others::All),
            15..17 => FaultKind::OneWay(self.process(), self.process()),
            17 => FaultKind::Hold(self.process(), self.process()),
            18 => FaultKind::Repeat(self.process(), self.process()),
            _ => FaultKind::PowerCut,
        };
        // Some are short, some outlast a lease.
        let millis = if self.rng.random_bool(0.5) { 1..200 } else { 200..2_000 };
        let at = self.rng.random_range(CLIENTS_FROM / 2..self.until);
        self.fault(at, millis, kind);
    }

    fn process(&mut self) -> Process {
        PROCESSES[self.rng.random_range(0..PROCESSES.len())]
    }

    fn target(&mut self) -> Target {
        if self.rng.random_bool(0.5) { Target::Leader } else { Target::Process(self.process()) }
    }

    pub(crate) fn frontend(&mut self) -> usize {
        self.rng.random_range(0..FRONTENDS)
    }

    /// Adds at least this many operations in this period.
    pub(crate) fn add_traffic(&mut self, times: Range<Micros>, ops: usize) {
        let wanted = self.ops.len() + ops;
        let times = times.start.max(CLIENTS_FROM).min(self.until - 1)..times.end.min(self.until);
        while self.ops.len() < wanted {
            let at = self.rng.random_range(times.clone());
            self.op(at);
        }
    }

    /// Adds order reads in this period.
    pub(crate) fn add_reads(&mut self, times: Range<Micros>, reads: usize) {
        for _ in 0..reads {
            let at = self.rng.random_range(times.clone());
            self.read(at);
        }
    }

    /// Adds one operation, or a few related ones.
    fn op(&mut self, at: Micros) {
        match self.rng.random_range(0..10) {
            0..5 => {
                let stock = self.stock();
                self.ask(at, Action::Lookup { stock });
            }
            5..9 => {
                let frontend = self.frontend();
                let burst = if self.rng.random_bool(0.1) { self.rng.random_range(2..=BURST_MAX) } else { 1 };
                for _ in 0..burst {
                    self.trade(at, frontend);
                }
            }
            _ => self.read(at),
        }
    }

    /// Adds an operation at a random frontend.
    fn ask(&mut self, at: Micros, action: Action) {
        let frontend = self.frontend();
        self.ops.push(Op { at, frontend, action });
    }

    fn read(&mut self, at: Micros) {
        let orders = (self.keys / 4) as u64;
        let stock = self.stock();
        let rng = &mut self.rng;
        let read = match rng.random_range(0..6) {
            0..2 => Query::Order(OrderByNumber(rng.random_range(1..=orders))),
            2 => Query::Outcome(OutcomeByKey(key(&format!("k{}", rng.random_range(0..self.keys))))),
            3 => Query::Orders(OrdersAfter { after: rng.random_range(0..orders), limit: READ_ORDERS_MAX }),
            4 => Query::Newest(NewestOrder),
            // What a frontend does if the catalog cannot answer a lookup.
            _ => Query::Stocks(StocksFrom { from: Bound::Included(stock), limit: 1 }),
        };
        self.ask(at, Action::Read(read));
    }

    /// Adds a trade, and sometimes a read that checks its outcome.
    fn trade(&mut self, at: Micros, frontend: usize) {
        let number = self.rng.random_range(0..self.keys);
        // A key usually determines its trade, so that reusing it is a retry. Sometimes it is a different trade.
        let is_as_usual = self.rng.random_bool(0.95);
        let stock = if is_as_usual { name(STOCKS[number % 5 % STOCKS.len()]) } else { self.stock() };
        let side = if number % 5 < 3 { Side::Buy } else { Side::Sell };
        let trade = trade(&format!("k{number}"), stock, side, 1 + (number % 9) as u64);
        if self.rng.random_bool(0.3) {
            let later = self.rng.random_range(at..at + LOOKED_AFTER_MAX).min(self.until - 1);
            let is_lookup = self.rng.random_bool(0.6);
            let by_key = || Action::Read(Query::Outcome(OutcomeByKey(trade.key.clone())));
            self.ask(later, if is_lookup { Action::Lookup { stock } } else { by_key() });
        }
        self.ops.push(Op { at, frontend, action: Action::Write(trade.into()) });
    }

    /// One stock gets most of the traffic, so that lookups and trades meet.
    fn stock(&mut self) -> StockName {
        let which = if self.rng.random_bool(0.6) { 0 } else { self.rng.random_range(0..STOCKS.len()) };
        name(STOCKS[which])
    }
}
