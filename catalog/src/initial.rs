//! Lists the stocks of `stocks.toml` at the first start, through the order log.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bazaar_protocol::text::command_line;
use bazaar_server::{http::listings::new_key, link::replicas::Replicas};
use bazaar_shop::{
    Listing, Rejection, StockName,
    order::{Decision, Outcome},
};
use tokio_util::sync::CancellationToken;

use crate::{catalog::Catalog, leader, ledger::Serving};

/// Most listing changes in one log entry.
const CHUNK_LISTINGS_MAX: usize = 1_000;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Most warnings about stocks that were added to the file later.
const ADDED_LATER_MAX: usize = 20;
/// Interval between two checks whether the copy is current.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Waits until the copy is current, and lists the stocks if the copy is empty.
pub(crate) async fn list_stocks(
    catalog: Arc<Catalog>,
    replicas: Arc<Replicas>,
    stocks: Vec<Listing>,
    shutdown: CancellationToken,
) {
    shutdown.run_until_cancelled(list_missing(&catalog, &replicas, &stocks, &shutdown)).await;
}

async fn list_missing(catalog: &Catalog, replicas: &Replicas, stocks: &[Listing], shutdown: &CancellationToken) {
    // Before that, stocks that were listed earlier may be missing from the copy.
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

/// The chunks to list: all if no stock was ever listed. A chunk is one log entry, so it is listed completely or not at all.
/// If only some chunks are listed, the first start was interrupted, and the others are listed now.
fn missing_chunks(stocks: &[Listing], records: usize, is_known: impl Fn(StockName) -> bool) -> Vec<&[Listing]> {
    let is_missing = |chunk: &&[Listing]| !chunk.iter().any(|listing| is_known(listing.name));
    let chunks = stocks.chunks(CHUNK_LISTINGS_MAX);
    let missing: Vec<_> = chunks.clone().filter(is_missing).collect();
    if records == 0 || missing.len() < chunks.len() { missing } else { Vec::new() }
}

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

/// Returns the listing if it must be submitted again. Warns if it was rejected.
fn to_repeat((listing, decision): (Listing, Decision)) -> Option<Listing> {
    match decision {
        // The keys of the file are predictable, so a client can have used one for a trade before the catalog started.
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
        let stocks = listings(2_500);
        let sizes: Vec<usize> = missing_chunks(&stocks, 0, |_| false).iter().map(|chunk| chunk.len()).collect();
        assert_eq!(sizes, [1_000, 1_000, 500]);
    }

    #[test]
    fn after_an_interrupted_first_start_the_remaining_chunks_are_listed() {
        let stocks = listings(2_500);
        let first = |name: StockName| stocks[..1_000].iter().any(|listing| listing.name == name);
        let missing = missing_chunks(&stocks, 1_000, first);
        assert_eq!(missing.concat(), stocks[1_000..]);
    }

    #[test]
    fn nothing_is_listed_if_the_copy_has_stocks_already() {
        let stocks = listings(10);
        assert!(missing_chunks(&stocks, 10, |_| true).is_empty());
        assert!(missing_chunks(&stocks, 3, |_| false).is_empty());
    }
}
