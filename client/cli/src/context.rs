//! The global flags, and the [`Context`] that every command gets from them.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};
use bazaar_protocol::{
    Address,
    config::{ClusterConfig, FrontendConfig},
};
use bazaar_runtime::process::{
    defaults,
    location::{implied_config, is_installed, nearest_config, resolved},
    start::read_cluster_config,
};
use clap::Args;
use futures::future::join_all;

use crate::{
    api::{
        access::{Access, AccessArgs},
        admin::Replica,
        frontend::Frontend,
        operator::{OPERATOR_FILE, OperatorConfig},
    },
    output::{
        Printer,
        exit::{CliError, Exit},
        hint,
        terminal::{Colour, Format},
    },
};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Frontend URL [default: with the operator's bundle, any ready frontend; else the public address in the
    /// configuration file, or http://127.0.0.1:8080].
    #[arg(long, global = true)]
    pub url: Option<String>,
    /// Cluster configuration file [default: config/cluster.toml in the checkout, or /etc/bazaar/cluster.toml].
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub access: AccessArgs,
    /// Format of results (stdout) and errors (stderr). Progress and notes go to stderr as text.
    #[arg(long, global = true, default_value = "table")]
    pub output: Format,
    /// When to colour the output.
    #[arg(long, global = true, default_value = "auto", value_name = "WHEN")]
    pub color: Colour,
}

/// What every command needs: a client for the frontend, a printer for its results, and the cluster's configuration.
#[derive(Debug, Clone)]
pub struct Context {
    pub frontend: Frontend,
    pub printer: Printer,
    /// Whether `frontend` has the URLs that the command would also use without `--url`.
    pub is_default_url: bool,
    /// Whether the command connects through the operator's bundle of `bazaar setup`.
    pub has_bundle: bool,
    config: PathBuf,
    args: GlobalArgs,
}

/// What a command uses its [`Context`] for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// It sends requests, so the certificates and the token are loaded.
    Requests,
    /// It works on files, and must work even if the certificates are missing or invalid.
    Files,
}

impl Context {
    /// Builds the context from the global flags. `data` is the value of `--data`, if the command controls a local
    /// cluster.
    ///
    /// Also records the selected cluster so that suggested commands target it.
    pub(crate) fn new(args: GlobalArgs, data: Option<&Path>, purpose: Purpose) -> Result<Self> {
        let has_url = args.url.is_some();
        let config = args.config.clone().unwrap_or_else(|| implied_config(data, has_url));
        // Hints need `--config` unless a command without that flag would find the same file.
        if args.config.is_some() || resolved(&config) != resolved(&nearest_config(has_url)) {
            hint::name_config(&config);
        }
        hint::note_installed(is_installed(&config) || config.with_file_name(OPERATOR_FILE).exists());
        if let Some(data) = data {
            hint::name_data(data);
        }
        if let Some(url) = &args.url {
            hint::name_url(url);
        }
        Self::with_config(args, config, purpose)
    }

    /// Builds the context once the configuration file is known. Without `--url`, the frontend's address comes from that
    /// file. With the operator's bundle, the client gets the frontends on the hosts of all replicas.
    fn with_config(args: GlobalArgs, config: PathBuf, purpose: Purpose) -> Result<Self> {
        let is_explicit = args.config.is_some();
        let GlobalArgs { url, access, output, color, .. } = args.clone();
        let operator = if purpose == Purpose::Requests { OperatorConfig::beside(&config)? } else { None };
        let has_bundle = operator.is_some();
        let (access, public) = if purpose == Purpose::Requests {
            let public = frontend_address(&config, is_explicit)?;
            (access.resolve(&config, operator)?, public)
        } else {
            (Access::default(), FrontendConfig::default().public)
        };
        let addresses = if has_bundle {
            let replicas = read_cluster_config(&config)?.replicas;
            replicas.iter().map(|replica| Address::new(replica.service.host(), public.port())).collect()
        } else {
            vec![public.into()]
        };
        let default_urls: Vec<String> = addresses.iter().map(|address| access.caller().url(address, "")).collect();
        let frontend = match url {
            Some(url) => Frontend::reached_by(access, &url)?,
            None => Frontend::any_of(access, &default_urls)?,
        };
        let is_default_url = frontend.urls() == default_urls;
        Ok(Self { frontend, printer: Printer::new(output, color.wanted()), is_default_url, has_bundle, config, args })
    }

    /// The context of `--config FILE`. Unlike [`Self::new`], it leaves the hints of other tests in this process alone.
    #[cfg(test)]
    pub(crate) fn of_file(config: PathBuf) -> Result<Self> {
        let output = Format::Json;
        let color = Colour::Never;
        let access = AccessArgs::default();
        let args = GlobalArgs { url: None, config: Some(config.clone()), access, output, color };
        Self::with_config(args, config, Purpose::Files)
    }

    /// Returns a copy of this context with its certificates and token loaded, so that it can send requests. They come
    /// from `access`, or from the global flags if that is `None`.
    pub(crate) fn connected(&self, access: Option<AccessArgs>) -> Result<Self> {
        let access = access.unwrap_or_else(|| self.args.access.clone());
        Self::with_config(GlobalArgs { access, ..self.args.clone() }, self.config.clone(), Purpose::Requests)
    }

    /// Fails if `--url` is not set and there is no configuration file. Commands that write call this first, because any
    /// cluster could be listening at the default address.
    pub(crate) fn must_name_cluster(&self) -> Result<()> {
        if self.args.url.is_none() && !self.config.exists() {
            let why = "cannot determine which cluster to use; run this where you started it, or add --config or --url";
            bail!(CliError::new(Exit::Usage, why));
        }
        Ok(())
    }

    /// False if the user named only a URL, so that the configuration may describe another cluster.
    pub(crate) fn is_config_intended(&self) -> bool {
        self.is_default_url || self.args.config.is_some()
    }

    /// Fails if `--url` and the configuration file refer to different clusters. Commands that write to the addresses in
    /// the configuration call this first, so that they do not change the wrong cluster.
    ///
    /// If the cluster ids cannot be compared, this passes only with an explicit `--config`.
    pub(crate) async fn must_match_url(&self) -> Result<()> {
        if self.is_default_url {
            return Ok(());
        }
        let replicas = Replica::all(&self.cluster()?, self.frontend.caller());
        let healths = join_all(replicas.iter().map(Replica::health)).await;
        let configured: Vec<_> = healths.into_iter().flatten().filter_map(|health| health.cluster_id).collect();
        let matches = match self.wait_for(self.frontend.cluster_id()).await {
            Some(id) if !configured.is_empty() => configured.contains(&id),
            _ => self.args.config.is_some(),
        };
        if !matches {
            let why = format!(
                "this would change the cluster of {}, but {} is not known to belong to it; pass the right configuration \
                 with --config",
                self.config.display(),
                self.frontend.url()
            );
            bail!(CliError::new(Exit::Usage, why));
        }
        Ok(())
    }

    /// The path of the cluster's configuration file, which may not exist.
    pub fn config_path(&self) -> PathBuf {
        self.config.clone()
    }

    /// Writes the built-in configuration, if the user has named none and none is found. Returns the new files.
    pub(crate) fn provide_config(&self) -> Result<Vec<PathBuf>> {
        if self.args.config.is_some() { Ok(Vec::new()) } else { defaults::provide(&self.config) }
    }

    /// Returns a copy of this context whose requests go to the process at `url`.
    pub fn at(&self, url: &str) -> Result<Self> {
        let frontend = Frontend::reached_by(self.frontend.access().clone(), url)?;
        Ok(Self { frontend, ..self.clone() })
    }

    /// Awaits a frontend request, printing a note if it is slow.
    pub async fn wait_for<T>(&self, request: impl Future<Output = T>) -> T {
        self.printer.wait_for(&format!("a response from {}", self.frontend.choose().await), request).await
    }

    /// Fails if the configuration is part of an operator's bundle. The processes of such a cluster run on other
    /// machines, where the CLI cannot start or signal them.
    pub(crate) fn must_be_local(&self) -> Result<()> {
        if self.config.with_file_name(OPERATOR_FILE).exists() {
            let shown = self.config.display();
            let message = format!(
                "this command controls processes on this machine, but those of {shown} run on others; use \
                 {}, and systemctl on the hosts",
                hint::quoted("status")
            );
            bail!(CliError::new(Exit::Usage, message));
        }
        Ok(())
    }

    /// Reads the cluster's configuration. Fails if the token would be exposed in transit to one of the addresses in it.
    pub fn cluster(&self) -> Result<ClusterConfig> {
        let config = read_cluster_config(&self.config)?;
        let access = self.frontend.access();
        if access.authorization().is_some() {
            let replicas = config.replicas.iter().flat_map(|replica| [&replica.service, &replica.admin]);
            for address in replicas.chain([&config.catalog.service]) {
                access.must_protect_token(&access.caller().url(address, ""))?;
            }
        }
        Ok(config)
    }
}

/// Finds the address of the frontend's public listener. Without a configuration file, that is the default address.
///
/// `is_explicit` means that the user passed `--config`. The file must then be readable, because the default address
/// could belong to another cluster.
fn frontend_address(config: &Path, is_explicit: bool) -> Result<SocketAddr> {
    let in_file = if !is_explicit && !config.exists() {
        FrontendConfig::default().public
    } else {
        read_cluster_config(config)?.frontend.public
    };
    // This variable overrides the frontend's address. Ignore an invalid value here, because the frontend reports it.
    let variable = std::env::var("BAZAAR_FRONTEND_PUBLIC").ok().and_then(|address| address.parse().ok());
    Ok(reachable(variable.unwrap_or(in_file)))
}

/// Converts a listen address into one that this machine can connect to. A wildcard such as `0.0.0.0` becomes the
/// loopback address, which is also the address in the process's certificate.
pub(crate) fn reachable(mut listener: SocketAddr) -> SocketAddr {
    match listener.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => listener.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => listener.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    listener
}

#[cfg(test)]
mod tests {
    use super::reachable;

    #[test]
    fn a_listener_on_all_addresses_is_reached_through_loopback() {
        let address = |listener: &str| reachable(listener.parse().unwrap()).to_string();
        assert_eq!(address("0.0.0.0:8080"), "127.0.0.1:8080");
        assert_eq!(address("[::]:8080"), "[::1]:8080");
        assert_eq!(address("10.0.0.1:8080"), "10.0.0.1:8080");
        assert_eq!(address("[fd00::1]:8080"), "[fd00::1]:8080");
    }
}
