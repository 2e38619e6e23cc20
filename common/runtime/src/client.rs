//! Infrequent calls between processes, as JSON over HTTP. Everything that trades wait for uses a [link](crate::link).

use std::{collections::BTreeMap, error::Error, fmt::Display, sync::Arc, time::Duration};

use axum::http::{HeaderMap, HeaderValue, Method, header};
use bazaar_protocol::{
    Address, ApiError, ErrorKind,
    api::ErrorBody,
    connection::{handshake_failure, is_exposed, root_cause},
    status::health::Absence,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::security::tls::{Connector, Tls};

/// The connect timeout. TCP and TLS take one round trip each, so even with round trips of 200 ms there is time to
/// retransmit a lost first packet.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an idle connection is kept for reuse. This is well below the servers' idle timeout, so that no request
/// races with the server closing the connection.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// TCP probes a connection that has been idle for this long. If a machine loses power and restarts while we wait for its
/// response, nothing else tells us that the connection is gone. The upload of a backup depends on it: that request has
/// no timeout, and the restarted replica passes every liveness check.
const TCP_KEEPALIVE: Duration = Duration::from_secs(5);

/// Why a call or link handshake failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum CallError {
    /// Could not connect. The server did not receive the request.
    #[error("connection refused")]
    Refused,
    /// The TLS handshake failed. The server did not receive the request.
    #[error("TLS handshake failed: {0}")]
    Untrusted(rustls::Error),
    /// The server may have received the request.
    #[error("timeout")]
    Timeout,
    /// The connection failed, or the response is invalid. The server may have received the request.
    #[error("{0}")]
    Broken(String),
    /// The server responded with an error.
    #[error("{0}")]
    Api(ApiError),
}

/// The token that a CLI command sends with its requests, and whether it may be sent unencrypted.
#[derive(Debug, Clone)]
pub struct UserToken {
    /// The value of the `Authorization` header.
    pub authorization: HeaderValue,
    /// Whether the user allows the token to be sent to other machines without TLS.
    pub over_http: bool,
}

/// An HTTP client for calls between processes, and for the CLI.
///
/// The calls that return a [`CallError`] close their connection afterwards. Requests that the caller builds itself,
/// such as those of the CLI, leave it in a pool that clones share.
#[derive(Debug, Clone)]
pub struct Caller {
    has_tls: bool,
    client: reqwest::Client,
    public_hosts: Option<Arc<BTreeMap<String, String>>>,
    token: Option<UserToken>,
}

impl Caller {
    /// Creates a client without TLS and without a token.
    pub fn new() -> Self {
        Connector::default().caller()
    }

    /// Builds a client without a token from `builder`, which must already have the TLS settings of `connector`. Adds
    /// the timeouts that all our clients share, and disables redirects.
    fn with(connector: &Connector, builder: reqwest::ClientBuilder) -> Self {
        let client = builder
            .tcp_nodelay(true)
            .tcp_keepalive(TCP_KEEPALIVE)
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .expect("the settings are valid");
        Self { has_tls: connector.is_on(), client, public_hosts: None, token: None }
    }

    /// Adapts the client for use outside the cluster's network. `hosts` maps each internal host name to its public
    /// name, which [`Self::url`] then uses instead.
    #[must_use]
    pub fn with_public_hosts(self, hosts: BTreeMap<String, String>) -> Self {
        Self { public_hosts: Some(Arc::new(hosts)), ..self }
    }

    /// Builds the URL for `path` at `address` (`host:port`). The scheme is `https` if this client uses TLS.
    pub fn url(&self, address: impl Display, path: &str) -> String {
        let scheme = if self.has_tls { "https" } else { "http" };
        if let Some(hosts) = &self.public_hosts
            && let Ok(address) = address.to_string().parse::<Address>()
            && let Some(public) = hosts.get(address.host())
        {
            return format!("{scheme}://{}{path}", Address::new(public, address.port()));
        }
        format!("{scheme}://{address}{path}")
    }

    /// Returns the underlying client, for requests that need more than [`Self::get_json`] and [`Self::post_json`].
    /// Requests made with it carry no token.
    pub fn http(&self) -> &reqwest::Client {
        &self.client
    }

    /// Starts a `GET`, with the user's token if it may be sent to this URL.
    pub fn get(&self, url: impl AsRef<str>) -> reqwest::RequestBuilder {
        self.request(Method::GET, url.as_ref())
    }

    /// Starts a `POST`, with the user's token if it may be sent to this URL.
    pub fn post(&self, url: impl AsRef<str>) -> reqwest::RequestBuilder {
        self.request(Method::POST, url.as_ref())
    }

    /// Starts a request. The user's token is added only if nobody on the network could read it, or if the user allows
    /// that. Commands already reject unsafe addresses that the user types; this check also covers addresses that a
    /// command learns from a response.
    pub fn request(&self, method: Method, url: &str) -> reqwest::RequestBuilder {
        let request = self.client.request(method, url);
        match &self.token {
            Some(token) if token.over_http || !is_exposed(url) => {
                request.headers(HeaderMap::from_iter([(header::AUTHORIZATION, token.authorization.clone())]))
            }
            _ => request,
        }
    }

    /// Sends a `GET` and parses the JSON response. `timeout` covers the whole call.
    pub async fn get_json<A: DeserializeOwned>(&self, url: &str, timeout: Duration) -> Result<A, CallError> {
        call(self.get(url).timeout(timeout)).await
    }

    /// Sends `body` as JSON in a `POST`, and parses the JSON response. `timeout` covers the whole call.
    pub async fn post_json<A: DeserializeOwned>(
        &self,
        url: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<A, CallError> {
        call(self.post(url).json(body).timeout(timeout)).await
    }

    /// Sends `body` as JSON in a `POST`, and returns as soon as the headers of a successful response have arrived. Only
    /// connecting has a timeout, so the caller can read a response of any length.
    pub async fn post_for_stream(&self, url: &str, body: &impl Serialize) -> Result<reqwest::Response, CallError> {
        send(self.post(url).json(body)).await
    }
}

impl Tls {
    /// An HTTP client for calls between processes, with this process's certificate.
    pub fn caller(&self) -> Caller {
        self.connector().caller()
    }
}

impl Connector {
    /// An HTTP client that opens its connections with this connector.
    pub fn caller(&self) -> Caller {
        Caller::with(self, self.client_builder())
    }

    /// The HTTP client for CLI commands. It sends the token, and uses the proxy if there is one.
    pub fn caller_for_user(&self, token: Option<UserToken>, proxy: Option<reqwest::Proxy>) -> Caller {
        let builder = proxy.into_iter().fold(self.client_builder(), reqwest::ClientBuilder::proxy);
        Caller { token, ..Caller::with(self, builder) }
    }
}

impl Default for Caller {
    fn default() -> Self {
        Self::new()
    }
}

/// Sends a request, and parses the body of a successful response as JSON.
async fn call<A: DeserializeOwned>(request: reqwest::RequestBuilder) -> Result<A, CallError> {
    let body = send(request).await?.bytes().await?;
    serde_json::from_slice(&body).map_err(|error| CallError::Broken(error.to_string()))
}

/// Sends a request on a connection that closes afterwards. A response with an error status becomes an error.
async fn send(request: reqwest::RequestBuilder) -> Result<reqwest::Response, CallError> {
    // Ask the server to close the connection, so that the next request resolves the host name again. After two
    // processes swap addresses, a persistent connection could point to the wrong process forever.
    let response = request.header(header::CONNECTION, "close").send().await?;
    let status = response.status();
    if !status.is_success() {
        return Err(CallError::of_response(status.as_u16(), &response.bytes().await?));
    }
    Ok(response)
}

impl CallError {
    /// Whether the error is permanent: a certificate, a setting or a data directory is wrong.
    pub fn needs_operator(&self) -> bool {
        match self {
            Self::Untrusted(_) => true,
            Self::Api(error) => {
                matches!(error.kind, ErrorKind::WrongCluster | ErrorKind::Forbidden | ErrorKind::InvalidRequest)
            }
            Self::Refused | Self::Timeout | Self::Broken(_) => false,
        }
    }

    /// What this failure of a health check shows about a process, with the `reason` to display. `None` if the process
    /// has accepted the credentials and responded with an error, for example because it is not ready.
    pub fn absence(&self, reason: String) -> Option<Absence> {
        match self {
            Self::Refused => Some(Absence::Down(reason)),
            Self::Timeout | Self::Broken(_) => Some(Absence::Silent(reason)),
            Self::Untrusted(_) => Some(Absence::Denied(reason)),
            // Health checks are valid requests. So "invalid" means that one went without TLS to a listener with TLS.
            Self::Api(error) => {
                matches!(error.kind, ErrorKind::Unauthenticated | ErrorKind::Forbidden | ErrorKind::InvalidRequest)
                    .then_some(Absence::Denied(reason))
            }
        }
    }

    /// Converts a server's error response. The result is `Broken` if the body is not one of our JSON errors.
    pub(crate) fn of_response(status: u16, body: &[u8]) -> Self {
        match serde_json::from_slice::<ErrorBody>(body) {
            Ok(body) => Self::Api(body.error),
            Err(_) => Self::Broken(format!("unexpected response with status {status}")),
        }
    }

    /// Classifies an error from the HTTP or TLS library. `is_connect` means it occurred while connecting.
    pub(crate) fn of(error: &(dyn Error + 'static), is_timeout: bool, is_connect: bool) -> Self {
        if let Some(reason) = handshake_failure(error, is_connect) {
            Self::Untrusted(reason.clone())
        } else if is_timeout {
            // A timeout while connecting is reported as a timeout too, because that is more helpful than "refused".
            Self::Timeout
        } else if is_connect {
            Self::Refused
        } else {
            Self::Broken(root_cause(error))
        }
    }
}

impl From<reqwest::Error> for CallError {
    fn from(error: reqwest::Error) -> Self {
        Self::of(&error, error.is_timeout(), error.is_connect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_leaves_this_machine_without_tls_only_if_the_user_allows_it() {
        let has_token = |url: &str, over_http| {
            let token = UserToken { authorization: HeaderValue::from_static("Bearer secret"), over_http };
            let request = Connector::default().caller_for_user(Some(token), None).get(url).build().unwrap();
            request.headers().contains_key(header::AUTHORIZATION)
        };
        for url in ["https://shop.example", "http://LocalHost:1", "http://127.0.0.2", "http://[::1]:1"] {
            assert!(has_token(url, false), "{url}");
        }
        for host in ["10.0.0.1", "[fd00::1]", "localhost.example", "notlocalhost", "a.localhost", "127.0.0.1.example"] {
            let url = format!("HTTP://{host}");
            assert!(has_token(&url, true) && !has_token(&url, false), "{url}");
        }
    }

    #[test]
    fn a_failure_shows_whether_a_process_is_down_silent_or_needs_an_operator() {
        let api = |kind| CallError::Api(ApiError::new(kind, "no"));
        let why = || "why".to_owned();
        for (error, absence, needs_operator) in [
            (CallError::Refused, Some(Absence::Down(why())), false),
            (CallError::Timeout, Some(Absence::Silent(why())), false),
            (CallError::Broken("reset".into()), Some(Absence::Silent(why())), false),
            (CallError::Untrusted(rustls::Error::DecryptError), Some(Absence::Denied(why())), true),
            (api(ErrorKind::Forbidden), Some(Absence::Denied(why())), true),
            (api(ErrorKind::InvalidRequest), Some(Absence::Denied(why())), true),
            (api(ErrorKind::Unauthenticated), Some(Absence::Denied(why())), false),
            (api(ErrorKind::WrongCluster), None, true),
            (api(ErrorKind::NoLeader), None, false),
        ] {
            assert_eq!((error.absence(why()), error.needs_operator()), (absence, needs_operator), "{error:?}");
        }
    }
}
