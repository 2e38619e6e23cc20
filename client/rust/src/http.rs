//! One attempt of one request. These functions work for every process of a cluster, so `bazaar` uses them for the
//! replicas and the catalog too.

use std::time::Duration;

use bazaar_protocol::{api::ErrorBody, text::url_encoded};
use reqwest::{RequestBuilder, Response, header::HeaderMap};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::error::Failure;

/// The read timeout. It is longer than the frontend's own, so that the client gets the frontend's error.
pub const READ_TIMEOUT: Duration = Duration::from_secs(12);
/// An error message quotes at most this many characters of an unexpected response.
const QUOTED_CHARS_MAX: usize = 120;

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
    let head = async { successful(client.execute(request).await?).await };
    let mut response = timeout(limit, head).await.map_err(|_| Failure::Timeout)??;
    while let Some(chunk) = timeout(limit, response.chunk()).await.map_err(|_| Failure::Timeout)?? {
        take(&chunk);
    }
    Ok(std::mem::take(response.headers_mut()))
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
