//! Command line of `bazaar-frontend`.

use std::{
    net::SocketAddr,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context, Result};
use bazaar_protocol::config::{ClusterConfig, ReadConsistency};
use bazaar_runtime::{
    CommonArgs, bind, check,
    process::{output, start::main_with},
    security::tls::Identity,
};
use clap::Parser;

use crate::{
    Playground,
    startup::{Listeners, Options, run},
};

/// The maximum number of frontends on one machine. The ports of further instances would collide with those of the order
/// replicas.
const INSTANCES_MAX: i64 = 50;
const THREADS_MAX: i64 = 1_024;
/// The port offset between consecutive frontends on the same machine.
const INSTANCE_PORT_STEP: u16 = 100;

/// The public HTTP server of the stock bazaar. Flags override environment variables, which override the configuration
/// file.
#[derive(Debug, Parser)]
#[command(name = "bazaar-frontend", version, max_term_width = 80)]
struct Args {
    #[command(flatten)]
    common: CommonArgs,
    /// Instance number, if several frontends run on this machine. Instance 2 adds 100 to the configured ports, instance
    /// 3 adds 200, and so on.
    #[arg(long, env = "BAZAAR_FRONTEND_INSTANCE", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=INSTANCES_MAX))]
    instance: u16,
    /// Address of the public listener, for clients.
    #[arg(long, env = "BAZAAR_FRONTEND_PUBLIC", value_name = "ADDRESS")]
    public: Option<SocketAddr>,
    /// Address of the internal listener, on which operators remove stocks from the cache.
    #[arg(long, env = "BAZAAR_FRONTEND_INTERNAL", value_name = "ADDRESS")]
    internal: Option<SocketAddr>,
    /// Address of the admin listener, for metrics.
    #[arg(long, env = "BAZAAR_FRONTEND_ADMIN", value_name = "ADDRESS")]
    admin: Option<SocketAddr>,
    /// Number of threads for connections, TLS and JSON. The default is the number of cores minus one, and at
    /// least 1.
    #[arg(long, env = "BAZAAR_FRONTEND_THREADS", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=THREADS_MAX))]
    threads: Option<u16>,
    /// Maximum number of cached stocks; 0 disables the cache.
    #[arg(long, env = "BAZAAR_FRONTEND_CACHE_SIZE", value_name = "STOCKS")]
    cache_size: Option<usize>,
    /// Log file for cache changes: each line lists the cached stocks, up to 100.
    #[arg(long, env = "BAZAAR_FRONTEND_CACHE_LOG", value_name = "FILE")]
    cache_log: Option<PathBuf>,
    /// Interval between leader health checks, in milliseconds.
    #[arg(long, env = "BAZAAR_FRONTEND_HEALTH_CHECK_INTERVAL_MS", value_name = "MS")]
    health_check_interval_ms: Option<u64>,
    /// How long to retry a trade before it fails, in milliseconds.
    #[arg(long, env = "BAZAAR_FRONTEND_TRADE_DEADLINE_MS", value_name = "MS")]
    trade_deadline_ms: Option<u64>,
    /// Close idle client connections after this time, in milliseconds. Set it higher than the idle timeout of your load
    /// balancer.
    #[arg(long, env = "BAZAAR_FRONTEND_IDLE_TIMEOUT_MS", value_name = "MS")]
    idle_timeout_ms: Option<u64>,
    /// Lookup behaviour while the catalog cannot guarantee current values: `strong` returns an error, `stale-ok`
    /// returns possibly stale values and marks them.
    #[arg(long, env = "BAZAAR_FRONTEND_READ_CONSISTENCY", value_name = "CONSISTENCY")]
    read_consistency: Option<ReadConsistency>,
    /// Serve the dashboard at /ui.
    #[arg(long, env = "BAZAAR_FRONTEND_UI", value_name = "true|false")]
    ui: Option<bool>,
    /// Data directory of a local cluster whose processes can be killed and restarted from the dashboard. Set by 'bazaar
    /// cluster start'. It has no effect unless the public listener is on a loopback address.
    #[arg(long, env = "BAZAAR_PLAYGROUND", value_name = "DIR", requires = "playground_script")]
    playground: Option<PathBuf>,
    /// Path to the `bazaar` binary, which runs the dashboard's commands.
    #[arg(long, env = "BAZAAR_PLAYGROUND_SCRIPT", value_name = "FILE")]
    playground_script: Option<PathBuf>,
}

/// Runs the frontend with the command-line arguments and exits when it stops.
pub fn main() -> ExitCode {
    let args: Args = output::arguments();
    // By default, leave one core to a replica on the same machine. On two cores, a second thread makes trades slower.
    let spare_cores = std::thread::available_parallelism().map_or(0, |cores| cores.get() - 1);
    let threads = NonZeroUsize::new(args.threads.map_or(spare_cores, usize::from)).unwrap_or(NonZeroUsize::MIN);
    main_with(&args.common, threads, async |shutdown| {
        let config = configured(&args)?;
        let playground = playground(&args, &config)?;
        if args.common.check {
            let part = &config.frontend;
            let listeners = [("public", part.public), ("internal", part.internal), ("admin", part.admin)];
            return check(Identity::Frontend, &config, &listeners.map(|(name, address)| (name, address.into())));
        }
        if config.auth.is_none() && !config.frontend.public.ip().is_loopback() {
            tracing::warn!(
                "tokens are off, so anyone who can reach the public listener can trade; see docs/guides/security.md"
            );
        }
        let listeners = Listeners {
            public: bind(&config.frontend.public.into(), "the frontend's public listener", &config).await?,
            internal: bind(&config.frontend.internal.into(), "the frontend's internal listener", &config).await?,
            admin: bind(&config.frontend.admin.into(), "the frontend's admin listener", &config).await?,
        };
        let cache_size = config.frontend.cache_size;
        tracing::info!(public = %config.frontend.public, threads, cache_size, "accepting requests");
        let options = Options { playground, ..Options::default() };
        run(options, listeners, Arc::new(config), shutdown).await
    })
}

/// Returns the local cluster that the dashboard may control. There is one only if both playground flags are set and the
/// public listener is on a loopback address.
fn playground(args: &Args, config: &ClusterConfig) -> Result<Option<Playground>> {
    let Some(data) = &args.playground else { return Ok(None) };
    let Some(script) = &args.playground_script else { return Ok(None) };
    if !config.frontend.public.ip().is_loopback() {
        return Ok(None);
    }
    Playground::open(script, data, args.common.config_path()).map(Some)
}

/// Loads the configuration, moves its ports and its cache log to those of this instance, and applies the flags.
fn configured(args: &Args) -> Result<ClusterConfig> {
    let mut config = args.common.load_config()?;
    let part = &mut config.frontend;
    for address in [&mut part.public, &mut part.internal, &mut part.admin] {
        *address = of_instance(*address, args.instance)?;
    }
    let beside_config = part.cache_log.as_ref().map(|path| args.common.beside_config(path));
    let cache_log = args.cache_log.clone().or(beside_config);
    part.cache_log = cache_log.map(|path| numbered(&path, args.instance).to_string_lossy().into_owned());
    part.public = args.public.unwrap_or(part.public);
    part.internal = args.internal.unwrap_or(part.internal);
    part.admin = args.admin.unwrap_or(part.admin);
    part.cache_size = args.cache_size.unwrap_or(part.cache_size);
    part.health_check_interval_ms = args.health_check_interval_ms.unwrap_or(part.health_check_interval_ms);
    part.read_consistency = args.read_consistency.unwrap_or(part.read_consistency);
    part.ui = args.ui.unwrap_or(part.ui);
    part.idle_timeout_ms = args.idle_timeout_ms.unwrap_or(part.idle_timeout_ms);
    part.trade_deadline_ms = args.trade_deadline_ms.unwrap_or(part.trade_deadline_ms);
    config.check()?;
    Ok(config)
}

/// Returns the configured `address` with the port that frontend number `instance` (from 1) uses.
fn of_instance(mut address: SocketAddr, instance: u16) -> Result<SocketAddr> {
    let port = address.port();
    let offset = (instance - 1) * INSTANCE_PORT_STEP;
    let too_high = || format!("--instance {instance}: port {port} plus {offset} exceeds 65535");
    address.set_port(port.checked_add(offset).with_context(too_high)?);
    Ok(address)
}

/// Gives each frontend on a machine its own file: `cache.log` stays as it is for the first, and becomes `cache-2.log`
/// for the second.
fn numbered(path: &Path, instance: u16) -> PathBuf {
    if instance == 1 {
        return path.to_owned();
    }
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let name = match path.extension() {
        Some(extension) => format!("{stem}-{instance}.{}", extension.to_string_lossy()),
        None => format!("{stem}-{instance}"),
    };
    path.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_frontend_of_a_machine_has_its_own_ports_and_cache_log() {
        let address: SocketAddr = "127.0.0.1:8080".parse().unwrap();
        assert_eq!(of_instance(address, 1).unwrap(), address);
        assert_eq!(of_instance(address, 3).unwrap().port(), 8280);
        let too_high = of_instance("127.0.0.1:65500".parse().unwrap(), 2).unwrap_err();
        assert_eq!(too_high.to_string(), "--instance 2: port 65500 plus 100 exceeds 65535");
        assert_eq!(numbered(Path::new("logs/cache.log"), 1), Path::new("logs/cache.log"));
        assert_eq!(numbered(Path::new("logs/cache.log"), 2), Path::new("logs/cache-2.log"));
        assert_eq!(numbered(Path::new("cache"), 3), Path::new("cache-3"));
    }

    #[test]
    fn a_setting_comes_from_its_flag_or_else_from_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[frontend]\ncache_size = 7\nread_consistency = 'stale-ok'\nhealth_check_interval_ms = 30\n\
                    idle_timeout_ms = 4000\ntrade_deadline_ms = 500\n\
                    [[replica]]\nid = 1\nservice = '127.0.0.1:0'\npeers = '127.0.0.1:0'\nadmin = '127.0.0.1:0'";
        std::fs::write(&file, text).unwrap();
        let settings = |flags: &str| {
            let command = ["bazaar-frontend", "--config", file.path().to_str().unwrap()];
            let args = Args::try_parse_from(command.into_iter().chain(flags.split_whitespace())).unwrap();
            let part = configured(&args).unwrap().frontend;
            let times = [part.health_check_interval_ms, part.idle_timeout_ms, part.trade_deadline_ms];
            (part.cache_size, part.read_consistency, times)
        };
        assert_eq!(settings(""), (7, ReadConsistency::StaleOk, [30, 4_000, 500]));
        let flags = "--cache-size 8 --read-consistency strong --health-check-interval-ms 40 --idle-timeout-ms 5000 \
                     --trade-deadline-ms 600";
        assert_eq!(settings(flags), (8, ReadConsistency::Strong, [40, 5_000, 600]));
    }
}
