//! Starts the catalog, runs it, and shuts it down in order.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bazaar_domain::{Listing, config::ClusterConfig};
use bazaar_service::{
    Auth, Clock, HttpLimits, Tls, ended_early, offload, security::tls::Identity, serve, storage::data_dir::DataDir,
};
use tokio::{net::TcpListener, sync::mpsc};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    catalog::{Catalog, new_incarnation},
    http, initial,
    leader::Leader,
    lease,
    ledger::Ledger,
    metrics,
    store::{RocksStore, Store},
};

pub(crate) const DATA_KIND: &str = "catalog";
pub(crate) const DATA_FORMAT: u32 = 1;
/// Trades do not wait for the catalog's disk, and a stock that changes many times meanwhile is written once.
const FLUSH_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct Options {
    /// The data directory; created if it does not exist.
    pub data: PathBuf,
    /// The stocks to list at the first start.
    pub stocks: Vec<Listing>,
}

/// Runs a catalog on `listener` until `shutdown`. The data directory can be opened again once this returns.
pub async fn run(
    listener: TcpListener,
    config: Arc<ClusterConfig>,
    options: Options,
    shutdown: CancellationToken,
) -> Result<()> {
    bazaar_service::telemetry::metrics::begin(&[metrics::METRICS, bazaar_service::telemetry::metrics::DATA]);
    let tls = Tls::load(config.tls.as_ref(), Identity::Catalog)?;
    let auth = Auth::load(config.auth.as_ref())?;
    let data = DataDir::open(&options.data, DATA_KIND, DATA_FORMAT)?;
    let (store, copy) = RocksStore::open(&data.path().join("copy"))?;
    let clock = Clock::start();
    let ledger = Ledger::new(new_incarnation(), config.leases, copy, clock.now());
    let (applied, stocks) = (ledger.applied(), ledger.stock_count());
    tracing::info!(applied, stocks, data = %data.path().display(), "catalog starting");
    // A child token, so that a failure stops the catalog's tasks but not the caller's other tasks.
    let shutdown = shutdown.child_token();
    let (fatal, mut failure) = mpsc::channel(1);
    let store = Arc::new(store);
    let catalog =
        Arc::new(Catalog::new(ledger, clock, config.leases, Arc::clone(&store) as _, shutdown.clone(), fatal.clone()));
    let leader = Arc::new(Leader::new(&config, tls.caller()));

    let tasks = TaskTracker::new();
    let mut lease =
        tasks.spawn(lease::run(Arc::clone(&catalog), Arc::clone(&leader), tls.connector(), shutdown.clone()));
    tasks.spawn(initial::list_stocks(Arc::clone(&catalog), Arc::clone(&leader), options.stocks, shutdown.clone()));
    tasks.spawn(keep_flushing(Arc::clone(&store), fatal, shutdown.clone()));
    tasks.close();
    let app = http::AppState {
        catalog: Arc::clone(&catalog),
        leader,
        shutdown: shutdown.clone(),
        data: data.path().to_owned(),
    };
    let (routes, limits) = (http::routes(app, &tls, &auth), HttpLimits::default());
    let served = serve(tls.internal(listener), routes, limits, shutdown.clone());
    let result = tokio::select! {
        biased;
        Some(error) = failure.recv() => Err(error),
        result = served => result.context("the catalog's listener failed"),
        error = ended_early(&mut lease, "the lease task", &shutdown) => Err(error),
    };
    shutdown.cancel();
    tasks.wait().await;
    catalog.close().await;
    result.and(store.flush().map_err(Into::into))
}

async fn keep_flushing(store: Arc<RocksStore>, fatal: mpsc::Sender<anyhow::Error>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tokio::time::sleep(FLUSH_EVERY)).await.is_some() {
        let store = Arc::clone(&store);
        if let Err(error) = offload(move || store.flush()).await {
            // The channel is full if an earlier error already stops the catalog.
            let _ = fatal.try_send(error.into());
            return;
        }
    }
}
