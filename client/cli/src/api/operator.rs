//! Reads `operator.toml`, the settings that only the operator has.
//!
//! `bazaar setup` writes a directory of files, called a bundle, for each host and one for the operator. Only the
//! operator's bundle has this file, because it contains a secret token.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use bazaar_protocol::config::parse_toml;
use bazaar_runtime::process::start::read_config_file;
use serde::Deserialize;

/// The name of the file, in the directory of `cluster.toml`.
pub const OPERATOR_FILE: &str = "operator.toml";

/// The content of `operator.toml`. If that file exists, `bazaar setup` has made the cluster, and so commands can assume
/// that the host of every replica also runs a frontend.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperatorConfig {
    /// The token that commands use if the user gives no `--token`.
    pub token: Option<String>,
    /// The addresses and networks, besides the cluster's own hosts, that the firewall lets through to the internal
    /// ports. If the list is empty, no firewall is installed.
    #[serde(default)]
    pub allow: Vec<String>,
    /// Maps a host as `cluster.toml` names it to the name or address under which clients and operators reach that host.
    #[serde(default)]
    pub public: BTreeMap<String, String>,
}

impl OperatorConfig {
    /// Reads the `operator.toml` that is in the same directory as `config`. Returns `None` if there is none, and fails if
    /// it is invalid.
    pub fn beside(config: &Path) -> Result<Option<Self>> {
        let path = config.with_file_name(OPERATOR_FILE);
        if !path.exists() {
            return Ok(None);
        }
        parse_toml(&read_config_file(&path)?).map(Some).with_context(|| path.display().to_string())
    }
}
