//! Finds the certificates and the token that a command uses to connect to a cluster.
//!
//! Flags take precedence over the configuration. Without flags, the certificates come from `[tls]` in `cluster.toml`,
//! and the token comes from the operator's bundle, the directory that `bazaar setup` writes for the operator.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, bail};
use bazaar_protocol::{
    config::{ClusterConfig, TlsConfig},
    connection::is_exposed,
};
use bazaar_runtime::{
    Caller, SecurityArgs,
    client::UserToken,
    security::tls::{Connector, Identity},
    text_file,
};
use clap::Args;
use reqwest::header::HeaderValue;

use crate::{
    api::operator::{OPERATOR_FILE, OperatorConfig},
    output::exit::{CliError, Exit},
};

#[derive(Debug, Clone, Default, Args)]
pub struct AccessArgs {
    /// CA certificate to trust, in PEM format [default: the one in [tls] of the configuration].
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<String>,
    /// Client certificate for internal listeners [default: the operator's certificate].
    #[arg(long, global = true, value_name = "FILE")]
    pub certificate: Option<String>,
    /// Private key of the client certificate.
    #[arg(long, global = true, value_name = "FILE")]
    pub certificate_key: Option<String>,
    /// Access token, created with 'bazaar tokens new'. Prefer the variable: other users can see the command line
    /// [default: the one in the operator's bundle].
    #[arg(long, global = true, value_name = "TOKEN")]
    pub token: Option<String>,
    /// Send the token to other machines even without TLS, where anybody on the network can read it.
    #[arg(long, global = true)]
    pub token_over_http: bool,
}

/// A command's credentials: its TLS settings and token. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Access {
    connector: Connector,
    caller: Caller,
    authorization: Option<String>,
    has_bundle_token: bool,
    token_over_http: bool,
    /// The access flags the user passed, as environment variables.
    variables: Vec<(&'static str, String)>,
}

impl AccessArgs {
    /// Loads the certificates and chooses the token. Where a flag is missing, the value comes from the configuration
    /// file `config`, or from `operator`, the settings in the operator's bundle.
    pub fn resolve(mut self, config: &Path, operator: Option<OperatorConfig>) -> Result<Access> {
        // `$(cat FILE)` keeps the carriage return and the byte order mark of a file that was saved on Windows.
        self.token = self.token.map(|token| token.trim_start_matches('\u{feff}').trim().to_owned());
        let connector = self.connector(tls_of(config, &Identity::Operator.to_string()))?;
        let variables = self.variables();
        let token_over_http = self.token_over_http;
        let (bundle_token, public_hosts) = operator.map(|it| (it.token, it.public)).unwrap_or_default();
        let has_bundle_token = self.token.is_none() && bundle_token.is_some();
        let authorization = self.token.or(bundle_token).map(|token| format!("Bearer {token}"));
        let mut token = None;
        if let Some(text) = &authorization {
            if let Some(stray) = text.chars().find(|character| !matches!(character, ' '..='~')) {
                let source = if has_bundle_token { OPERATOR_FILE } else { "--token or BAZAAR_TOKEN" };
                let message = format!("the token in {source} has the invalid character {stray:?}; pass only the token");
                bail!(CliError::new(Exit::Usage, message));
            }
            let mut value = HeaderValue::from_str(text).expect("printable ASCII is valid in a header");
            value.set_sensitive(true);
            token = Some(UserToken { authorization: value, over_http: token_over_http });
        }
        let caller =
            connector.caller_for_user(token, stock_bazaar::proxy_from_environment()).with_public_hosts(public_hosts);
        Ok(Access { caller, connector, authorization, has_bundle_token, token_over_http, variables })
    }

    /// Returns the flags the user passed, as environment variables.
    fn variables(&self) -> Vec<(&'static str, String)> {
        let given = [
            ("BAZAAR_CA", &self.ca),
            ("BAZAAR_CERTIFICATE", &self.certificate),
            ("BAZAAR_CERTIFICATE_KEY", &self.certificate_key),
            ("BAZAAR_TOKEN", &self.token),
            ("BAZAAR_TOKEN_OVER_HTTP", &self.token_over_http.then(|| "true".to_owned())),
        ];
        given.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect()
    }

    /// Loads the TLS files. Flags take precedence over `in_config`. TLS is off if neither specifies a CA.
    fn connector(&self, in_config: Option<TlsConfig>) -> Result<Connector> {
        let certified_key = match (&self.certificate, &self.certificate_key) {
            (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
            (None, None) => in_config.as_ref().and_then(operator_key),
            _ => bail!(CliError::new(Exit::Usage, "--certificate and --certificate-key must be given together")),
        };
        match self.ca.clone().or(in_config.map(|tls| tls.ca)) {
            Some(ca) => load_despite_renewal(|| Connector::load(ca.clone(), certified_key.clone())),
            None if certified_key.is_some() => {
                bail!(CliError::new(Exit::Usage, "--certificate also needs --ca, the CA to trust"))
            }
            None => Ok(Connector::default()),
        }
    }
}

/// Calls `load` again for up to two seconds while the key does not match the certificate. A renewal replaces the two
/// files one after the other, and a command that starts in between must not fail.
fn load_despite_renewal(load: impl Fn() -> Result<Connector>) -> Result<Connector> {
    for _ in 0..40 {
        match load() {
            Err(error) if matches!(error.downcast_ref(), Some(rustls::Error::InconsistentKeys(_))) => {
                sleep(Duration::from_millis(50));
            }
            loaded => return loaded,
        }
    }
    load()
}

/// Reads the configuration as a server would, which means that environment variables can override its security
/// settings. Returns `None` if the file cannot be read or is invalid.
pub(crate) fn config_of_servers(path: &Path) -> Option<ClusterConfig> {
    let text = text_file::read(path, text_file::SETTINGS).ok()?;
    let mut config = ClusterConfig::parse(&text).ok()?;
    let directory = path.parent().unwrap_or(Path::new("."));
    SecurityArgs::from_environment().ok()?.apply(&mut config, |file| directory.join(file)).ok()?;
    Some(config)
}

/// Returns the `[tls]` section of the configuration at `path`, with `{process}` in its file names replaced by
/// `process`. Returns `None` if TLS is off or the configuration cannot be read.
pub(crate) fn tls_of(path: &Path, process: &str) -> Option<TlsConfig> {
    let mut tls = config_of_servers(path)?.tls?;
    for file in tls.files_mut() {
        *file = file.replace("{process}", process);
    }
    Some(tls)
}

/// Returns the paths of the operator's certificate and key, or `None` if this user may not read the key. That is not an
/// error, because trading needs no client certificate.
fn operator_key(tls: &TlsConfig) -> Option<(String, String)> {
    std::fs::File::open(&tls.key).ok().map(|_| (tls.certificate.clone(), tls.key.clone()))
}

impl Access {
    /// The HTTP client that sends requests with these credentials.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// The TLS settings for new connections.
    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    /// The `Authorization` header value, if there is a token.
    pub fn authorization(&self) -> Option<&str> {
        self.authorization.as_deref()
    }

    /// Fails if sending the token to `url` would expose it, unless `--token-over-http` is set.
    ///
    /// A user-supplied token may be sent to this machine without TLS. The token from the operator's bundle always
    /// requires TLS.
    pub(crate) fn must_protect_token(&self, url: &str) -> Result<()> {
        // The user may not know that the bundle's token is sent, so that token needs TLS even within this machine.
        let is_unsafe = if self.has_bundle_token { !url.starts_with("https:") } else { is_exposed(url) };
        if is_unsafe && !self.token_over_http {
            let next = "use https, or allow it with --token-over-http";
            bail!(CliError::new(Exit::Usage, format!("refusing to send the token unencrypted to {url}; {next}")));
        }
        Ok(())
    }

    /// Whether the token came from the operator's bundle because `--token` was not set.
    pub fn has_bundle_token(&self) -> bool {
        self.has_bundle_token
    }

    /// Returns the access flags as environment variables for a child process. Passing them as arguments would expose
    /// the token to other users.
    pub fn variables(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.variables.iter().map(|(name, value)| (*name, value.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(args: AccessArgs) -> Access {
        let bundle = OperatorConfig { token: Some("bundled".into()), allow: Vec::new(), public: Default::default() };
        args.resolve(Path::new("no/such/file"), Some(bundle)).unwrap()
    }

    #[test]
    fn a_child_process_gets_only_the_flags_that_the_user_has_passed() {
        assert_eq!(access(AccessArgs::default()).variables().count(), 0);
        let own =
            access(AccessArgs { token: Some("\u{feff}own\r".into()), token_over_http: true, ..Default::default() });
        let request = own.caller().get("http://127.0.0.1:1").build().unwrap();
        assert!(
            request.headers()["authorization"] == "Bearer own" && request.headers()["authorization"].is_sensitive()
        );
        assert_eq!(Vec::from_iter(own.variables()), [("BAZAAR_TOKEN", "own"), ("BAZAAR_TOKEN_OVER_HTTP", "true")]);
    }

    #[test]
    fn only_the_users_own_token_may_go_to_this_machine_without_tls() {
        for (token, expected) in [(None, [true, false, false]), (Some("own".into()), [true, true, false])] {
            let access = access(AccessArgs { token, ..Default::default() });
            let urls = ["https://10.0.0.1:1", "http://127.0.0.1:1", "http://10.0.0.1:1"];
            assert_eq!(urls.map(|url| access.must_protect_token(url).is_ok()), expected);
        }
    }
}
