//! `bazaar cluster start --secure`: creates certificates and a token, and says how to use them.

use std::{fs, path::Path};

use anyhow::{Context as _, Result};
use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::security::auth::tokens::Permission;
use bazaar_shop::KeyScope;

use crate::{
    commands::operations::{
        certs::{
            self,
            files::{self, NewFile},
        },
        tokens,
    },
    local_cluster::{
        LocalCluster,
        credentials::{TOKEN_FILE, TOKENS_FILE, VARIABLES_FILE},
    },
    output::hint::{self, path_word},
};

/// The shell command that removes the environment variables which the script [`VARIABLES_FILE`] sets.
pub(super) const UNSET: &str = "unset BAZAAR_CA BAZAAR_CERTIFICATE BAZAAR_CERTIFICATE_KEY BAZAAR_TOKEN";

/// Ensures that `directory` has the credentials of a secure local cluster. The CA and the token are
/// created only once. The certificates are reissued on every call, because the configuration may have gained a
/// replica or a host.
pub(super) fn prepare(directory: &Path, config: &ClusterConfig) -> Result<()> {
    if !directory.exists() {
        // Fill a temporary directory and then rename it, so that an interrupted start leaves no incomplete credentials
        // and can be rerun.
        let draft = directory.with_extension("new");
        let _ = fs::remove_dir_all(&draft);
        files::create_private_dir(&draft)?;
        certs::provide(config, &draft)?;
        let scopes = vec![Permission::Trade, Permission::Manage, Permission::Admin];
        let made = tokens::made(&tokens::NewArgs { name: KeyScope::new("local")?, scopes, account: None, days: None });
        files::create(
            &draft,
            &[
                NewFile::secret(draft.join(TOKEN_FILE), made.token),
                NewFile::secret(draft.join(TOKENS_FILE), made.entry),
            ],
        )?;
        fs::rename(&draft, directory).with_context(|| format!("cannot create {}", directory.display()))?;
    } else {
        certs::provide(config, directory)?;
    }
    let path = path_word(directory);
    let variables = format!(
        "export BAZAAR_CA={path}/ca.pem\n\
         export BAZAAR_CERTIFICATE={path}/operator.pem\n\
         export BAZAAR_CERTIFICATE_KEY={path}/operator.key\n\
         export BAZAAR_TOKEN=\"$(cat {path}/{TOKEN_FILE})\"\n"
    );
    files::replace(&[NewFile::secret(directory.join(VARIABLES_FILE), variables)])
}

/// Reissues the certificates of a secure cluster if its configuration has gained a replica or a host. Call this before
/// starting a single process. Those that are running load their new files by themselves.
pub(super) async fn follow_configuration(cluster: &LocalCluster) -> Result<()> {
    let directory = cluster.directory.credentials();
    if directory.exists() {
        let config = cluster.context.cluster()?;
        let _lock = cluster.directory.lock().await?;
        if !certs::is_provided(&config, &directory) {
            certs::provide(&config, &directory)?;
        }
    }
    Ok(())
}

/// Tells the user how to load the credentials, with some commands to try. The text does not contain the token, because
/// this output often ends up in logs.
pub(super) fn instructions(directory: &Path, frontend: &str, raft_state: &str) -> String {
    let path = path_word(directory);
    let stocks = hint::command("stocks");
    format!(
        r#"the cluster needs TLS and a token; load them into each shell with the first line, then try the others:
  . {path}/{VARIABLES_FILE}
  {stocks}
  curl --cacert "$BAZAAR_CA" -H "Authorization: Bearer $BAZAAR_TOKEN" {frontend}/stocks
  curl --cacert "$BAZAAR_CA" --cert "$BAZAAR_CERTIFICATE" --key "$BAZAAR_CERTIFICATE_KEY" {raft_state}
the dashboard asks for the token in {path}/{TOKEN_FILE}"#
    )
}
