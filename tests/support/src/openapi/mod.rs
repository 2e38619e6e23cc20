//! Checks that every response matches the OpenAPI description of its listener (`GET /openapi.json`).
//!
//! Tests send their requests through [`send`]. It fails for an undocumented status, body, field or header.

mod document;
mod generators;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::{
    Client, Method, RequestBuilder, Response, StatusCode, Url,
    header::{AUTHORIZATION, HeaderMap, HeaderValue},
};

pub use self::document::{Document, Reply};
use crate::wait::{POLL_INTERVAL, WAIT_MAX};

/// Cached descriptions by listener; `None` if a listener has none.
static DOCUMENTS: Mutex<BTreeMap<String, Option<Arc<Document>>>> = Mutex::new(BTreeMap::new());

/// Call this for a new listener on an ephemeral port. Under `cargo test`, all tests share one process, and the port may
/// have belonged to a listener with a different description.
pub fn forget(listener: SocketAddr) {
    DOCUMENTS.lock().remove(&format!("http://{listener}"));
}

/// Sends a request and checks the response against the description. If there is no response, the error is a [`reqwest::Error`].
pub async fn send(request: RequestBuilder) -> Result<Response> {
    let (request, response) = SentRequest::send(request).await?;
    let status = response.status();
    let headers = response.headers().clone();
    let body = response.bytes().await?;
    request.check(status, &headers, &body).await?;
    Ok(rebuild(status, headers, body))
}

/// Requests an endless text stream and checks everything except the body.
pub async fn open(request: RequestBuilder) -> Result<Response> {
    let (request, response) = SentRequest::send(request).await?;
    request.check(response.status(), response.headers(), b"").await?;
    Ok(response)
}

struct SentRequest {
    client: Client,
    method: Method,
    url: Url,
    authorization: Option<HeaderValue>,
}

/// What a listener returns for `/openapi.json`.
enum Description {
    Of(Arc<Document>),
    /// The listener has no description, or no process listens any more.
    None,
    /// The caller is not authorised to read it.
    Refused,
}

impl SentRequest {
    async fn send(request: RequestBuilder) -> Result<(Self, Response), reqwest::Error> {
        let (client, request) = request.build_split();
        let request = request?;
        let authorization = request.headers().get(AUTHORIZATION).cloned();
        let sent = Self { client, method: request.method().clone(), url: request.url().clone(), authorization };
        let response = sent.client.execute(request).await?;
        Ok((sent, response))
    }

    async fn check(&self, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Result<()> {
        let Self { method, url, .. } = self;
        let got = || format!("{method} {url} returned {status} {headers:?} {:.2000}", String::from_utf8_lossy(body));
        match self.description().await.with_context(got)? {
            Description::Of(document) => {
                let reply = Reply { status: status.as_u16(), headers, body };
                document.check(method.as_str(), url, &reply).with_context(got)
            }
            Description::None => Ok(()),
            // A client that may not read the description may not read anything else either.
            Description::Refused => {
                let is_refusal = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
                ensure!(is_refusal, "the client may not read the description, but {}", got());
                Ok(())
            }
        }
    }

    async fn description(&self) -> Result<Description> {
        let listener = self.url.origin().ascii_serialization();
        if let Some(known) = DOCUMENTS.lock().get(&listener) {
            return Ok(known.clone().map_or(Description::None, Description::Of));
        }
        let Some(response) = self.fetch(&format!("{listener}/openapi.json")).await? else {
            return Ok(Description::None);
        };
        let document = match response.status() {
            StatusCode::OK => Some(Arc::new(Document::new(response.json().await?))),
            StatusCode::NOT_FOUND => None,
            // A corrupt replica. It has a description again after its repair.
            StatusCode::SERVICE_UNAVAILABLE => return Ok(Description::None),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Ok(Description::Refused),
            status => bail!("{listener}/openapi.json returned {status}"),
        };
        // Many clients can get here at once. They share the first document, because each one compiles its own validators,
        // which takes long enough to stall all clients of a test.
        let shared = DOCUMENTS.lock().entry(listener).or_insert(document).clone();
        Ok(shared.map_or(Description::None, Description::Of))
    }

    /// Fetches a URL with the request's credentials. Returns `None` if the connection is refused, since the process may
    /// have been killed after it responded.
    async fn fetch(&self, url: &str) -> Result<Option<Response>> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let mut request = self.client.get(url).timeout(WAIT_MAX);
            if let Some(authorization) = &self.authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            match request.send().await {
                Ok(response) => return Ok(Some(response)),
                Err(error) if is_refused(&error) => return Ok(None),
                // The process may be exiting.
                Err(error) if Instant::now() > deadline => {
                    return Err(error).with_context(|| format!("cannot read {url}"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn is_refused(error: &reqwest::Error) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
        if kind == Some(std::io::ErrorKind::ConnectionRefused) {
            return true;
        }
        cause = error.source();
    }
    false
}

fn rebuild(status: StatusCode, headers: HeaderMap, body: Bytes) -> Response {
    let mut response = http::Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response.into()
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router, routing::get};
    use serde_json::json;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Gets an undocumented path from a listener whose description is empty, or has this status instead.
    async fn response_of(refusal: Option<StatusCode>, asks_for_token: bool, token: Option<&str>) -> Result<Response> {
        let describe = move |headers: HeaderMap| async move {
            if asks_for_token && !headers.contains_key(AUTHORIZATION) {
                return Err(StatusCode::UNAUTHORIZED);
            }
            refusal.map_or(Ok(Json(json!({ "openapi": "3.1.0", "paths": {} }))), Err)
        };
        let routes = Router::new().route("/openapi.json", get(describe)).route("/made-up", get(|| async { "x" }));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        forget(listener.local_addr()?);
        let url = format!("http://{}/made-up", listener.local_addr()?);
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let request = bazaar_runtime::security::tls::http_client().build()?.get(url);
        send(match token {
            Some(token) => request.bearer_auth(token),
            None => request,
        })
        .await
    }

    #[tokio::test]
    async fn responses_are_checked_unless_the_listener_has_no_description() {
        assert!(response_of(None, false, None).await.is_err(), "the path is not documented");
        assert!(
            response_of(None, true, Some("token")).await.is_err(),
            "the description is read with the token of the request"
        );
        assert!(response_of(None, true, None).await.is_err(), "a client without a token got a response");
        assert!(response_of(Some(StatusCode::INTERNAL_SERVER_ERROR), false, None).await.is_err());
        assert!(response_of(Some(StatusCode::NOT_FOUND), false, None).await.is_ok());
    }

    #[tokio::test]
    async fn responses_of_an_exited_process_are_not_checked() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // macOS does not respond on a port that is only bound, but refuses on a connected one.
        let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = socket.connect(peer.local_addr().unwrap()).await.unwrap();
        forget(socket.local_addr().unwrap());
        let url: Url = format!("http://{}/stocks", socket.local_addr().unwrap()).parse().unwrap();
        let client = bazaar_runtime::security::tls::http_client().build().unwrap();
        let request = SentRequest { client, method: Method::GET, url, authorization: None };
        assert!(request.check(StatusCode::OK, &HeaderMap::new(), b"").await.is_ok());
    }
}
