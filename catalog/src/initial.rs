//! Lists the stocks in `stocks.toml` on first start, through the order log.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bazaar_protocol::operations::command_line;
use bazaar_runtime::{http::listings::new_key, link::replicas::Replicas};
use bazaar_shop::{
    Listing, Rejection, StockName,
    order::{Decision, Outcome},
};
use tokio_util::sync::CancellationToken;

use crate::{catalog::Catalog, leader, mirror::Serving};

/// The maximum number of stocks listed per request. A file that ended with a full chunk and has grown since looks like
/// an interrupted first start, so this is not a round number.
const CHUNK_LISTINGS_MAX: usize = 997;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of warnings about stocks that were added to the file after the first start.
const ADDED_LATER_MAX: usize = 20;
/// How often to check whether the mirror is current.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Lists the initial `stocks` if this is the cluster's first start. Returns when that is done, or at shutdown.
pub(crate) async fn list_stocks(
    catalog: Arc<Catalog>,
    replicas: Arc<Replicas>,
    stocks: Vec<Listing>,
    shutdown: CancellationToken,
) {
    shutdown.run_until_cancelled(list_missing(&catalog, &replicas, &stocks, &shutdown)).await;
}

/// Waits until the mirror is current, lists the stocks that the first start has not listed yet, and marks the catalog
/// as having its initial stocks. A stock that was added to the file later only gets a warning.
async fn list_missing(catalog: &Catalog, replicas: &Replicas, stocks: &[Listing], shutdown: &CancellationToken) {
    // Until the mirror is current, it may be missing stocks that were listed earlier.
    while catalog.read().serving(catalog.clock.now()) != Serving::Yes {
        tokio::time::sleep(CHECK_EVERY).await;
    }
    let is_known = |name| catalog.read().record(name).is_some();
    let records = catalog.read().record_count();
    let missing = missing_chunks(stocks, records, is_known);
    for chunk in &missing {
        submit(replicas, chunk, shutdown).await;
    }
    if missing.is_empty() {
        for listing in stocks.iter().filter(|listing| !is_known(listing.name)).take(ADDED_LATER_MAX) {
            let stock = listing.name;
            let command = command_line(listing);
            tracing::warn!(
                "{stock} is in the stocks file but not listed, because the file is used only at the first start; to list \
                 it, run: {command}"
            );
        }
    } else {
        tracing::info!(stocks = missing.iter().map(|chunk| chunk.len()).sum::<usize>(), "listed the initial stocks");
    }
    catalog.has_first_stocks.store(true, Ordering::Release);
}

/// Splits the file's stocks into chunks and returns those not yet listed. `records` is the number of stocks that the
/// cluster has ever listed.
///
/// A chunk is one log entry, so it is listed atomically, and they are listed in order. So the first start was
/// interrupted only if the file begins with whole chunks that are known. Any other file was changed later.
fn missing_chunks(stocks: &[Listing], records: usize, is_known: impl Fn(StockName) -> bool) -> Vec<&[Listing]> {
    let listed = stocks.iter().take_while(|listing| is_known(listing.name)).count();
    let was_interrupted = listed > 0 && listed % CHUNK_LISTINGS_MAX == 0;
    let is_missing = |chunk: &&[Listing]| !chunk.iter().any(|listing| is_known(listing.name));
    let missing = stocks.chunks(CHUNK_LISTINGS_MAX).filter(is_missing);
    if records == 0 || was_interrupted { missing.collect() } else { Vec::new() }
}

/// Submits a chunk of listings to the leader and retries until each is decided.
async fn submit(replicas: &Replicas, chunk: &[Listing], shutdown: &CancellationToken) {
    let mut listings = chunk.to_vec();
    while !listings.is_empty() {
        match leader::submit(replicas, &listings, shutdown).await {
            Ok(submitted) => listings = listings.into_iter().zip(submitted.decisions).filter_map(to_repeat).collect(),
            Err(error) => {
                tracing::warn!(%error, "cannot list the initial stocks yet; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Decides whether a listing from the stocks file must be resubmitted, which happens only if another request used its
/// idempotency key; the listing is then returned with a new key. A rejected listing is not retried, and is logged
/// unless the stock already exists.
fn to_repeat((listing, decision): (Listing, Decision)) -> Option<Listing> {
    match decision {
        // The file's keys are predictable, so a client may have used one for a trade before the catalog started.
        Decision::KeyReused => Some(Listing { key: new_key(), ..listing }),
        Decision::Fresh(Outcome::Rejected(rejection)) | Decision::Replayed(Outcome::Rejected(rejection))
            if rejection != Rejection::AlreadyListed =>
        {
            tracing::warn!(stock = %listing.name, reason = %rejection, "cannot list a stock from the stocks file");
            None
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{Cents, IdempotencyKey, ListingChange};

    use super::*;

    fn listings(count: usize) -> Vec<Listing> {
        let listing = |number: usize| Listing {
            reference: None,
            key: IdempotencyKey::new(&format!("k{number}")).unwrap(),
            name: StockName::new(&format!("s{number}")).unwrap(),
            change: ListingChange::Reprice { price: Cents::new(1).unwrap() },
        };
        (0..count).map(listing).collect()
    }

    #[test]
    fn all_chunks_are_listed_if_the_copy_is_empty() {
        for count in [CHUNK_LISTINGS_MAX, CHUNK_LISTINGS_MAX + 1, 2 * CHUNK_LISTINGS_MAX + 1] {
            let stocks = listings(count);
            assert_eq!(missing_chunks(&stocks, 0, |_| false), Vec::from_iter(stocks.chunks(CHUNK_LISTINGS_MAX)));
        }
    }

    #[test]
    fn after_an_interrupted_first_start_the_remaining_chunks_are_listed() {
        let stocks = listings(3 * CHUNK_LISTINGS_MAX + 1);
        for chunks in 1..=3 {
            let (listed, rest) = stocks.split_at(chunks * CHUNK_LISTINGS_MAX);
            let known: std::collections::BTreeSet<StockName> = listed.iter().map(|listing| listing.name).collect();
            assert_eq!(missing_chunks(&stocks, known.len(), |name| known.contains(&name)).concat(), rest);
        }
    }

    #[test]
    fn nothing_is_listed_if_the_copy_has_stocks_already() {
        let stocks = listings(10);
        assert!(missing_chunks(&stocks, 10, |_| true).is_empty());
        assert!(missing_chunks(&stocks, 3, |_| false).is_empty());
    }
}
