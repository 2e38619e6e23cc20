//! The fast path answers frequent requests without the HTTP server and the router, which cost more than the responses
//! themselves (docs/performance.md).
//!
//! It only handles requests that have only known headers and arrive in one piece. Between processes, the rest of a body may
//! follow. At the first other request, the HTTP server takes over the connection with all unanswered bytes, and keeps it.
//! Unusual, invalid, large and slow requests are therefore handled in one place, and no request can be parsed in two ways.

mod head;
mod internal;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    future::Future,
    io,
    panic::AssertUnwindSafe,
    time::{Duration, Instant},
};

use axum::response::Response;
use futures::FutureExt;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

pub use self::head::{Head, Method};
use self::head::{Next, Parsed};
pub(crate) use self::internal::InternalFastPath;
use crate::{
    security::tls::Peer,
    server::middleware::{RequestId, finish_span, internal_error},
    telemetry::{
        metrics::EXPRESS_REQUESTS,
        request_context::RequestContext,
        request_log::{RequestSummary, is_failed_or_slow, log_request},
        traces::Span,
    },
};

/// The initial size of the buffers of a connection.
const BUFFER_BYTES: usize = 4 * 1024;
/// The size to which the buffers shrink after a large request or response.
const BUFFER_BYTES_KEPT: usize = 64 * 1024;
/// How long the rest of a body can take. The HTTP server then waits longer, and answers if the rest never arrives.
const REST_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests that a listener answers on the fast path.
pub trait FastPath: Clone + Send + Sync + 'static {
    const IS_ON: bool = true;
    /// Whether clients send the requests, not other processes of the cluster.
    const IS_PUBLIC: bool = true;
    /// The largest body whose rest may arrive later than the head.
    const PARTIAL_BODY_BYTES_MAX: usize = 0;
    /// A parsed request.
    type Request: Send;

    /// Called for each connection whose client has a certificate.
    #[must_use]
    fn with_peer(self, _peer: Peer) -> Self {
        self
    }

    /// Parses a request. `None` leaves it and all later requests on the connection to the router.
    fn read(&self, head: &Head<'_>, body: &[u8]) -> Option<Self::Request>;

    /// The response must be the same as the router's.
    fn answer(&self, request: Self::Request, id: &RequestId) -> impl Future<Output = Response> + Send;
}

/// Why a connection left the fast path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The caller must close the connection.
    Closed,
    /// The HTTP server must take over, starting with these unanswered bytes.
    ForServer(Vec<u8>),
}

/// Serves a connection until it closes, until `shutdown`, or until the HTTP server must take over. A connection is closed
/// if it is idle for `idle_timeout`, or if the client needs longer than `write_timeout` for
/// [`BUFFER_BYTES_KEPT`] of a response.
pub(crate) async fn serve<S, E>(
    stream: &mut S,
    routes: &E,
    idle_timeout: Duration,
    write_timeout: Duration,
    shutdown: &CancellationToken,
) -> io::Result<Outcome>
where
    S: AsyncRead + AsyncWrite + Unpin,
    E: FastPath,
{
    let answered = EXPRESS_REQUESTS.counter();
    let stopping = shutdown.cancelled();
    tokio::pin!(stopping);
    let (mut unread, mut answer) = (Vec::with_capacity(BUFFER_BYTES), Vec::with_capacity(BUFFER_BYTES));
    loop {
        let arrived = tokio::select! {
            biased;
            arrived = timeout(idle_timeout, stream.read_buf(&mut unread)) => arrived,
            () = &mut stopping => return Ok(Outcome::Closed),
        };
        match arrived {
            Ok(Ok(bytes)) if bytes > 0 => {}
            Ok(Err(error)) => return Err(error),
            _ => return Ok(Outcome::Closed),
        }
        let mut position = 0;
        while position < unread.len() {
            let Parsed { request, id, trace, end } = match head::parse(&unread[position..], routes) {
                Some(Next::Request(parsed)) => parsed,
                Some(Next::Partial { end }) if read_until(stream, &mut unread, position + end).await? => continue,
                _ => return Ok(Outcome::ForServer(unread.split_off(position))),
            };
            let bytes = &unread[position..position + end];
            position += end;
            let started = Instant::now();
            let span = match trace {
                Some(parent) => Span::serve("request", &parent),
                None => E::IS_PUBLIC.then(|| Span::begin("request")).flatten(),
            };
            let context = RequestContext::of(id.clone()).within(span.as_ref());
            let work = AssertUnwindSafe(context.scope(routes.answer(request, &id)));
            let response = work.catch_unwind().await.unwrap_or_else(|_panic| internal_error());
            answered.increment(1);
            let took = started.elapsed();
            if span.is_some() || is_failed_or_slow(&response, took) {
                let (method, target) = head::first_line(bytes);
                let path = target.split('?').next().unwrap_or_default();
                log_request(&context, &RequestSummary { is_public: E::IS_PUBLIC, method, path, took }, &response);
                finish_span(span, &id, method, path, &response);
            }
            let is_last = shutdown.is_cancelled();
            writer::write(response, &id, is_last, &mut answer).await?;
            // In pieces, so that a slow client has enough time for a large response.
            for piece in answer.chunks(BUFFER_BYTES_KEPT) {
                timeout(write_timeout, stream.write_all(piece)).await??;
            }
            // With TLS, written bytes may still be in a buffer.
            timeout(write_timeout, stream.flush()).await??;
            answer.clear();
            answer.shrink_to(BUFFER_BYTES_KEPT);
            if is_last {
                return Ok(Outcome::Closed);
            }
            if position < unread.len() {
                // A client that sends requests without waiting for the responses must not keep the only thread.
                tokio::task::yield_now().await;
            }
        }
        unread.clear();
        unread.shrink_to(BUFFER_BYTES_KEPT);
    }
}

/// Reads until `unread` has `length` bytes. Returns false if they do not arrive in time.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), unread: &mut Vec<u8>, length: usize) -> io::Result<bool> {
    unread.reserve(length.saturating_sub(unread.len()));
    let reading = async {
        while unread.len() < length {
            if stream.read_buf(unread).await? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    };
    timeout(REST_TIMEOUT, reading).await.unwrap_or(Ok(false))
}
