//! Reads `operator.toml`, the settings that only the operator has.
//!
//! `bazaar setup` writes a directory of files, called a bundle, for each host and one for the operator. Only the
//! operator's bundle has this file, because it contains a secret token.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use bazaar_protocol::config::parse_toml;
use bazaar_runtime::process::start::read_config_file;
use serde::Deserialize;

/// The file name. The file is stored next to `cluster.toml`.
pub const OPERATOR_FILE: &str = "operator.toml";

/// The contents of `operator.toml`. If the file exists, `bazaar setup` created the cluster, so commands can assume that
/// every replica host also runs a frontend.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperatorConfig {
    /// The token to use if `--token` is not set.
    pub token: Option<String>,
    /// The addresses and networks, besides the cluster's own hosts, that the firewall lets through to the internal
    /// ports. If the list is empty, no firewall is installed.
    #[serde(default)]
    pub allow: Vec<String>,
    /// Maps each host in `cluster.toml` to the name or address at which clients and operators reach it.
    #[serde(default)]
    pub public: BTreeMap<String, String>,
}

impl OperatorConfig {
    /// Reads the `operator.toml` next to `config`. Returns `None` if there is none, and fails if it is invalid.
    pub fn beside(config: &Path) -> Result<Option<Self>> {
        let path = config.with_file_name(OPERATOR_FILE);
        if !path.exists() {
            return Ok(None);
        }
        parse_toml(&read_config_file(&path)?).map(Some).with_context(|| path.display().to_string())
    }
}
