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
    middleware::Next,
    response::Response,
};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Frame, SizeHint};
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

/// A connection with a longer rest is closed.
const DISCARDED_BYTES_MAX: u32 = 64 * 1024 * 1024;
/// One permit for each byte that all connections together can discard at the same time. Connections that get no permits
/// are closed.
static DISCARD_PERMITS: Semaphore = Semaphore::const_new(1024 * 1024 * 1024);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the response immediately and discards the rest of the body in the background.
pub(crate) async fn discard(request: Request, next: Next) -> Response {
    if request.body().is_end_stream() {
        return next.run(request).await;
    }
    let awaits_continue = request.headers().contains_key(header::EXPECT);
    let (returned, mut unread) = oneshot::channel();
    let returning = |body| Body::new(Returning { body, is_begun: false, returned: Some(returned) });
    let mut response = next.run(request.map(returning)).await;
    let Ok(Unread { body, is_begun }) = unread.try_recv() else { return response };
    // A client that waits for '100 Continue' does not send the body after a final response.
    let is_sent = is_begun || !awaits_continue;
    let is_slow = response.status() == StatusCode::REQUEST_TIMEOUT;
    let length = body.size_hint();
    let length_max = length.upper().and_then(|bytes| u32::try_from(bytes).ok()).unwrap_or(u32::MAX);
    let permits =
        if is_sent { DISCARD_PERMITS.try_acquire_many(length_max.min(DISCARDED_BYTES_MAX)).ok() } else { None };
    if permits.is_none() || is_slow || length.lower() > u64::from(DISCARDED_BYTES_MAX) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if let Some(permits) = permits {
        tokio::spawn(async move {
            let _ = timeout(DISCARD_TIMEOUT, drain(body)).await;
            drop(permits);
        });
    }
    response
}

async fn drain(mut body: Body) {
    let mut discarded = 0;
    while let Some(Ok(frame)) = body.frame().await {
        discarded += frame.data_ref().map_or(0, |data| data.len() as u64);
        if discarded > u64::from(DISCARDED_BYTES_MAX) {
            return;
        }
    }
}

struct Unread {
    body: Body,
    /// Whether the handler has read any of it. The client has then received '100 Continue'.
    is_begun: bool,
}

/// A body that is returned to the middleware when the handler drops it before its end.
struct Returning {
    body: Body,
    is_begun: bool,
    returned: Option<oneshot::Sender<Unread>>,
}

impl HttpBody for Returning {
    type Data = Bytes;
    type Error = axum::Error;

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

impl Drop for Returning {
    fn drop(&mut self) {
        if let Some(returned) = self.returned.take().filter(|_| !self.body.is_end_stream()) {
            let body = std::mem::replace(&mut self.body, Body::empty());
            // Fails if the client has disconnected, which drops the middleware.
            let _ = returned.send(Unread { body, is_begun: self.is_begun });
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::{Router, middleware, routing::get};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;

    use super::*;

    #[tokio::test]
    async fn a_connection_is_closed_while_others_discard_too_much() {
        let routes: Router = Router::new().route("/", get(|| async {})).layer(middleware::from_fn(discard));
        let service = TowerToHyperService::new(routes);
        let is_closed = async || {
            let response = service.call(Request::new(Body::from("unread"))).await.unwrap();
            response.headers().contains_key(header::CONNECTION)
        };
        let all = u32::try_from(DISCARD_PERMITS.available_permits()).unwrap();
        let others = DISCARD_PERMITS.try_acquire_many(all).unwrap();
        assert!(is_closed().await);
        drop(others);
        assert!(!is_closed().await);
    }
}
