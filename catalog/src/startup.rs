//! Starts the catalog, runs it, and shuts it down in order.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::{
    Auth, Clock, HttpLimits, Shown, Tls, link::replicas::Replicas, offload, process::start::Replaced,
    security::tls::Identity, serve, storage::data_dir::DataDir,
};
use bazaar_shop::Listing;
use tokio::{net::TcpListener, sync::mpsc};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    catalog::Catalog,
    http, initial, lease, metrics,
    mirror::{Change, Mirror},
    store::{RocksStore, Store},
};

/// The process kind recorded in the catalog's data directory.
pub(crate) const DATA_KIND: &str = "catalog";
/// The format version of the catalog's data directory.
pub(crate) const DATA_FORMAT: u32 = 4;
/// How often changed stocks are written to disk. Trades do not wait for that write, and a stock that changes many times
/// within this interval is written once.
const FLUSH_EVERY: Duration = Duration::from_secs(1);

/// Catalog settings that are not part of the cluster configuration.
#[derive(Debug, Clone)]
pub struct Options {
    /// The data directory; created if it does not exist.
    pub data: PathBuf,
    /// The stocks to list on first start.
    pub stocks: Vec<Listing>,
}

/// Runs a catalog on `listener` until `shutdown`. The data directory can be reopened once this returns.
///
/// # Errors
/// Among others, `Replaced` if the replicas now belong to another cluster.
pub async fn run(
    listener: TcpListener,
    config: Arc<ClusterConfig>,
    options: Options,
    shutdown: CancellationToken,
) -> Result<()> {
    bazaar_runtime::telemetry::begin(&[metrics::METRICS, bazaar_runtime::telemetry::metrics::DATA]);
    let tls = Tls::of_server(&config, Identity::Catalog)?;
    let auth = Auth::load(config.auth.as_ref())?;
    let data = DataDir::open(&options.data, DATA_KIND, DATA_FORMAT)?;
    let (store, stored) = RocksStore::open(&data.path().join("copy"))?;
    let (cluster, copy) = stored.unzip();
    let clock = Clock::start();
    let mirror = Mirror::new(config.leases, copy.unwrap_or_default(), clock.now());
    tracing::info!(applied = mirror.applied(), stocks = mirror.stock_count(), data = %data.path().shown(), "catalog starting");
    // A child token, so that a failure stops the catalog's tasks but not the caller's other tasks.
    let shutdown = shutdown.child_token();
    let (fatal, mut failure) = mpsc::channel(1);
    let store = Arc::new(store);
    let catalog =
        Arc::new(Catalog::new(mirror, clock, config.leases, Arc::clone(&store) as _, shutdown.clone(), fatal.clone()));
    let replicas = Replicas::new(&config, tls.connector(), cluster, None);

    let tasks = TaskTracker::new();
    tasks.spawn(initial::list_stocks(Arc::clone(&catalog), Arc::clone(&replicas), options.stocks, shutdown.clone()));
    tasks.spawn(keep_flushing(Arc::clone(&store), options.data, fatal, shutdown.clone()));
    tasks.close();
    let app = http::AppState {
        catalog: Arc::clone(&catalog),
        replicas: Arc::clone(&replicas),
        shutdown: shutdown.clone(),
        data: data.path().to_owned(),
    };
    let routes = http::routes(app, &tls, &auth);
    let served = serve(tls.internal(listener), routes, HttpLimits::default(), shutdown.clone());
    let result = tokio::select! {
        biased;
        Some(error) = failure.recv() => Err(error),
        result = served => result.context("the catalog's listener failed"),
        replaced = replicas.run() => Err(replaced.into()),
        never = lease::run(Arc::clone(&catalog), Arc::clone(&replicas)) => match never {},
    };
    shutdown.cancel();
    tasks.wait().await;
    catalog.close().await;
    if let Some(Replaced { successor }) = result.as_ref().err().and_then(|error| error.downcast_ref()) {
        // The replicas now belong to the cluster `successor`, in which this mirror's log index is meaningless. So empty
        // the mirror; the new leader sends all stocks after the next start.
        store.write(successor, &Change::to_empty())?;
    }
    result.and(store.flush())
}

/// Flushes the store every [`FLUSH_EVERY`] until shutdown, and warns if the disk is nearly full. A failed write is sent
/// to `fatal`, which stops the catalog.
async fn keep_flushing(
    store: Arc<RocksStore>,
    data: PathBuf,
    fatal: mpsc::Sender<anyhow::Error>,
    shutdown: CancellationToken,
) {
    while shutdown.run_until_cancelled(tokio::time::sleep(FLUSH_EVERY)).await.is_some() {
        let store = Arc::clone(&store);
        let data = data.clone();
        let flush = move || {
            bazaar_runtime::storage::disk::warn_if_low(&data);
            store.flush()
        };
        if let Err(error) = offload(flush).await {
            // The channel is full if an earlier error is already stopping the catalog.
            let _ = fatal.try_send(error);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use bazaar_test_support::wait::WAIT_MAX;

    use super::*;
    use crate::mirror::StockUpdate;

    #[tokio::test]
    async fn a_failed_flush_stops_the_catalog() {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(RocksStore::read_only(directory.path()));
        store.write(&"c1".parse().unwrap(), &Change { through: 1, update: StockUpdate::Changed(Vec::new()) }).unwrap();
        let (fatal, mut failure) = mpsc::channel(1);
        let flushing = keep_flushing(store, directory.path().to_owned(), fatal, CancellationToken::new());
        tokio::time::timeout(WAIT_MAX, flushing).await.unwrap();
        let error = failure.try_recv().unwrap().to_string();
        assert!(error.starts_with("cannot write the catalog's data"), "{error}");
    }
}
