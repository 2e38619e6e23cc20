//! Compares the state machine with a simple model. Two replicas apply the same random entries; one of them applies them
//! in larger batches, restarts, and installs snapshots. With the real database, they apply them as a running replica
//! does, and run into [trouble] meanwhile.

mod in_memory;
mod plan;
mod shop;
mod stored;
mod trouble;

use std::collections::BTreeMap;

use arbitrary::Unstructured;
use bazaar_order_raft::{
    raft::types::{Entry, LogId},
    state_machine::store::Row,
};
use bazaar_reference::{Expected, Model};
use bazaar_shop::{
    IdempotencyKey, Order, StockChange, StockName,
    apply::{DIGEST_EVERY_ORDERS, Totals, rows},
    digest::Digest,
    inventory::{AccountPosition, Stock},
    order::{Decision, StoredOutcome},
};
use serde::de::DeserializeOwned;

use self::{
    in_memory::InMemory,
    plan::{Payload, Plan, Role, Step},
    stored::Stored,
};

pub(crate) use self::plan::command_seeds;

/// The state of a replica, in memory or in RocksDB.
trait Replica {
    type Snapshot;

    fn new(role: Role) -> Self;
    fn apply(&mut self, entries: &[&Entry]) -> Vec<Vec<Decision>>;
    fn snapshot(&self) -> Self::Snapshot;
    /// Replaces the state with a snapshot that ends at `last`.
    fn install(&mut self, snapshot: &Self::Snapshot, last: Option<LogId>);
    /// Discards the state in memory and loads the stored state.
    fn restart(&mut self);
    fn totals(&self) -> Totals;
    /// The number of stocks in memory, and those among them with these names.
    fn stocks(&self, names: &[StockName]) -> (usize, Vec<Stock>);
    fn outcome(&self, key: &IdempotencyKey) -> Option<StoredOutcome>;
    fn orders(&self) -> Vec<Order>;
    fn digest_at(&self, number: u64) -> Option<Digest>;
    /// The changed stocks after an index, if they are still in memory.
    fn published(&self, after: u64) -> Option<Vec<StockChange>>;
    /// Whether the replica had to restart during its last [`Self::apply`].
    fn has_crashed(&self) -> bool {
        false
    }
    /// All stored records.
    fn rows(&self) -> Vec<Row>;
    /// The record under one of the keys of [`rows`].
    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T>;
    /// Compares the results of queries with the model, if the replica has the real code for them.
    fn compare_queries(&self, _model: &Model) {}
}

/// Tests the real apply with rows in memory. Returns whether there were any trades.
pub(crate) fn state_machine(bytes: &[u8]) -> bool {
    !run::<InMemory>(bytes).orders.is_empty()
}

/// The same with the real database, which is much slower.
pub(crate) fn state_database(bytes: &[u8]) -> bool {
    !run::<Stored>(bytes).orders.is_empty()
}

/// The commands of a generated run with baskets.
#[cfg(test)]
pub(crate) fn generated_commands(seed: u32) -> Vec<bazaar_shop::Command> {
    let plan = Plan::read(&mut Unstructured::new(&plan::shop_seed(seed))).expect("any bytes make a plan");
    let command = |step| if let Step::Entry(Payload::Command(command)) = step { Some(command) } else { None };
    plan.steps.into_iter().filter_map(command).collect()
}

fn run<R: Replica>(bytes: &[u8]) -> Model {
    Plan::read(&mut Unstructured::new(bytes)).map_or_else(|_| Model::default(), |plan| follow::<R>(&plan))
}

fn follow<R: Replica>(plan: &Plan) -> Model {
    let mut pair = Pair::<R>::new();
    for step in &plan.steps {
        pair.step(step);
    }
    pair.end();
    pair.model
}

struct Logged {
    entry: Entry,
    expected: Expected,
}

/// Two replicas, and the model with which both are compared.
struct Pair<R: Replica> {
    log: Vec<Logged>,
    model: Model,
    /// Applies each entry immediately.
    leader: R,
    follower: R,
    /// How many entries the follower has applied.
    followed: usize,
    /// The leader's newest snapshot, and how many entries it contains.
    snapshot: Option<(usize, R::Snapshot)>,
}

impl<R: Replica> Pair<R> {
    fn new() -> Self {
        let log = Vec::new();
        let model = Model::default();
        let mut pair = Self {
            log,
            model,
            leader: R::new(Role::Leader),
            follower: R::new(Role::Follower),
            followed: 0,
            snapshot: None,
        };
        // Every log starts with a membership entry.
        pair.entry(Payload::Members);
        pair
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Entry(payload) => self.entry(payload.clone()),
            Step::Follow(entries) => self.follow(*entries),
            Step::Build => self.snapshot = Some((self.log.len(), self.leader.snapshot())),
            Step::Install => self.install(),
            Step::Restart(Role::Leader) => self.leader.restart(),
            Step::Restart(Role::Follower) => self.follower.restart(),
        }
        self.compare(&self.leader);
        if self.followed == self.log.len() {
            self.compare(&self.follower);
        }
    }

    fn entry(&mut self, payload: Payload) {
        let expected = match &payload {
            Payload::Command(command) => self.model.apply(self.log.len() as u64, command),
            Payload::Blank | Payload::Members => Expected::default(),
        };
        let entry = plan::entry(self.log.len(), payload);
        let logged = Logged { entry, expected };
        apply(&mut self.leader, std::slice::from_ref(&logged));
        self.log.push(logged);
    }

    /// The follower applies the next entries as one batch.
    fn follow(&mut self, entries: usize) {
        let end = self.log.len().min(self.followed + entries);
        apply(&mut self.follower, &self.log[self.followed..end]);
        self.followed = end;
    }

    /// The follower installs the newest snapshot, if it is ahead of the follower.
    fn install(&mut self) {
        if let Some((entries, snapshot)) = &self.snapshot
            && *entries > self.followed
        {
            self.follower.install(snapshot, Some(self.log[entries - 1].entry.log_id));
            self.followed = *entries;
        }
    }

    /// Compares the state in memory with the model.
    fn compare(&self, replica: &R) {
        assert_eq!(replica.totals(), Totals { orders: self.model.orders.len() as u64, digest: self.model.digest() });
        let stocks = self.model.inventory();
        let names = Vec::from_iter(stocks.iter().map(|stock| stock.name));
        assert_eq!(replica.stocks(&names), (stocks.len(), stocks));
    }

    /// After the follower has applied everything, both replicas must store the same bytes, and match the model.
    fn end(&mut self) {
        self.follow(self.log.len());
        self.compare(&self.follower);
        assert_eq!(self.follower.rows(), self.leader.rows(), "the follower stores the same bytes");
        self.follower.restart();
        self.compare(&self.follower);
        assert_eq!(self.follower.orders(), self.model.orders);
        for basket in &self.model.baskets {
            assert_eq!(self.follower.row(&rows::numbered(rows::BASKET, basket.id)), Some(basket.clone()));
        }
        for stock in self.model.inventory() {
            for account in shop::accounts() {
                let position =
                    Some(self.model.position(&account, stock.name)).filter(|it| *it != AccountPosition::default());
                assert_eq!(
                    self.follower.row(&rows::position(&account, &stock.name)),
                    position,
                    "{account}, {}",
                    stock.name
                );
            }
        }
        self.follower.compare_queries(&self.model);
        let stored = usize::try_from(DIGEST_EVERY_ORDERS).expect("small");
        for number in [0, 1, stored - 1, stored, stored + 1, self.model.orders.len(), self.model.orders.len() + 1] {
            assert_eq!(self.follower.digest_at(number as u64), self.model.digest_at(number), "at {number}");
        }
        let outcomes: BTreeMap<_, _> = self.model.outcomes().collect();
        for (key, outcome) in &outcomes {
            assert_eq!(self.follower.outcome(key), Some(outcome.clone()), "{key}");
        }
        for key in plan::keys().filter(|key| !outcomes.contains_key(key)) {
            assert_eq!(self.follower.outcome(&key), None, "{key}");
        }
    }
}

/// Applies the next entries of the log together, and compares the decisions and the published changes with the expected
/// ones.
fn apply<R: Replica>(replica: &mut R, log: &[Logged]) {
    let entries: Vec<&Entry> = log.iter().map(|logged| &logged.entry).collect();
    let Some(first) = entries.first() else { return };
    let decisions = replica.apply(&entries);
    let expected: Vec<_> = log.iter().map(|logged| logged.expected.decisions.clone()).collect();
    assert_eq!(decisions, expected, "from {}", first.log_id.index);
    if replica.has_crashed() {
        return;
    }
    let published = replica.published(first.log_id.index.saturating_sub(1)).expect("the newest entries are in memory");
    let all: Vec<&StockChange> = log.iter().flat_map(|logged| &logged.expected.changes).collect();
    let before: BTreeMap<_, _> = all.iter().rev().map(|change| (change.stock.name, change.previous_version)).collect();
    let after: BTreeMap<_, _> = all.iter().map(|change| (change.stock.name, change.stock)).collect();
    let expected = after.into_iter().map(|(name, stock)| StockChange { previous_version: before[&name], stock });
    assert_eq!(published, expected.collect::<Vec<_>>(), "published from {}", first.log_id.index);
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, mem::discriminant};

    use bazaar_shop::Outcome;

    use super::*;

    const RUNS: u32 = 100;
    /// All but those for too many stocks, holds and lines.
    const KINDS_OF_REJECTIONS: usize = 22;

    #[test]
    fn generated_runs_match_the_model_on_a_database_that_is_flushed_stalls_and_fails() {
        for seed in 0..RUNS {
            println!("seed {seed}");
            let mut plan = Plan::read(&mut Unstructured::new(&plan::shop_seed(seed))).unwrap();
            // The corpus has restarts and snapshots. They are slow, and leave no unwritten changes.
            plan.steps.retain(|step| matches!(step, Step::Entry(_)));
            follow::<Stored>(&plan);
        }
    }

    #[test]
    fn generated_runs_match_the_model_and_reach_every_rejection() {
        let mut rejections = HashSet::new();
        let mut states = HashSet::new();
        let mut returns = 0;
        for seed in 0..RUNS {
            // The test runner prints this only if the check panics.
            println!("seed {seed}");
            let model = run::<InMemory>(&plan::shop_seed(seed));
            for (_, stored) in model.outcomes() {
                if let Outcome::Rejected(rejection) = stored.outcome {
                    rejections.insert(discriminant(&rejection));
                }
            }
            let holds = model.baskets.iter().filter(|basket| basket.expires.is_some());
            states.extend(holds.map(|hold| discriminant(&hold.state)));
            returns += model.orders.iter().filter(|order| order.returns.is_some()).count();
        }
        assert_eq!((rejections.len(), states.len()), (KINDS_OF_REJECTIONS, 4), "{rejections:?}, {states:?}");
        assert!(returns >= RUNS as usize, "only {returns} returns were accepted");
    }
}
