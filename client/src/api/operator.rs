//! `operator.toml`: the part of the operator's bundle that no server may have or needs.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use bazaar_protocol::config::parse_toml;
use bazaar_server::process::start::read_config_file;
use serde::Deserialize;

/// The name of the file, in the folder of `cluster.toml`.
pub const OPERATOR_FILE: &str = "operator.toml";

/// Written by `bazaar setup`. In such a cluster, the host of every replica also runs a frontend.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperatorConfig {
    /// Used without `--token`.
    pub token: Option<String>,
    /// Addresses and networks that reach the internal ports, besides the hosts. Without any, there is no firewall.
    #[serde(default)]
    pub allow: Vec<String>,
    /// For hosts in `cluster.toml`, the name or address under which clients and operators reach them.
    #[serde(default)]
    pub public: BTreeMap<String, String>,
}

impl OperatorConfig {
    /// Reads the file beside a `cluster.toml`. Returns `None` if it does not exist, and fails if it is invalid.
    pub fn beside(config: &Path) -> Result<Option<Self>> {
        let path = config.with_file_name(OPERATOR_FILE);
        if !path.exists() {
            return Ok(None);
        }
        parse_toml(&read_config_file(&path)?).map(Some).with_context(|| path.display().to_string())
    }
}
