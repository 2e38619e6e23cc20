//! Starts the frontend, runs it, and shuts it down gracefully.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::{
    Auth, Clock, HttpLimits, Tls, ended_early,
    link::{Dialer, replicas::Replicas},
    process::open_files,
    security::tls::Identity,
    serve,
};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    dashboard::{self, Collector, Ui, control::Playground},
    gateway::Gateway,
    http::{self, App, Timings},
    lookup::{Lookups, cache_log::CacheLog, catalog_client::CatalogClient, link::LinkTask, routing},
    memory::BodyMemory,
    metrics,
    order_stream::{self, StreamHub},
};

/// The default of `frontend.connections_max`. A hostile client can make a connection take about 100 KB. With this many, and
/// with the pools of [`BodyMemory`], a frontend fits into 512 MiB.
const CONNECTIONS_MAX: usize = 3_000;
/// The connection limit for each of the internal and admin listeners. Only operators and monitoring use these two.
const INTERNAL_CONNECTIONS_MAX: usize = 64;
/// How long an open public connection can still send a request after shutdown starts. This covers several round
/// trips of a distant client. An idle connection delays the shutdown by this time.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The three bound ports of a frontend: `public` for clients, `internal` for operators, and `admin` for metrics.
#[derive(Debug)]
pub struct Listeners {
    pub public: TcpListener,
    /// Operators remove stocks from the cache here.
    pub internal: TcpListener,
    pub admin: TcpListener,
}

/// Settings that are not in the configuration file.
#[derive(Debug, Clone)]
pub struct Options {
    /// The cluster whose processes can be killed and restarted from the dashboard.
    pub playground: Option<Playground>,
    /// Maximum number of open order streams.
    pub streams_max: usize,
    /// Maximum number of open dashboards.
    pub pages_max: usize,
    /// An idle order stream sends a comment this often. The reader's permission is checked at the same interval.
    pub keep_alive_every: Duration,
    /// Close a public connection if the client reads nothing of its response for this long.
    pub write_stall_max: Duration,
    /// How long a lookup waits for the catalog or the leader before it asks the other one too.
    pub lookup_patience: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            playground: None,
            streams_max: order_stream::STREAMS_MAX,
            pages_max: dashboard::stream::WATCHERS_MAX,
            keep_alive_every: order_stream::KEEP_ALIVE_EVERY,
            write_stall_max: HttpLimits::default().write_stall_max,
            lookup_patience: routing::PATIENCE,
        }
    }
}

/// Serves until `shutdown`, then drains in-flight requests and releases the cache's lease.
///
/// # Errors
/// If the cache log cannot be opened, the TLS or token files are invalid, a listener fails, or a background task ends
/// unexpectedly. `Replaced` if the replicas now belong to another cluster.
pub async fn run(
    options: Options,
    listeners: Listeners,
    config: Arc<ClusterConfig>,
    shutdown: CancellationToken,
) -> Result<()> {
    bazaar_runtime::telemetry::begin(&[metrics::METRICS]);
    let tls = Tls::of_server(&config, Identity::Frontend)?;
    let auth = Auth::load(config.auth.as_ref())?;
    let clock = Clock::start();
    let (catalog, queue) = CatalogClient::new(
        tls.caller(),
        config.catalog.service.clone(),
        config.frontend.read_consistency,
        options.lookup_patience,
    );
    let log = match &config.frontend.cache_log {
        Some(path) => Some(CacheLog::open(Path::new(path)).await?),
        None => None,
    };
    let lookups = Arc::new(Lookups::new(config.frontend.cache_size, clock, catalog.clone(), log));
    let public_address = listeners.public.local_addr().context("cannot get the public listener's address")?;
    let replicas = Replicas::new(&config, tls.connector(), None, Some(public_address));
    let (gateway, mut gateway_task) = Gateway::start(&config, Arc::clone(&replicas), clock);
    let streams =
        Arc::new(StreamHub::new(gateway.clone(), options.streams_max, options.keep_alive_every, shutdown.clone()));
    let woken = Arc::clone(&streams);
    let link = LinkTask {
        lookups: Arc::clone(&lookups),
        replicas: Arc::clone(&replicas),
        dialer: Dialer::new(tls.connector(), Identity::Frontend, Identity::Catalog, config.catalog.service.to_string()),
        queue,
        public: public_address,
        leases: config.leases,
        // Wake the order streams early, because a stock changes with a new event.
        on_change: Box::new(move || woken.wake()),
    };
    let app = Arc::new(App {
        lookups,
        catalog,
        gateway,
        streams: Arc::clone(&streams),
        auth,
        timings: Timings::new(),
        batches: BodyMemory::default(),
        pages: BodyMemory::default(),
        lists: BodyMemory::default(),
        list_bytes: AtomicUsize::new(http::FIRST_LIST_BYTES),
        was_ready: AtomicBool::new(false),
        started: std::time::Instant::now(),
    });

    let limits = HttpLimits { connections_max: INTERNAL_CONNECTIONS_MAX, ..HttpLimits::default() };
    let public_limits = HttpLimits {
        connections_max: connections_max(&config),
        header_read_timeout: Duration::from_millis(config.frontend.idle_timeout_ms),
        write_stall_max: options.write_stall_max,
        shutdown_grace: SHUTDOWN_GRACE,
        ..limits
    };
    let ui = config.frontend.ui.then(|| {
        let collector = Collector::new(app.gateway.clone(), app.catalog.clone(), clock, tls.caller(), &config);
        Ui::start(
            collector,
            app.auth.clone(),
            tls.caller(),
            options.pages_max,
            options.playground.clone(),
            shutdown.clone(),
        )
    });
    let (ui, mut ui_task) = ui.unzip();
    let dashboard = ui.map_or_else(dashboard::disabled_routes, dashboard::routes);
    let public_routes = http::public_routes(Arc::clone(&app), dashboard);
    let public = serve(tls.public(listeners.public), public_routes, public_limits, shutdown.clone());
    let internal_routes = http::internal_routes(Arc::clone(&app), &tls);
    let internal = serve(tls.internal(listeners.internal), internal_routes, limits, shutdown.clone());
    let admin = serve(tls.internal(listeners.admin), http::admin_routes(app), limits, shutdown.clone());
    let serving = async {
        // The link to the catalog must stay open until the public listener has served its last lookup. `drained` is
        // cancelled at that moment, and ends the link.
        let drained = CancellationToken::new();
        let public = async {
            let _cancels = drained.clone().drop_guard();
            public.await
        };
        let listeners = async {
            let (public, internal, admin) = tokio::join!(public, internal, admin);
            replicas.leave().await;
            public.and(internal).and(admin).context("a listener failed")
        };
        // The link runs in its own task, so that a cache miss does not also poll the listeners.
        let link = AbortOnDropHandle::new(tokio::spawn(link.run(drained.clone())));
        tokio::try_join!(listeners, async { link.await.context("the connection to the catalog failed") }).map(drop)
    };
    let result = tokio::select! {
        biased;
        result = serving => result,
        // A restored cluster has replaced ours, so stop immediately, without responding to in-flight requests. Their
        // clients retry, and the restarted frontend handles them in the new cluster.
        replaced = replicas.run() => Err(replaced.into()),
        never = streams.run_poller() => match never {},
        // Exit, so that the process is restarted: without the gateway every trade would fail.
        ended = ended_early(&mut gateway_task, "the order gateway", &shutdown) => Err(ended),
        // Without this task an open dashboard would show stale data as if it were current.
        Some(ended) = ui_ended(ui_task.as_mut(), &shutdown) => Err(ended),
    };
    // Stop the gateway, although requests may still be waiting for it. Their clients can safely retry with the same
    // idempotency keys.
    gateway_task.abort();
    if let Some(task) = ui_task {
        task.abort();
    }
    result
}

/// Returns an error if the dashboard's task ends before `shutdown`. Returns `None` immediately if the dashboard is off.
async fn ui_ended(task: Option<&mut JoinHandle<()>>, shutdown: &CancellationToken) -> Option<anyhow::Error> {
    Some(ended_early(task?, "the dashboard's task", shutdown).await)
}

/// The public connection limit, reduced to what the open file limit allows.
fn connections_max(config: &ClusterConfig) -> usize {
    let allowed = open_files::percent(40);
    if let Some(configured) = config.frontend.connections_max.filter(|configured| *configured > allowed) {
        tracing::warn!(
            "frontend.connections_max is {configured}, but the open file limit allows only {allowed} connections; \
             raise the limit to {} (ulimit -n, or LimitNOFILE= in systemd)",
            configured.saturating_mul(5) / 2
        );
    }
    config.frontend.connections_max.unwrap_or(CONNECTIONS_MAX).min(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_connections_take_at_most_two_fifths_of_the_open_file_limit() {
        let replica = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'";
        let mut config = ClusterConfig::parse(replica).unwrap();
        let allowed = open_files::percent(40);
        for (configured, expected) in [(Some(7), 7), (Some(allowed + 1), allowed), (None, allowed.min(3_000))] {
            config.frontend.connections_max = configured;
            assert_eq!(connections_max(&config), expected);
        }
    }
}
