//! The arguments for TLS and tokens, and the check for unprotected listeners.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{Result, bail};
use bazaar_protocol::config::{AuthConfig, ClusterConfig, TlsConfig};
use clap::{Args, Command, FromArgMatches};

/// They override the configuration file. Paths are relative to the current directory. `{process}` in the path of a TLS
/// file stands for the name of the process.
#[derive(Debug, Clone, Default, Args)]
pub struct SecurityArgs {
    /// CA certificates that all processes trust. TLS also needs --tls-certificate and --tls-key.
    #[arg(long, env = "BAZAAR_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<String>,
    /// Certificate of this process.
    #[arg(long, env = "BAZAAR_TLS_CERTIFICATE", value_name = "FILE")]
    pub tls_certificate: Option<String>,
    /// Private key of the certificate.
    #[arg(long, env = "BAZAAR_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<String>,
    /// Separate certificate for the public listener.
    #[arg(long, env = "BAZAAR_TLS_PUBLIC_CERTIFICATE", value_name = "FILE", requires = "tls_public_key")]
    pub tls_public_certificate: Option<String>,
    /// Private key of the public listener's certificate.
    #[arg(long, env = "BAZAAR_TLS_PUBLIC_KEY", value_name = "FILE", requires = "tls_public_certificate")]
    pub tls_public_key: Option<String>,
    /// Client tokens file. Enables token authentication. Requires TLS.
    #[arg(long, env = "BAZAAR_TOKENS", value_name = "FILE")]
    pub tokens: Option<String>,
    /// Allow unencrypted connections from other machines.
    #[arg(long, env = "BAZAAR_INSECURE", value_parser = clap::builder::FalseyValueParser::new())]
    pub insecure: bool,
}

impl SecurityArgs {
    /// Reads these settings from the environment variables alone, for callers that do not offer the flags.
    pub fn from_environment() -> Result<Self> {
        let command = Self::augment_args(Command::new("environment"));
        Ok(Self::from_arg_matches(&command.try_get_matches_from(["environment"])?)?)
    }

    /// Overrides the settings in `config` with these arguments. Before that, resolves the paths of the TLS and token
    /// files in `config` with `beside_config`.
    pub fn apply(&self, config: &mut ClusterConfig, beside_config: impl Fn(&str) -> PathBuf) -> Result<()> {
        let resolve = |file: &mut String| *file = beside_config(file).to_string_lossy().into_owned();
        config.tls.iter_mut().flat_map(TlsConfig::files_mut).for_each(resolve);
        config.auth.iter_mut().map(|auth| &mut auth.tokens).for_each(resolve);
        config.insecure |= self.insecure;
        if let Some(tokens) = self.tokens.clone() {
            let anonymous_reads = config.auth.as_ref().is_some_and(|auth| auth.anonymous_reads);
            config.auth = Some(AuthConfig { tokens, anonymous_reads });
        }
        config.tls = self.override_tls(config.tls.take())?;
        Ok(())
    }

    /// Merges the TLS arguments with the configuration file; the arguments take precedence. Fails if only some of `ca`,
    /// `certificate` and `key` are set.
    fn override_tls(&self, in_file: Option<TlsConfig>) -> Result<Option<TlsConfig>> {
        let file = in_file.as_ref();
        let ca = self.tls_ca.as_ref().or(file.map(|tls| &tls.ca)).cloned();
        let certificate = self.tls_certificate.as_ref().or(file.map(|tls| &tls.certificate)).cloned();
        let key = self.tls_key.as_ref().or(file.map(|tls| &tls.key)).cloned();
        let public_in_file = in_file.and_then(|tls| tls.public_certificate.zip(tls.public_key));
        let public = self.tls_public_certificate.clone().zip(self.tls_public_key.clone()).or(public_in_file);
        let (public_certificate, public_key) = public.unzip();
        match (ca, certificate, key) {
            (Some(ca), Some(certificate), Some(key)) => {
                Ok(Some(TlsConfig { ca, certificate, key, public_certificate, public_key }))
            }
            (None, None, None) if public_certificate.is_none() => Ok(None),
            _ => bail!("incomplete TLS settings; set --tls-ca, --tls-certificate and --tls-key, or the [tls] section"),
        }
    }
}

/// Fails if tokens are enabled without TLS. Only certificates authenticate the processes, so anyone could bypass the
/// tokens on an internal listener.
pub(crate) fn check_tokens(config: &ClusterConfig) -> Result<()> {
    if config.auth.is_some() && config.tls.is_none() {
        bail!(
            "tokens need TLS, because without certificates anyone can trade through the internal listeners; enable \
             [tls] in the configuration ('bazaar certs init' creates the files), or remove [auth] and --tokens"
        );
    }
    Ok(())
}

/// Fails if other machines can reach the address without TLS, unless `--insecure` allows it.
pub(crate) fn check_exposure(address: SocketAddr, what: &str, config: &ClusterConfig) -> Result<()> {
    if address.ip().is_loopback() || config.tls.is_some() {
        return Ok(());
    }
    if !config.insecure {
        bail!(
            "{what} cannot listen on {address} without TLS, because other machines can reach it; enable [tls] in the \
             configuration ('bazaar certs init' creates the files), or allow unencrypted connections with --insecure"
        );
    }
    tracing::warn!(%address, "{what} accepts unencrypted connections from other machines (--insecure)");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(more: &str) -> ClusterConfig {
        let replica = "[[replica]]\nid = 1\nservice = \"h:1\"\npeers = \"h:2\"\nadmin = \"h:3\"\n";
        ClusterConfig::parse(&format!("{more}\n{replica}")).unwrap()
    }

    fn applied(arguments: &SecurityArgs, more: &str) -> Result<ClusterConfig> {
        let mut config = config(more);
        arguments.apply(&mut config, |file| PathBuf::from("/etc/bazaar").join(file))?;
        Ok(config)
    }

    const TLS: &str = "[tls]\nca = \"a.pem\"\ncertificate = \"/c.pem\"\nkey = \"{process}.key\"";

    #[test]
    fn paths_are_relative_to_the_configuration_and_arguments_override_it() {
        let more = format!("{TLS}\n[auth]\ntokens = \"tokens.toml\"\nanonymous_reads = true");
        let given = SecurityArgs { tls_key: Some("own.key".into()), ..SecurityArgs::default() };
        let config = applied(&given, &more).unwrap();
        let tls = config.tls.unwrap();
        assert_eq!((tls.ca.as_str(), tls.certificate.as_str()), ("/etc/bazaar/a.pem", "/c.pem"));
        assert_eq!((tls.key.as_str(), tls.public_certificate), ("own.key", None));
        assert_eq!(config.auth.unwrap().tokens, "/etc/bazaar/tokens.toml");
        let given = SecurityArgs { tokens: Some("t.toml".into()), ..SecurityArgs::default() };
        let auth = applied(&given, &more).unwrap().auth.unwrap();
        assert_eq!((auth.tokens.as_str(), auth.anonymous_reads), ("t.toml", true));
        for more in [TLS, &more.replace("true", "false")] {
            assert!(!applied(&given, more).unwrap().auth.unwrap().anonymous_reads, "{more}");
        }
    }

    #[test]
    fn every_tls_file_is_relative_to_the_configuration_unless_an_argument_names_it() {
        let section = "[tls]\nca = 'a'\ncertificate = 'b'\nkey = 'c'\npublic_certificate = 'd'\npublic_key = 'e'";
        let files = |arguments| {
            let tls = applied(&arguments, section).unwrap().tls.unwrap();
            [tls.ca, tls.certificate, tls.key, tls.public_certificate.unwrap(), tls.public_key.unwrap()]
        };
        assert_eq!(files(SecurityArgs::default()), ["a", "b", "c", "d", "e"].map(|file| format!("/etc/bazaar/{file}")));
        let own = ["v", "w", "x", "y", "z"];
        let [tls_ca, tls_certificate, tls_key, tls_public_certificate, tls_public_key] =
            own.map(|file| Some(file.into()));
        let given = SecurityArgs {
            tls_ca,
            tls_certificate,
            tls_key,
            tls_public_certificate,
            tls_public_key,
            ..SecurityArgs::default()
        };
        assert_eq!(files(given), own);
    }

    #[test]
    fn arguments_can_enable_tls_but_must_be_complete() {
        let file = |name: &str| Some(name.to_owned());
        let half = SecurityArgs { tls_ca: file("a"), tls_key: file("k"), ..SecurityArgs::default() };
        assert!(applied(&half, "").unwrap_err().to_string().contains("incomplete"));
        let public =
            SecurityArgs { tls_public_certificate: file("c"), tls_public_key: file("k"), ..SecurityArgs::default() };
        assert!(applied(&public, "").unwrap_err().to_string().contains("incomplete"));
        let complete = SecurityArgs { tls_certificate: file("c"), ..half };
        assert_eq!(applied(&complete, "").unwrap().tls.unwrap().certificate, "c");
        assert_eq!(applied(&SecurityArgs::default(), "").unwrap().tls, None);
    }

    #[test]
    fn listeners_for_other_machines_need_tls_or_insecure() {
        let [local, all] = ["127.0.0.1:80", "0.0.0.0:80"].map(|address| address.parse().unwrap());
        check_exposure(local, "it", &config("")).unwrap();
        let error = check_exposure(all, "the listener", &config("")).unwrap_err().to_string();
        assert!(
            error.starts_with("the listener cannot listen on 0.0.0.0:80 ") && error.contains("--insecure"),
            "{error}"
        );
        check_exposure(all, "it", &config("insecure = true")).unwrap();
        check_exposure(all, "it", &config(TLS)).unwrap();
    }
}
