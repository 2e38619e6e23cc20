//! The certificates and the token that `bazaar cluster start --secure` keeps in the data directory.

use std::{ffi::OsString, fs, path::PathBuf};

use anyhow::{Context as _, Result};

use super::ClusterDirectory;
use crate::{api::access::AccessArgs, output::hint::path_word};

/// The file containing the plaintext token.
pub(crate) const TOKEN_FILE: &str = "client.token";
/// The file containing the token hash, which the servers read.
pub(crate) const TOKENS_FILE: &str = "tokens.toml";
/// The shell script that exports these credentials for `bazaar`.
pub(crate) const VARIABLES_FILE: &str = "env";

/// The directory with the certificates and the token of a secure local cluster.
#[derive(Debug)]
pub(crate) struct Credentials(PathBuf);

impl Credentials {
    /// Finds the credentials in a cluster's data directory. Returns `None` if the cluster was never started with
    /// `--secure`.
    pub(crate) fn of(directory: &ClusterDirectory) -> Option<Self> {
        let path = directory.credentials();
        if path.exists() { Some(Self(path)) } else { None }
    }

    /// The shell command that loads these credentials into the environment, where `bazaar` finds them.
    pub(crate) fn load_command(&self) -> String {
        format!(". {}", path_word(&self.0.join(VARIABLES_FILE)))
    }

    /// The path of `name` in the credentials directory, as a command-line string.
    fn file(&self, name: &str) -> String {
        self.0.join(name).to_string_lossy().into_owned()
    }

    /// The flags that make a server use these credentials. They are the same for all servers, because each replaces
    /// `{process}` with its own name.
    pub(super) fn server_arguments(&self) -> impl Iterator<Item = OsString> {
        let files = [
            ("--tls-ca", "ca.pem"),
            ("--tls-certificate", "{process}.pem"),
            ("--tls-key", "{process}.key"),
            ("--tokens", TOKENS_FILE),
        ];
        files.into_iter().flat_map(|(flag, file)| [flag.into(), self.file(file).into()])
    }

    /// The operator's certificate and the token, as if passed as flags.
    pub(crate) fn access(&self) -> Result<AccessArgs> {
        let file = self.file(TOKEN_FILE);
        let token = fs::read_to_string(&file).with_context(|| format!("cannot read the token in {file}"))?;
        Ok(AccessArgs {
            ca: Some(self.file("ca.pem")),
            certificate: Some(self.file("operator.pem")),
            certificate_key: Some(self.file("operator.key")),
            token: Some(token.trim().to_owned()),
            token_over_http: false,
        })
    }
}
