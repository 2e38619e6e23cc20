//! Applies one log entry with 1,000 new trades, in memory only and with the state database.

use std::{collections::BTreeMap, hint::black_box, time::Duration};

use bazaar_domain::{IdempotencyKey, Stock, inventory::StockRecord, order::StoredOutcome};
use bazaar_order_raft::state_machine::{
    apply::{AppliedState, Applier, OutcomeLookup, StoreFault},
    store::{Faults, Position, StateDb},
};
use criterion::{BatchSize, BenchmarkGroup, Criterion, Throughput, measurement::WallTime};

use crate::samples::{STOCKS, command, stock};

const TRADES: u64 = 1_000;
/// Longer than for the other benchmarks, because the database flushes and compacts from time to time.
const MEASURED_MS: u64 = 8_000;
const SAMPLES: usize = 50;

pub(crate) fn measure(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply-1000");
    group.throughput(Throughput::Elements(TRADES));
    in_memory(&mut group);
    group.sample_size(SAMPLES).measurement_time(Duration::from_millis(MEASURED_MS));
    with_database(&mut group);
    group.finish();
}

/// Each run starts without earlier outcomes, so that every key is new.
fn in_memory(group: &mut BenchmarkGroup<'_, WallTime>) {
    let outcomes = Outcomes::default();
    group.bench_function("in memory", |bencher| {
        bencher.iter_batched(
            || (state(), command(0, TRADES)),
            |(mut state, command)| {
                let mut applier = Applier::new(&mut state, &outcomes);
                let applied = applier.apply(1, &command).expect("lookups in memory cannot fail");
                (black_box(applied), applier.changes)
            },
            BatchSize::SmallInput,
        );
    });
}

/// Like a replica: looks up outcomes in the database and writes all changes at once. The database grows with each run.
fn with_database(group: &mut BenchmarkGroup<'_, WallTime>) {
    let folder = tempfile::tempdir().expect("cannot create a temporary folder");
    let database = StateDb::open(&folder.path().join("state"), Faults::new(None)).expect("cannot open the database");
    let (mut state, position, mut runs) = (state(), Position::default(), 0);
    group.bench_function("state database", |bencher| {
        bencher.iter_batched(
            || {
                runs += 1;
                (runs, command(runs * TRADES, TRADES))
            },
            |(index, command)| {
                let mut applier = Applier::new(&mut state, &database);
                let applied = applier.apply(index, &command).expect("cannot read the database");
                let changes = applier.changes;
                database.commit(&changes, &state, &position).expect("cannot write the database");
                (black_box(applied), changes)
            },
            BatchSize::SmallInput,
        );
    });
    assert_eq!(state.totals.orders, runs * TRADES, "some trades were rejected, which is cheaper than accepting them");
}

fn state() -> AppliedState {
    let record = |stock: Stock| StockRecord { stock, listed: stock.quantity.cast_signed() };
    let records = (0..STOCKS).map(stock).map(|stock| (stock.name, record(stock)));
    AppliedState { stocks: records.collect(), ..AppliedState::default() }
}

#[derive(Default)]
struct Outcomes(BTreeMap<IdempotencyKey, StoredOutcome>);

impl OutcomeLookup for Outcomes {
    fn outcomes<'k>(
        &self,
        keys: impl Iterator<Item = &'k IdempotencyKey>,
    ) -> Result<Vec<Option<StoredOutcome>>, StoreFault> {
        Ok(keys.map(|key| self.0.get(key).copied()).collect())
    }
}
