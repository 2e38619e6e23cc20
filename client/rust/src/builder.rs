//! Client configuration: frontends, token and trusted CAs.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use bazaar_protocol::connection::is_exposed;
use futures::{FutureExt, future::ready};
use reqwest::{
    NoProxy, Proxy, Url,
    header::{AUTHORIZATION, HeaderMap, HeaderValue},
};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, pem::PemObject},
};
use rustls_platform_verifier::BuilderVerifierExt;

use crate::client::{ATTEMPTS_AT_ONCE_MAX, Bazaar};

/// The connect timeout, including TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an idle connection is kept. Well below the frontend's idle timeout, so that a request never races with the
/// frontend closing the connection.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A client setting is invalid. The message says which.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(String);

/// Client settings. Start with [`Bazaar::builder`].
#[derive(Clone, Default)]
#[must_use]
pub struct Builder {
    urls: Vec<String>,
    token: Option<String>,
    ca: Option<PathBuf>,
    token_over_http: bool,
}

impl Bazaar {
    /// Creates a client for the frontend at `url`, such as `http://127.0.0.1:8080`, without a token. It connects on the
    /// first call.
    ///
    /// # Errors
    /// As for [`Builder::build`].
    pub fn new(url: &str) -> Result<Self, SetupError> {
        Self::builder([url]).build()
    }

    /// Returns a builder for a client that can use any of these frontends. All must belong to one cluster.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let mut cluster = bazaar_harness::Cluster::prepare("")?.with_frontends(2);
    /// # cluster.enable_tls_and_tokens()?;
    /// # cluster.launch_all().await?;
    /// # let urls = [1, 2].map(|number| cluster.url_of(bazaar_harness::Name::Frontend(number)));
    /// # let (ca_pem, token) = (cluster.certificate("ca.pem"), "test");
    /// let bazaar = stock_bazaar::Bazaar::builder(urls).ca(ca_pem).token(token).build()?;
    /// assert!(bazaar.get_token().await?.scopes.contains(&"trade".to_owned()));
    /// # Ok(()) }
    /// ```
    pub fn builder(urls: impl IntoIterator<Item = impl Into<String>>) -> Builder {
        Builder { urls: urls.into_iter().map(Into::into).collect(), ..Builder::default() }
    }
}

impl Builder {
    /// Sends this token with every request. Surrounding whitespace is ignored, so it can come from a file.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Some(token.into()), ..self }
    }

    /// Trusts only the CA certificates in this PEM file instead of the system's. The file is read once, so build a new
    /// client when it changes.
    pub fn ca(self, file: impl Into<PathBuf>) -> Self {
        Self { ca: Some(file.into()), ..self }
    }

    /// Allows sending the token to remote hosts without TLS, where anyone on the network can read it.
    pub fn token_over_http(self) -> Self {
        Self { token_over_http: true, ..self }
    }

    /// Builds the client.
    ///
    /// # Errors
    /// If a URL, the token or the CA is invalid, or if others could read the token.
    pub fn build(self) -> Result<Bazaar, SetupError> {
        // reqwest would send these instead of the token, and they would appear in the log.
        if self.urls.iter().filter_map(|url| Url::parse(url).ok()).any(|url| url.authority().contains('@')) {
            return Err(SetupError("a frontend URL contains a user name or password; use a token".into()));
        }
        check_urls(&self.urls)?;
        let mut builder = reqwest::Client::builder()
            .default_headers(self.headers()?)
            .tls_backend_preconfigured(self.tls()?)
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            // A redirect could leak the token to another server.
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy();
        if let Some(proxy) = proxy_from_environment() {
            builder = builder.proxy(proxy);
        }
        let client = builder.build().map_err(|error| SetupError(format!("cannot create an HTTP client: {error}")))?;
        let transport = move |method, url| ready(client.request(method, url)).boxed();
        Ok(Bazaar::of(self.bases(), Arc::new(transport), ATTEMPTS_AT_ONCE_MAX))
    }

    /// Creates a client that builds requests with `transport`, for applications with their own HTTP client. The
    /// transport handles TLS, the token and the connection limit; only this builder's URLs are used.
    #[doc(hidden)]
    pub fn build_with(self, transport: crate::Transport) -> Result<Bazaar, SetupError> {
        check_urls(&self.urls)?;
        Ok(Bazaar::of(self.bases(), transport, tokio::sync::Semaphore::MAX_PERMITS))
    }

    /// The URLs without trailing slashes.
    fn bases(&self) -> Vec<String> {
        self.urls.iter().map(|url| url.trim_end_matches('/').to_owned()).collect()
    }

    /// The default headers. Fails if the token must not be sent to one of the frontends.
    fn headers(&self) -> Result<HeaderMap, SetupError> {
        let Some(token) = self.token.as_deref().map(str::trim) else { return Ok(HeaderMap::new()) };
        if let Some(url) = self.urls.iter().find(|url| is_exposed(url) && !self.token_over_http) {
            return Err(SetupError(format!(
                "refusing to send the token unencrypted to {url}; use https, or token_over_http"
            )));
        }
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(SetupError("the token is empty or has invalid characters".into()));
        }
        let mut value = HeaderValue::from_str(&format!("Bearer {token}")).expect("visible ASCII is valid in a header");
        value.set_sensitive(true);
        Ok(HeaderMap::from_iter([(AUTHORIZATION, value)]))
    }

    /// The TLS settings.
    fn tls(&self) -> Result<ClientConfig, SetupError> {
        let config = ClientConfig::builder_with_provider(crypto_provider()?)
            .with_safe_default_protocol_versions()
            .map_err(|why| SetupError(format!("cannot use the default rustls provider: {why}")))?;
        let needs_tls = self.urls.iter().any(|url| Url::parse(url).is_ok_and(|url| url.scheme() == "https"));
        let config = match &self.ca {
            Some(file) => config.with_root_certificates(
                read_ca_certificates(file)
                    .map_err(|why| SetupError(format!("cannot read the CA {}: {why}", file.display())))?,
            ),
            None if needs_tls => config
                .with_platform_verifier()
                .map_err(|why| SetupError(format!("cannot load the system's CAs: {why}; specify a CA")))?,
            // A small container may have no CAs, and plain HTTP needs none.
            None => config.with_root_certificates(RootCertStore::empty()),
        };
        Ok(config.with_no_client_auth())
    }
}

impl fmt::Debug for Builder {
    /// Omits the token, because this output may be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("urls", &self.urls).finish_non_exhaustive()
    }
}

/// The application's default rustls provider, or else the one from the `ring` feature.
fn crypto_provider() -> Result<Arc<CryptoProvider>, SetupError> {
    let provider = CryptoProvider::get_default().cloned();
    #[cfg(feature = "ring")]
    #[allow(deprecated, reason = "newer versions of rustls prefer aws-lc, which takes much longer to compile")]
    let provider = provider.or_else(|| {
        use rustls::crypto::ring::{
            default_provider,
            kx_group::{SECP256R1, SECP384R1, X25519},
        };
        // The default starts with P-384. The service does not accept that, so it would cost another round trip.
        Some(Arc::new(CryptoProvider { kx_groups: vec![X25519, SECP256R1, SECP384R1], ..default_provider() }))
    });
    let hint = "call rustls's CryptoProvider::install_default first, or enable stock-bazaar's 'ring' feature";
    provider.ok_or_else(|| SetupError(format!("no TLS crypto provider is installed; {hint}")))
}

/// Fails unless there is a URL, and each is a valid base for an operation's path.
fn check_urls(urls: &[String]) -> Result<(), SetupError> {
    let is_base = |url: Url| {
        matches!(url.scheme(), "http" | "https") && url.has_host() && url.query().or(url.fragment()).is_none()
    };
    let form = "use the form http://host:port or https://host:port";
    match urls.iter().find(|url| !Url::parse(url).is_ok_and(is_base)) {
        Some(url) => Err(SetupError(format!("invalid frontend URL '{url}'; {form}"))),
        None if urls.is_empty() => Err(SetupError(format!("no frontend URL was given; {form}"))),
        None => Ok(()),
    }
}

/// Reads all certificates from a PEM file. There must be at least one.
fn read_ca_certificates(file: &std::path::Path) -> Result<RootCertStore, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(file)? {
        roots.add(certificate?)?;
    }
    if roots.is_empty() { Err("it has no certificate".into()) } else { Ok(roots) }
}

/// The proxy in `HTTPS_PROXY`, with the exceptions in `NO_PROXY`. Local requests bypass it. So do plaintext requests,
/// because the proxy could read their token.
pub fn proxy_from_environment() -> Option<Proxy> {
    let variable = |name: &str| std::env::var(name).or_else(|_| std::env::var(name.to_lowercase())).unwrap_or_default();
    let direct = NoProxy::from_string(&format!("localhost,127.0.0.0/8,::1,{}", variable("NO_PROXY")));
    Some(Proxy::https(variable("HTTPS_PROXY")).ok()?.no_proxy(direct))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_refused_with_their_reason() {
        let local = || Bazaar::builder(["http://localhost:1"]);
        let remote = || Bazaar::builder(["http://localhost:1", "http://10.0.0.1:1"]);
        for (builder, reason) in [
            (Bazaar::builder([""; 0]), "no frontend URL was given; use the form http://host:port"),
            (
                Bazaar::builder(["localhost:8080"]),
                "invalid frontend URL 'localhost:8080'; use the form http://host:port",
            ),
            (Bazaar::builder(["http://localhost/?a"]), "invalid frontend URL"),
            (Bazaar::builder(["ftp://localhost"]), "invalid frontend URL"),
            (Bazaar::builder(["http://localhost/#a"]), "invalid frontend URL"),
            (local().token("two words"), "has invalid characters"),
            (remote().token("secret"), "refusing to send the token unencrypted to http://10.0.0.1:1"),
            (remote().token("secret").ca("ca.pem"), "refusing to send the token unencrypted"),
            (Bazaar::builder(["http://me:secret@localhost"]), "contains a user name or password"),
            (Bazaar::builder(["http://secret@localhost"]), "contains a user name or password"),
            (local().token(" \n"), "the token is empty"),
            (local().ca("missing.pem"), "cannot read the CA missing.pem"),
            (local().ca("Cargo.toml"), "it has no certificate"),
        ] {
            let error = builder.build().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        for builder in [remote(), local().token("secret\n"), remote().token("secret").token_over_http()] {
            assert!(!format!("{builder:?} {:?}", builder.clone().build().unwrap()).contains("secret"));
        }
    }

    #[test]
    fn the_header_with_the_token_is_hidden_from_logs() {
        assert!(
            Bazaar::builder(["http://localhost:1"]).token("secret").headers().unwrap()[AUTHORIZATION].is_sensitive()
        );
    }

    #[test]
    fn urls_are_checked_for_a_custom_transport_too() {
        let error = Bazaar::builder([""; 0]).build_with(Arc::new(|_, _| unreachable!())).unwrap_err();
        assert!(error.to_string().contains("no frontend URL"), "{error}");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_https_needs_the_cas_of_the_system() {
        const NOWHERE: &str = "/no/such/ca";
        if std::env::var("SSL_CERT_FILE").is_ok_and(|file| file == NOWHERE) {
            Bazaar::new("http://localhost:1").unwrap();
            let error = Bazaar::builder(["http://localhost:1", "https://localhost:1"]).build().unwrap_err();
            assert!(error.to_string().starts_with("cannot load the system's CAs"), "{error}");
            return;
        }
        // The variables would affect other tests, so this one runs again in a process of its own.
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        again.arg("only_https_needs_the_cas").env("SSL_CERT_FILE", NOWHERE).env("SSL_CERT_DIR", NOWHERE);
        let output = again.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }

    #[tokio::test]
    async fn an_https_request_goes_through_the_proxy_of_the_environment() {
        use tokio::io::AsyncReadExt;

        const URL_VARIABLE: &str = "URL_OF_TEST";
        if let Ok(url) = std::env::var(URL_VARIABLE) {
            Bazaar::new(&url).unwrap().retry_for(Duration::from_secs(60)).get_liveness().await.unwrap_err();
            return;
        }
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = proxy.local_addr().unwrap();
        // This is no loopback address, but a direct request would reach the same listener.
        let target = format!("0.0.0.0:{}", address.port());
        // The variables would affect other tests, so the client runs in a process of its own.
        let mut again = tokio::process::Command::new(std::env::current_exe().unwrap());
        again.arg("an_https_request_goes_through_the_proxy").env(URL_VARIABLE, format!("https://{target}"));
        again.env("HTTPS_PROXY", format!("http://{address}")).env("NO_PROXY", "");
        let expected = format!("CONNECT {target} ");
        let first_bytes = async {
            let mut bytes = vec![0; expected.len()];
            // On a stalled machine, the client gives a connection up before it sends anything.
            while proxy.accept().await.unwrap().0.read_exact(&mut bytes).await.is_err() {}
            bytes
        };
        tokio::select! {
            bytes = first_bytes => assert_eq!(String::from_utf8_lossy(&bytes), expected),
            output = again.kill_on_drop(true).output() => panic!("the client has ended: {output:?}"),
        }
    }
}
