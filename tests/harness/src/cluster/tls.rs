//! Clusters with TLS on all listeners.

use std::{fmt::Write as _, fs, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_runtime::security::{auth::tokens::hash, tls::Connector};
use reqwest::header::{AUTHORIZATION, HeaderMap};

use super::{Cluster, Name, REPLICAS, REQUEST_TIMEOUT};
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
        let [ca, certificate, key] = ["ca.pem", "{process}.pem", "{process}.key"].map(|file| format!("certs/{file}"));
        write!(self.extra_config, "\n[tls]\nca = \"{ca}\"\ncertificate = \"{certificate}\"\nkey = \"{key}\"")?;
        self.write_config(&REPLICAS)?;
        self.uses_tls = true;
        self.send_token(None)
    }

    /// Sets the token for all later requests and commands of the test. The cluster must have TLS.
    pub(crate) fn send_token(&mut self, token: Option<&'static str>) -> Result<()> {
        self.token = token;
        let operator = (self.certificate("operator.pem"), self.certificate("operator.key"));
        let connector = Connector::load(self.certificate("ca.pem"), Some(operator))?;
        let mut headers = HeaderMap::new();
        if let Some(token) = token {
            headers.insert(AUTHORIZATION, format!("Bearer {token}").parse()?);
        }
        self.client = connector.client_builder().default_headers(headers).timeout(REQUEST_TIMEOUT).build()?;
        Ok(())
    }

    /// Like [`Self::enable_tls`], and requires tokens. The test uses one that may trade and administer.
    pub fn enable_tls_and_tokens(&mut self) -> Result<()> {
        let hash = hash("test");
        let entry =
            format!("[[token]]\nname = \"test\"\nhash = \"{hash}\"\nscopes = [\"trade\", \"manage\", \"admin\"]\n");
        fs::write(self.directory().join("tokens.toml"), entry)?;
        self.extra_config.push_str("\n[auth]\ntokens = \"tokens.toml\"");
        self.enable_tls()?;
        self.send_token(Some("test"))
    }

    /// Path of a file in the directory `certs`.
    pub fn certificate(&self, file: &str) -> String {
        self.directory().join("certs").join(file).to_string_lossy().into_owned()
    }

    /// Runs `bazaar certs init` or `renew`.
    pub fn make_certificates(&self, action: &str) -> Result<()> {
        let config = self.config();
        let dir = self.directory().join("certs");
        // The configuration names only the first frontend.
        let hosts = self.network.iter().flat_map(|network| {
            (2..=self.frontends).map(|number| format!("--host={}", network.address(Self::host(Name::Frontend(number)))))
        });
        let command = Command::new(binary(&self.program("bazaar")))
            .args(["certs", action, "--config"])
            .arg(config)
            .arg("--dir")
            .arg(dir)
            .args(hosts)
            .output();
        let output = command.context("cannot start bazaar")?;
        ensure!(output.status.success(), "bazaar certs {action} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
