//! Starts a process: arguments, configuration, logs, listeners and signals.

use std::{
    future::Future,
    io::IsTerminal,
    net::IpAddr,
    num::NonZeroUsize,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::LazyLock,
    time::Duration,
};

use anstream::{AutoStream, ColorChoice};
use anyhow::{Context, Result, anyhow, bail};
use bazaar_protocol::{
    Address, ClusterId,
    config::{ClusterConfig, TlsConfig},
};
use clap::{Args, ValueEnum};
use rustix::io::Errno;
use tokio::{
    net::TcpListener,
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::{
    Layer, Registry,
    filter::{FilterExt, LevelFilter, Targets, filter_fn},
    layer::SubscriberExt,
    registry,
    util::SubscriberInitExt,
};

use crate::{
    process::{
        defaults, location, open_files,
        output::{self, print_error},
    },
    security::args::{self, SecurityArgs},
    storage::anchor,
    telemetry::{
        logs::{FlushAtEnd, LOGS},
        metrics::metrics_handle,
        request_log::{SLOW_REQUEST_MS_DEFAULT, set_slow_ms},
        traces::{self, Traces},
    },
};

/// The environment variable that carries the note of [`restart_now`].
const RESTART_NOTE: &str = "STOCK_BAZAAR_RESTART_NOTE";
/// The Raft library logs harmless warnings, for example about each message to a replica that is down. With `debug`, the
/// HTTP libraries would log every connection attempt, and bury our own lines. The last two libraries would log every failed
/// export of traces.
const LOG_FILTER_DEFAULT: &str =
    "info,openraft=error,hyper=error,reqwest=error,rustls=error,rustls_platform_verifier=off,opentelemetry=off";
/// The environment variable with which `bazaar cluster` labels the servers that it starts.
pub const LABEL_VARIABLE: &str = "BAZAAR_PROCESS";
/// A process whose open file limit allows fewer connections does not start.
const CONNECTIONS_MIN: u64 = 128;
/// How long a process waits on exit for blocking work, such as name lookups.
const BLOCKED_MAX: Duration = Duration::from_secs(5);
/// How often histogram samples are aggregated. The interval is short, because the work grows with the number of pending
/// samples.
const METRICS_UPKEEP_EVERY: Duration = Duration::from_secs(1);

/// The error a server returns when a restored cluster replaces its own. A running process never changes its cluster, so
/// [`main_with`] reacts by restarting the process.
#[derive(Debug, thiserror::Error)]
#[error("most replicas now belong to the restored cluster {successor}")]
pub struct Replaced {
    pub successor: ClusterId,
}

/// The arguments that all processes share.
#[derive(Debug, Clone, Args)]
pub struct CommonArgs {
    /// Cluster configuration file [default: config/cluster.toml in the checkout, or /etc/bazaar/cluster.toml].
    #[arg(long, env = "BAZAAR_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Log format (logs go to stderr).
    #[arg(long, env = "BAZAAR_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log requests that take at least this long, in milliseconds. 0 turns it off.
    #[arg(long, env = "BAZAAR_SLOW_REQUEST_MS", default_value_t = SLOW_REQUEST_MS_DEFAULT, value_name = "MS")]
    pub slow_request_ms: u64,
    /// Send traces to this OpenTelemetry collector (OTLP over HTTP), such as http://127.0.0.1:4318.
    #[arg(long, env = "OTEL_EXPORTER_OTLP_ENDPOINT", value_name = "URL")]
    pub otlp_endpoint: Option<String>,
    /// Log filter: a level and exceptions for modules, such as `warn,bazaar_frontend::gateway=debug`.
    #[arg(long, env = "RUST_LOG", default_value = "info", value_name = "FILTER")]
    pub log: String,
    #[command(flatten)]
    pub security: SecurityArgs,
    /// Check the arguments, the configuration and its files, print the listeners, and exit.
    #[arg(long)]
    pub check: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl CommonArgs {
    /// The path of the configuration file, which may not exist.
    pub fn config_path(&self) -> &Path {
        // The search depends on the current directory, which changes when a server enters its data directory.
        static NEAREST: LazyLock<PathBuf> = LazyLock::new(|| location::nearest_config(false));
        self.config.as_deref().unwrap_or_else(|| NEAREST.as_path())
    }

    /// Writes the built-in configuration, if the user has named none and none is found.
    fn provide_config(&self) -> Result<()> {
        if self.config.is_none() && !self.check {
            for file in defaults::provide(self.config_path())? {
                tracing::info!("created {} with the defaults", file.display());
            }
        }
        Ok(())
    }

    /// Reads the configuration file, and applies the TLS and token flags to it. Fails if tokens are enabled without
    /// TLS.
    pub fn load_config(&self) -> Result<ClusterConfig> {
        let mut config = read_cluster_config(&anchor::from_start(self.config_path()))?;
        self.security.apply(&mut config, |file| self.beside_config(file))?;
        // These files are read again after the server has entered its data directory.
        let tokens = config.auth.iter_mut().map(|auth| &mut auth.tokens);
        for file in config.tls.iter_mut().flat_map(TlsConfig::files_mut).chain(tokens) {
            *file = anchor::from_start(&file).to_string_lossy().into_owned();
        }
        args::check_tokens(&config)?;
        Ok(config)
    }

    /// Resolves a path from the configuration file. Relative paths are resolved against that file's directory.
    pub fn beside_config(&self, path: &str) -> PathBuf {
        self.config_path().parent().unwrap_or(Path::new(".")).join(path)
    }

    /// The data directory of `process`, such as `replica-2`, if it has no `--data`: the one that `bazaar cluster` uses.
    pub fn default_data(&self, process: &str) -> PathBuf {
        location::resolved(&location::implied_data(self.config_path())).join(process)
    }

    /// Sets up logging, and the export of traces if there is a collector.
    fn start_telemetry(&self) -> Result<Option<Traces>> {
        let filter = parse_log_filter(&self.log)?;
        LOGS.start().context("cannot start the logging thread")?;
        let Some(endpoint) = traces::collector_url(self.otlp_endpoint.as_deref(), traces::variable) else {
            // A filter for all layers is cheaper than one for each.
            registry().with(self.log_layer()).with(filter).init();
            return Ok(None);
        };
        // The final subscriber needs the exporter, so a temporary one logs the warnings about the exporter's settings.
        let warnings = registry().with(self.log_layer()).with(LevelFilter::WARN);
        let traces = tracing::subscriber::with_default(warnings, || Traces::start(&endpoint))?;
        // The SDK logs this once, when its queue is full for the first time.
        let is_dropping = filter_fn(|line| line.name() == "BatchSpanProcessor.SpanDroppingStarted");
        let filter = filter.or(is_dropping.with_max_level_hint(LevelFilter::WARN));
        registry().with(self.log_layer().with_filter(filter).and_then(traces.layer())).init();
        tracing::info!(endpoint, "sending traces");
        Ok(Some(traces))
    }

    /// The layer that formats log lines and queues them for the writer thread.
    fn log_layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        let logs = tracing_subscriber::fmt::layer()
            .with_writer(&LOGS)
            // Do not let the logger report its own errors. It would write them directly to stderr, which can block.
            .log_internal_errors(false)
            .with_ansi(std::io::stderr().is_terminal() && AutoStream::choice(&std::io::stderr()) != ColorChoice::Never);
        match self.log_format {
            LogFormat::Text => logs.boxed(),
            LogFormat::Json => logs.json().flatten_event(true).boxed(),
        }
    }
}

/// Parses a filter in the usual syntax of `RUST_LOG`. It overrides only the parts of the default filter that it names,
/// because it may be meant for another program, or have a misspelt level. Only `off` replaces the whole default.
fn parse_log_filter(text: &str) -> Result<Targets> {
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let default = if parts.contains(&"off") { None } else { Some(LOG_FILTER_DEFAULT) };
    let is_supported = parts.iter().all(|part| starts_with_module_or_level(part));
    let filter = default.into_iter().chain(parts).collect::<Vec<_>>().join(",").parse().ok();
    filter.filter(|_| is_supported).with_context(|| {
        format!(
            "invalid log filter '{text}'; use a level and exceptions for modules, such as info,openraft=error; the \
             levels are off, error, warn, info, debug, trace"
        )
    })
}

/// [`Targets`] accepts any text as a module. It would ignore a filter on spans, such as `[request]=debug`, and an empty
/// module would match all.
fn starts_with_module_or_level(part: &str) -> bool {
    let name = part.split_once('=').map_or(part, |(name, _)| name);
    !name.is_empty() && name.chars().all(|letter| letter.is_alphanumeric() || "_-:.".contains(letter))
}

/// Reads and parses the cluster's configuration file. Errors include the path.
pub fn read_cluster_config(path: &Path) -> Result<ClusterConfig> {
    let text = read_config_file(path).map_err(|error| anyhow!("{error:#}; choose another file with --config"))?;
    ClusterConfig::parse(&text).with_context(|| path.display().to_string())
}

/// Reads a text file. Errors include the path.
pub fn read_config_file(path: &Path) -> Result<String> {
    crate::text_file::read(path, crate::text_file::SETTINGS)
}

/// Binds a listener. `what` identifies it in errors, such as "the frontend's public listener".
pub async fn bind(address: &Address, what: &str, config: &ClusterConfig) -> Result<TcpListener> {
    let mut result = TcpListener::bind((address.host(), address.port())).await;
    // '[::]' stands for all addresses of both families, so it must also work with a kernel that has no IPv6.
    let lacks_family = result.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT));
    if lacks_family && address.ip().is_some_and(|ip| ip.is_unspecified()) {
        result = TcpListener::bind(("0.0.0.0", address.port())).await;
    }
    match result {
        Ok(listener) => {
            let bound = listener.local_addr().with_context(|| format!("cannot get the address of {what}"))?;
            args::check_exposure(bound, what, config)?;
            warn_if_loopback(address, bound.ip(), what);
            Ok(listener)
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            bail!(
                "{what} cannot listen on {address}: port {} is in use by {}; stop that, or choose another address",
                address.port(),
                super::occupant::name(super::occupant::of_address(address))
            )
        }
        Err(error) => Err(error).with_context(|| format!("{what} cannot listen on {address}")),
    }
}

/// Warns if a listener's host name resolves to loopback. Debian maps a machine's own name to 127.0.1.1, so the process
/// looks healthy there, while all other machines get "connection refused".
pub(super) fn warn_if_loopback(address: &Address, resolved: IpAddr, what: &str) {
    let host = address.host();
    // An IP address, or a name with `localhost` in it, shows that the operator chose loopback deliberately.
    let is_meant = address.ip().is_some() || host.split('.').any(|label| label.eq_ignore_ascii_case("localhost"));
    if resolved.is_loopback() && !is_meant {
        tracing::warn!(
            "other machines cannot reach {what}, because {host} resolves to the loopback address {resolved} here; \
             correct /etc/hosts, or set the listen address to 0.0.0.0:{} (see --help)",
            address.port()
        );
    }
}

/// Runs a server from start to exit: sets up logs, traces and a runtime with `threads` threads (ADR 0009), and calls
/// `run`. SIGTERM and SIGINT cancel the token that `run` receives.
///
/// If `run` fails, its error is printed on one line and the exit code is 1. On [`Replaced`], the process restarts
/// instead.
pub fn main_with<F, Fut>(common: &CommonArgs, threads: NonZeroUsize, run: F) -> !
where
    F: FnOnce(CancellationToken) -> Fut,
    Fut: Future<Output = Result<()>>,
{
    // A process cannot safely change its own environment, but a restart leaves these variables out.
    if !traces::empty_variables().is_empty() {
        exit_now(&anyhow!("cannot restart without the empty OTEL_ variables: {}", restart_now("")), 1);
    }
    let _flush_at_end = FlushAtEnd;
    let mut builder = if threads.get() == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(threads.get()).enable_all().build().context("cannot start the runtime");
    let result = runtime.and_then(|runtime| {
        let traces = common.start_telemetry()?;
        open_files::raise_limit(CONNECTIONS_MIN)?;
        common.provide_config()?;
        let result = runtime.block_on(async {
            let shutdown = CancellationToken::new();
            cancel_on_signal(shutdown.clone())?;
            // The first blocking thread must exist before the process starts serving. `upkeep_metrics` keeps it alive.
            tokio::task::spawn_blocking(|| ()).await?;
            tokio::spawn(upkeep_metrics());
            set_slow_ms(common.slow_request_ms);
            let result = match run(shutdown.clone()).await {
                // The process was asked to stop anyway, so it exits normally instead of restarting.
                Err(error) if error.is::<Replaced>() && shutdown.is_cancelled() => Ok(()),
                result => result,
            };
            if let Some(traces) = traces {
                traces.stop().await;
            }
            result
        });
        runtime.shutdown_timeout(BLOCKED_MAX);
        result
    });
    if let Err(error) = &result
        && error.is::<Replaced>()
    {
        tracing::warn!("{error}; restarting");
        let failure = restart_now("");
        tracing::error!(%failure, "cannot restart");
    }
    end_process(if exit_code(result) == ExitCode::SUCCESS { 0 } else { 1 })
}

/// Converts the result of a process to its exit code, and prints the error if there is one.
pub fn exit_code(result: Result<()>) -> ExitCode {
    output::finish(match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    })
}

/// Prints the error and exits immediately, from any thread.
pub fn exit_now(error: &anyhow::Error, code: i32) -> ! {
    print_error(error);
    end_process(code)
}

/// Terminates a server with `_exit`. A normal exit destroys RocksDB's static objects, and a thread that still uses them
/// would crash the process. Such threads remain after [`exit_now`], and after blocking work outlasts [`BLOCKED_MAX`].
fn end_process(code: i32) -> ! {
    LOGS.flush();
    // A binary that is instrumented for profile-guided optimization, or for coverage, saves its counts in a normal
    // exit.
    if std::env::var_os("LLVM_PROFILE_FILE").is_some() {
        std::process::exit(code)
    }
    signal_hook::low_level::exit(code)
}

/// Re-executes the binary with the same arguments and process id, from any thread. Returns only if that fails.
///
/// The new run finds `note` in [`restart_note`]. Unlike a file, a note needs no disk, and no later start sees it.
pub fn restart_now(note: &str) -> std::io::Error {
    LOGS.flush();
    let mut arguments = std::env::args_os();
    // Run the binary under the name with which it was started. `current_exe` would point to a deleted file after an
    // upgrade.
    let name = PathBuf::from(arguments.next().unwrap_or_default());
    // A name without a directory is looked up in `PATH`.
    let program = if name.components().count() > 1 { anchor::from_start(name) } else { name };
    let mut command = Command::new(program);
    for name in traces::empty_variables() {
        command.env_remove(name);
    }
    command.args(arguments).env(RESTART_NOTE, note).envs(anchor::restart_variable()).exec()
}

/// What this process passed to [`restart_now`] before its restart, unless that was empty.
pub fn restart_note() -> Option<String> {
    std::env::var(RESTART_NOTE).ok().filter(|note| !note.is_empty())
}

/// Aggregates histogram samples, which would otherwise accumulate in memory until the next `GET /metrics`.
///
/// This also keeps one blocking thread alive. If the system cannot create a thread and tokio has no such thread at all,
/// tokio panics. If it has one, the work just waits for that thread.
async fn upkeep_metrics() {
    let mut ticks = super::clock::ticks(METRICS_UPKEEP_EVERY);
    loop {
        ticks.tick().await;
        // This fails only if the upkeep panics. We ignore that, because the next upkeep may succeed.
        let _ = tokio::task::spawn_blocking(|| metrics_handle().run_upkeep()).await;
    }
}

/// Installs SIGTERM and SIGINT handlers that cancel `shutdown`.
fn cancel_on_signal(shutdown: CancellationToken) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot install the SIGTERM handler")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot install the SIGINT handler")?;
    // SIGHUP ends a server like any other program, unless `nohup` has disabled it. But the servers of a local cluster
    // must outlive their terminal. A handler stays installed even if nobody listens to it.
    if std::env::var_os(LABEL_VARIABLE).is_some() {
        drop(signal(SignalKind::hangup()).context("cannot install the SIGHUP handler")?);
    }
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("stopping");
        shutdown.cancel();
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_filter_has_the_usual_syntax_and_never_silences_the_log_by_mistake() {
        use tracing::level_filters::LevelFilter as L;
        for (text, expected) in [
            ("", [L::INFO, L::INFO, L::ERROR]),
            ("debug", [L::DEBUG, L::DEBUG, L::ERROR]),
            ("off", [L::OFF, L::OFF, L::OFF]),
            ("warn, openraft=off,", [L::WARN, L::WARN, L::OFF]),
            ("bazaar_frontend::gateway=debug", [L::DEBUG, L::INFO, L::ERROR]),
            ("bazaar_frontend,openraft=info", [L::TRACE, L::INFO, L::INFO]),
            ("degub", [L::INFO, L::INFO, L::ERROR]),
        ] {
            let filter = parse_log_filter(text).unwrap();
            let most = |module| {
                let levels = [L::TRACE, L::DEBUG, L::INFO, L::WARN, L::ERROR].into_iter();
                levels.filter(|it| filter.would_enable(module, &it.into_level().unwrap())).max().unwrap_or(L::OFF)
            };
            assert_eq!(
                ["bazaar_frontend::gateway::task", "bazaar_catalog", "openraft::core"].map(most),
                expected,
                "{text}"
            );
        }
        for invalid in ["info,openraft=bogus", "=", "=debug", "[request]=debug", "warn debug", "info/text"] {
            let error = parse_log_filter(invalid).unwrap_err().to_string();
            assert!(error.contains(&format!("filter '{invalid}'")) && error.contains("the levels are"), "{error}");
        }
    }

    #[test]
    fn a_name_that_resolves_to_loopback_is_a_warning_unless_it_says_so() {
        crate::testing::alone(async || {
            for (host, resolved, warns) in [
                ("order-1", "127.0.1.1", true),
                ("notlocalhost.example", "::1", true),
                ("order-1", "192.0.2.1", false),
                ("127.0.0.1", "127.0.0.1", false),
                ("shop.LocalHost", "127.0.0.1", false),
            ] {
                warn_if_loopback(&Address::new(host, 80), resolved.parse().unwrap(), "it");
                let warning = format!("WARN other machines cannot reach it, because {host} resolves to the loopback");
                assert_eq!(crate::testing::logged().concat().starts_with(&warning), warns, "{host} {resolved}");
            }
        });
    }
}
