//! A lookup that the frontend answers from its cache.

use std::{hint::black_box, sync::Arc, time::Duration};

use bazaar_domain::{
    MonotonicTime, StockName,
    api::StockView,
    internal::{FrontendLease, SubscribeReply},
};
use bazaar_frontend::lookup::cache::{Cache, Lookup, StockResponse};
use criterion::Criterion;

use crate::samples::{STOCKS, name, stock};

/// Long enough that the lease is valid at `NOW`.
const LEASE: Duration = Duration::from_secs(1);
const NOW: MonotonicTime = MonotonicTime::from_millis(1);

pub(crate) fn measure(criterion: &mut Criterion) {
    let mut cache = cache_with_lease();
    let names: Vec<StockName> = (0..STOCKS).map(name).collect();
    for stock_number in 0..STOCKS {
        fill(&mut cache, stock_number);
    }
    let mut next_names = names.iter().cycle();
    criterion.bench_function("cache/hit", |bencher| {
        bencher.iter(|| {
            let name = next_names.next().expect("a cycle never ends");
            let answer = cache.lookup(black_box(name), black_box(NOW));
            assert!(matches!(answer, Lookup::Hit(_)), "the stock is not in the cache");
            answer
        });
    });
}

/// An empty cache with a lease and room for every stock.
fn cache_with_lease() -> Cache {
    let mut cache = Cache::new(usize::try_from(STOCKS).expect("ten"));
    let session = cache.session(MonotonicTime::ZERO);
    let reply = SubscribeReply { incarnation: 1, session, lease: FrontendLease::Granted(LEASE) };
    cache.lease_reply(&reply, MonotonicTime::ZERO, NOW);
    cache
}

fn fill(cache: &mut Cache, number: u64) {
    let Lookup::Miss(ticket) = cache.lookup(&name(number), NOW) else { panic!("an empty leased cache misses") };
    let answer = Arc::new(StockResponse::new(StockView::from(&stock(number)), 1, None));
    assert!(cache.fill(ticket, &answer, true, NOW), "the cache did not keep the stock");
}
