//! The global flags, and what every command gets from them.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};
use bazaar_domain::{
    Address,
    config::{ClusterConfig, FrontendConfig},
};
use bazaar_service::process::start::read_cluster_config;
use clap::Args;

use crate::{
    api::{
        access::{Access, AccessArgs},
        frontend::Frontend,
        operator::{OPERATOR_FILE, OperatorConfig},
    },
    output::{
        Printer,
        exit::{CliError, Exit},
        terminal::{Colour, Format},
    },
};

/// The configuration in a checkout.
pub const CONFIG_DEFAULT: &str = "config/cluster.toml";

/// The configuration that the Debian package installs.
const CONFIG_INSTALLED: &str = "/etc/bazaar/cluster.toml";

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// URL of the frontend [default: any that is ready with the operator's bundle, else its public address in the
    /// configuration file, or http://127.0.0.1:8080].
    #[arg(long, global = true)]
    pub url: Option<String>,
    /// Configuration file of the cluster [default: config/cluster.toml, or /etc/bazaar/cluster.toml].
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub access: AccessArgs,
    /// Format of the results on standard output, and of errors on standard error. Progress and notes go to standard error as
    /// text.
    #[arg(long, global = true, default_value = "table")]
    pub output: Format,
    /// When to colour the output.
    #[arg(long, global = true, default_value = "auto", value_name = "WHEN")]
    pub color: Colour,
}

#[derive(Debug, Clone)]
pub struct Context {
    pub frontend: Frontend,
    pub printer: Printer,
    /// Whether commands use this frontend without `--url`.
    pub is_default_url: bool,
    /// Whether the command connects through the operator's bundle of `bazaar setup`.
    pub has_bundle: bool,
    config: PathBuf,
}

impl Context {
    /// The TLS files must exist only if the command connects to a running process.
    pub(crate) fn new(args: GlobalArgs, needs_connection: bool) -> Result<Self> {
        let GlobalArgs { url, config, access, output, color } = args;
        let is_explicit = config.is_some();
        let config = config.unwrap_or_else(default_config);
        let operator = if needs_connection { OperatorConfig::beside(&config)? } else { None };
        let has_bundle = operator.is_some();
        let (access, public) = if needs_connection {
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
        Ok(Self { frontend, printer: Printer::new(output, color.wanted()), is_default_url, has_bundle, config })
    }

    pub fn config_path(&self) -> PathBuf {
        self.config.clone()
    }

    /// The same context with another frontend.
    pub fn at(&self, url: &str) -> Result<Self> {
        let frontend = Frontend::reached_by(self.frontend.access().clone(), url)?;
        Ok(Self { frontend, ..self.clone() })
    }

    /// Waits for the frontend's response to a request.
    pub async fn wait_for<T>(&self, request: impl Future<Output = T>) -> T {
        self.printer.wait_for(&format!("a response from {}", self.frontend.choose().await), request).await
    }

    /// Fails with the operator's bundle, whose processes run on other machines.
    pub(crate) fn must_be_local(&self) -> Result<()> {
        if self.config.with_file_name(OPERATOR_FILE).exists() {
            let shown = self.config.display();
            let message = format!(
                "this command controls processes on this machine, but those of {shown} run on others; use \
                 'bazaar status', and systemctl on the hosts"
            );
            bail!(CliError::new(Exit::Usage, message));
        }
        Ok(())
    }

    /// Reads the cluster's configuration.
    pub fn cluster(&self) -> Result<ClusterConfig> {
        read_cluster_config(&self.config)
    }
}

fn default_config() -> PathBuf {
    let files = [CONFIG_DEFAULT, CONFIG_INSTALLED];
    files.into_iter().find(|file| Path::new(file).exists()).unwrap_or(CONFIG_DEFAULT).into()
}

/// The frontend's public address. Most commands need nothing else from the configuration, so they work without a file.
/// But a file that was given explicitly must be readable: the default address could belong to another cluster.
fn frontend_address(config: &Path, is_explicit: bool) -> Result<SocketAddr> {
    let in_file = if !is_explicit && !config.exists() {
        FrontendConfig::default().public
    } else {
        read_cluster_config(config)?.frontend.public
    };
    // The frontend itself reads this variable, and reports an invalid value.
    let variable = std::env::var("BAZAAR_FRONTEND_PUBLIC").ok().and_then(|address| address.parse().ok());
    Ok(reachable(variable.unwrap_or(in_file)))
}

/// The address under which this machine reaches a listener. One that is bound to all addresses is reached through
/// loopback, which is also the address that its certificate names.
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
    }
}
