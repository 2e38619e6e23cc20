//! Clusters with TLS on all listeners.

use std::{fmt::Write as _, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_service::security::tls::Connector;

use super::{Cluster, REPLICAS, REQUEST_TIMEOUT};
use crate::process::binary;

impl Cluster {
    /// Starts a cluster with certificates from `bazaar certs init`.
    pub async fn start_with_tls(frontends: u16, extra_config: &str) -> Result<Self> {
        let mut cluster = Self { frontends, ..Self::prepare(extra_config)? };
        cluster.enable_tls()?;
        cluster.launch_all().await?;
        Ok(cluster)
    }

    /// Creates certificates for the processes in the configuration. Call it before any process starts.
    pub fn enable_tls(&mut self) -> Result<()> {
        self.make_certificates("init")?;
        let [authority, certificate, key] =
            ["authority.pem", "{process}.pem", "{process}.key"].map(|file| format!("certs/{file}"));
        write!(
            self.extra_config,
            "\n[tls]\nauthority = \"{authority}\"\ncertificate = \"{certificate}\"\nkey = \"{key}\""
        )?;
        self.write_config(&REPLICAS)?;
        self.uses_tls = true;
        let operator = (self.certificate("operator.pem"), self.certificate("operator.key"));
        let connector = Connector::load(self.certificate("authority.pem"), Some(operator))?;
        self.client = connector.client_builder().timeout(REQUEST_TIMEOUT).build()?;
        Ok(())
    }

    /// Path of a file in the folder `certs`.
    pub fn certificate(&self, file: &str) -> String {
        self.folder().join("certs").join(file).to_string_lossy().into_owned()
    }

    /// Runs `bazaar certs init` or `renew`.
    pub fn make_certificates(&self, action: &str) -> Result<()> {
        let (config, dir) = (self.config(), self.folder().join("certs"));
        let command = Command::new(binary("bazaar"))
            .args(["certs", action, "--config"])
            .arg(config)
            .arg("--dir")
            .arg(dir)
            .output();
        let output = command.context("cannot start bazaar")?;
        ensure!(output.status.success(), "bazaar certs {action} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
