//! Discards request bodies that a handler did not read to the end. Closing a connection with unread bytes would reset it,
//! and a client that is still sending would lose the response.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
    http::{HeaderValue, StatusCode, header},
    response::Response,
};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Frame, SizeHint};
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

/// If more than this remains of a body, the connection is closed instead of drained.
const DISCARDED_BYTES_MAX: u32 = 64 * 1024 * 1024;
/// One permit per byte being drained, shared by all connections. Connections that get no permits are closed.
static DISCARD_PERMITS: Semaphore = Semaphore::const_new(1024 * 1024 * 1024);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Wraps the body of a request, if it has one, so that it can be discarded after the handler has dropped it.
pub(super) fn watch<B>(request: Request<B>) -> (Request, Option<BodyWatch>)
where
    B: HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    if request.body().is_end_stream() {
        return (request.map(|_| Body::empty()), None);
    }
    let awaits_continue = request.headers().contains_key(header::EXPECT);
    let (returned, unread) = oneshot::channel();
    let wrap = |body| Body::new(ReclaimableBody { body: Body::new(body), is_begun: false, returned: Some(returned) });
    (request.map(wrap), Some(BodyWatch { unread, awaits_continue }))
}

/// Receives the part of a body that the handler did not read.
pub(super) struct BodyWatch {
    unread: oneshot::Receiver<Unread>,
    /// Whether the client sent the `Expect` header, and so waits for '100 Continue' before it sends the body.
    awaits_continue: bool,
}

impl BodyWatch {
    /// Drains the rest of the body in the background. If the connection cannot be reused, says so in the response.
    pub(super) fn discard(mut self, response: &mut Response) {
        // If the handler has not dropped an unfinished body, there is nothing to discard.
        let Ok(Unread { body, is_begun }) = self.unread.try_recv() else { return };
        // A client that waits for '100 Continue' does not send the body after a final response.
        let is_sent = is_begun || !self.awaits_continue;
        let is_slow = response.status() == StatusCode::REQUEST_TIMEOUT;
        let length = body.size_hint();
        let length_max = length.upper().and_then(|bytes| u32::try_from(bytes).ok()).unwrap_or(u32::MAX);
        // Draining needs one permit per byte that may still arrive. Without permits, the body is not read.
        let permits =
            if is_sent { DISCARD_PERMITS.try_acquire_many(length_max.min(DISCARDED_BYTES_MAX)).ok() } else { None };
        // Close the connection if the body will not be discarded, arrives too slowly, or is too large. The end of such
        // a body may never be read, so no further request can follow it.
        if permits.is_none() || is_slow || length.lower() > u64::from(DISCARDED_BYTES_MAX) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(permits) = permits {
            tokio::spawn(async move {
                let _ = timeout(DISCARD_TIMEOUT, drain(body)).await;
                drop(permits);
            });
        }
    }
}

/// Reads and discards a body, until it ends or exceeds the limit.
async fn drain(mut body: Body) {
    let mut discarded = 0;
    while let Some(Ok(frame)) = body.frame().await {
        discarded += frame.data_ref().map_or(0, |data| data.len() as u64);
        if discarded > u64::from(DISCARDED_BYTES_MAX) {
            return;
        }
    }
}

/// The remainder of a request body that the handler dropped.
struct Unread {
    body: Body,
    /// Whether the handler has started reading the body. If so, a client that asked for '100 Continue' has received it.
    is_begun: bool,
}

/// A body that is returned to the middleware when the handler drops it before EOF.
struct ReclaimableBody {
    body: Body,
    is_begun: bool,
    returned: Option<oneshot::Sender<Unread>>,
}

impl HttpBody for ReclaimableBody {
    type Data = Bytes;
    type Error = axum::Error;

    /// Reads the next frame of the inner body, and records that the handler has started reading.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.is_begun = true;
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ReclaimableBody {
    /// Sends the unread remainder of the body, if any, back to the middleware, which discards it.
    fn drop(&mut self) {
        let Some(returned) = self.returned.take() else { return };
        if !self.body.is_end_stream() {
            let body = std::mem::replace(&mut self.body, Body::empty());
            // Sending fails if the client has disconnected and the middleware is gone. Nothing needs to be discarded
            // then.
            let _ = returned.send(Unread { body, is_begun: self.is_begun });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::atomic::{AtomicU32, Ordering},
    };

    use futures::stream;

    use super::*;
    use crate::testing::alone;

    /// A body that never arrives, with this declared length.
    struct Announced(Option<u64>);

    impl HttpBody for Announced {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Pending
        }

        fn size_hint(&self) -> SizeHint {
            self.0.map(SizeHint::with_exact).unwrap_or_default()
        }
    }

    #[test]
    fn a_connection_stays_open_only_if_the_rest_of_its_body_will_be_read() {
        alone(async || {
            let largest = u64::from(DISCARDED_BYTES_MAX);
            for (length, awaits_continue, is_begun, status, stays_open) in [
                (Some(largest), false, false, 413, true),
                (Some(largest + 1), false, false, 413, false),
                (None, false, false, 413, true),
                (Some(1), true, false, 413, false),
                (Some(1), true, true, 413, true),
                (Some(1), false, true, 408, false),
            ] {
                let mut request = Request::new(Announced(length));
                request
                    .headers_mut()
                    .extend(awaits_continue.then(|| (header::EXPECT, "100-continue".parse().unwrap())));
                let (mut request, body) = watch(request);
                if is_begun {
                    assert!(futures::poll!(request.body_mut().frame()).is_pending());
                }
                drop(request);
                let mut response = Response::builder().status(status).body(Body::empty()).unwrap();
                body.unwrap().discard(&mut response);
                let case = (length, awaits_continue, is_begun, status);
                assert_eq!(!response.headers().contains_key(header::CONNECTION), stays_open, "{case:?}");
            }
        });
    }

    #[tokio::test]
    async fn a_body_is_discarded_only_up_to_the_limit() {
        static PIECE: [u8; 1_024] = [0; _];
        static READ: AtomicU32 = AtomicU32::new(0);
        let pieces = (0..2 * DISCARDED_BYTES_MAX / 1_024).map(|_| {
            READ.fetch_add(1_024, Ordering::Relaxed);
            Ok::<_, Infallible>(&PIECE[..])
        });
        drain(Body::from_stream(stream::iter(pieces))).await;
        assert_eq!(READ.load(Ordering::Relaxed), DISCARDED_BYTES_MAX + 1_024);
    }

    #[tokio::test]
    async fn a_connection_is_closed_while_others_discard_too_much() {
        let is_closed = || {
            let (request, body) = watch(Request::new(Body::from("unread")));
            drop(request);
            let mut response = Response::default();
            body.unwrap().discard(&mut response);
            response.headers().contains_key(header::CONNECTION)
        };
        let all = u32::try_from(DISCARD_PERMITS.available_permits()).unwrap();
        let others = DISCARD_PERMITS.try_acquire_many(all).unwrap();
        assert!(is_closed());
        drop(others);
        assert!(!is_closed());
    }
}
