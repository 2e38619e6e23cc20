//! One attempt of one request. These functions work for every process of a cluster, so `bazaar` uses them for the
//! replicas and the catalog too.

use std::{error::Error, iter::successors, time::Duration};

use bazaar_protocol::{api::ErrorBody, connection::handshake_failure, text::url_encoded};
use reqwest::{Client, Request, RequestBuilder, Response, header::HeaderMap};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::error::Failure;

/// The read timeout. It is longer than the frontend's own, so that the client gets the frontend's error.
pub const READ_TIMEOUT: Duration = Duration::from_secs(12);
/// An error message quotes at most this many characters of an unexpected response.
const QUOTED_CHARS_MAX: usize = 120;
/// How many connections one attempt may open until its request is sent.
const CONNECTIONS_MAX: u32 = 20;

/// A successful response with its whole body.
#[derive(Debug)]
pub struct BufferedResponse {
    headers: HeaderMap,
    body: Vec<u8>,
}

impl BufferedResponse {
    /// The value of the response header `name`, or `None` if the header is missing or is not ASCII text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Parses the body as JSON. A body that does not match `T` counts as a malformed response.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| Failure::Broken(format!("invalid response: {error}")))
    }
}

/// Sends a request and reads the whole response. A status other than 2xx is an error.
///
/// The timeout resets after each body chunk, so a long response can complete on a slow network as long as bytes keep
/// arriving.
pub async fn send(request: RequestBuilder) -> Result<BufferedResponse, Failure> {
    let mut body = Vec::new();
    let headers = send_to(request, |chunk| body.extend_from_slice(chunk)).await?;
    Ok(BufferedResponse { headers, body })
}

/// Like [`send`], but passes each chunk of the body to `take`. Returns the headers.
pub async fn send_to(request: RequestBuilder, mut take: impl FnMut(&[u8])) -> Result<HeaderMap, Failure> {
    let (client, request) = request.build_split();
    let mut request = request?;
    let limit = request.timeout_mut().take().unwrap_or(READ_TIMEOUT);
    let head = async { successful(execute(&client, request).await?).await };
    let mut response = timeout(limit, head).await.map_err(|_| Failure::Timeout)??;
    while let Some(chunk) = timeout(limit, response.chunk()).await.map_err(|_| Failure::Timeout)?? {
        take(&chunk);
    }
    Ok(std::mem::take(response.headers_mut()))
}

/// Sends `request`. Over TLS, it takes another connection if one closes silently before the request is written: with
/// TLS 1.3, a server rejects a certificate after the handshake, and hyper can lose that reason.
async fn execute(client: &Client, request: Request) -> reqwest::Result<Response> {
    let connections = if request.url().scheme() == "https" { CONNECTIONS_MAX } else { 1 };
    for _ in 1..connections {
        let Some(copy) = request.try_clone() else { break };
        match client.execute(copy).await {
            Err(error) if is_unsent(&error) && handshake_failure(&error, false).is_none() => {}
            result => return result,
        }
    }
    client.execute(request).await
}

/// Whether hyper gave up a request before it wrote any of it.
fn is_unsent(error: &(dyn Error + 'static)) -> bool {
    successors(Some(error), |&error| error.source())
        .any(|error| error.downcast_ref().is_some_and(hyper::Error::is_canceled))
}

/// Passes a successful response through and converts any other to an error.
pub async fn successful(response: Response) -> Result<Response, Failure> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = response.bytes().await?;
    match serde_json::from_slice::<ErrorBody>(&body) {
        Ok(body) => Err(Failure::Api(body.error)),
        Err(_) => Err(Failure::Foreign { status: status.as_u16(), text: quoted(&body) }),
    }
}

/// The start of a response body, as text for an error message.
fn quoted(body: &[u8]) -> String {
    String::from_utf8_lossy(body).trim().chars().take(QUOTED_CHARS_MAX).collect()
}

/// Formats an optional query parameter: `parameter("limit", Some(5))` is `limit=5`.
pub(crate) fn parameter(name: &str, value: Option<impl ToString>) -> Option<String> {
    value.map(|value| format!("{name}={}", url_encoded(&value.to_string())))
}

/// Appends the `parameters` that are set to `path`, which may already have a query string.
pub(crate) fn with_query(path: &str, parameters: impl IntoIterator<Item = Option<String>>) -> String {
    let mut path = path.to_owned();
    for parameter in parameters.into_iter().flatten() {
        path.push(if path.contains('?') { '&' } else { '?' });
        path += &parameter;
    }
    path
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    };

    use hyper::client::conn::http1::handshake;
    use hyper_util::rt::TokioIo;
    use reqwest::dns::{Name, Resolve, Resolving};

    use super::*;

    /// The real race lasts microseconds, so this resolver reports hyper's error for the first `closing` connections.
    struct Closing {
        closing: u32,
        calls: Arc<AtomicU32>,
    }

    impl Resolve for Closing {
        fn resolve(&self, _: Name) -> Resolving {
            let closes = self.calls.fetch_add(1, SeqCst) < self.closing;
            Box::pin(async move {
                if !closes {
                    return Err("the real reason".into());
                }
                let (mut sender, connection) = handshake(TokioIo::new(tokio::io::empty())).await?;
                drop(connection);
                Err(sender.send_request(hyper::Request::new(String::new())).await.unwrap_err().into())
            })
        }
    }

    fn builder() -> reqwest::ClientBuilder {
        #[allow(deprecated, reason = "the library uses ring too")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        Client::builder().no_proxy().tls_certs_only([])
    }

    /// A refusal would claim that the server has not seen the request.
    #[tokio::test]
    async fn a_time_limit_of_the_http_client_is_a_timeout() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = builder().timeout(Duration::from_millis(1)).build().unwrap();
        let error = client.post(format!("http://{}", silent.local_addr().unwrap())).send().await.unwrap_err();
        assert_eq!(Failure::from(error), Failure::Timeout);
    }

    #[tokio::test]
    async fn a_request_that_tls_never_carried_gets_a_few_more_connections() {
        for (scheme, closing, expected) in
            [("https", 0, 1), ("https", 3, 4), ("https", u32::MAX, CONNECTIONS_MAX), ("http", 3, 1)]
        {
            let calls = Arc::new(AtomicU32::new(0));
            let resolver = Closing { closing, calls: Arc::clone(&calls) };
            let client = builder().dns_resolver(resolver).build().unwrap();
            let failure = send(client.post(format!("{scheme}://shop.invalid")).body("order")).await.unwrap_err();
            assert_eq!(calls.load(SeqCst), expected, "{scheme}, {closing}");
            assert_eq!(failure == Failure::Refused("the real reason".into()), closing < expected, "{failure}");
        }
    }
}
