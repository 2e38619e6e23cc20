//! The id and the trace of the request that a task serves. Both propagate to other processes.

use std::future::Future;

use axum::http::HeaderValue;
use tracing::Span;

use crate::telemetry::traces::{self, SpanContext};

tokio::task_local! {
    static CURRENT: RequestContext;
}

/// Identifies a request across processes (`X-Request-Id`): the client's own id, or a new UUIDv7.
#[derive(Debug, Clone)]
pub struct RequestId(pub HeaderValue);

impl RequestId {
    /// Generates a new, unique id.
    pub fn fresh() -> Self {
        let mut buffer = uuid::Uuid::encode_buffer();
        let text = uuid::Uuid::now_v7().hyphenated().encode_lower(&mut buffer);
        Self(HeaderValue::from_str(text).expect("a UUID is ASCII"))
    }

    /// Validates a request id from a client or another process. Returns `None` if it is empty, longer than `bytes_max`,
    /// or not valid ASCII for a header. The bytes are copied, because the original header would keep its connection's
    /// buffer alive.
    pub(crate) fn from_sender(id: &[u8], bytes_max: usize) -> Option<Self> {
        if id.is_empty() || id.len() > bytes_max || !id.is_ascii() {
            return None;
        }
        HeaderValue::from_bytes(id).ok().map(Self)
    }

    /// The id of the request that the current task serves.
    pub fn current() -> Option<Self> {
        RequestContext::current().map(|context| context.id)
    }

    /// Like [`Self::current`], but a task that serves no request gets a new id.
    pub fn current_or_fresh() -> Self {
        Self::current().unwrap_or_else(Self::fresh)
    }

    /// Returns the id for a call that combines this request with `others` more requests. With two others, `abc` becomes
    /// `abc+2`.
    #[must_use]
    pub fn shared_with(&self, others: usize) -> Self {
        if others == 0 {
            return self.clone();
        }
        HeaderValue::try_from(format!("{}+{others}", self.as_str())).map_or_else(|_| self.clone(), Self)
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(self.0.as_bytes()).unwrap_or("?")
    }
}

/// The context that a request propagates to downstream calls.
#[derive(Debug, Clone)]
pub struct RequestContext {
    pub id: RequestId,
    /// The parent of the next span; `None` unless the request is traced.
    pub trace: Option<SpanContext>,
}

impl RequestContext {
    /// The context of a request without a trace.
    pub fn of(id: RequestId) -> Self {
        Self { id, trace: None }
    }

    /// The context of the current task, if it serves a request.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok()
    }

    /// Runs `work` in this context.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    /// Returns the context for a call that combines the request `first` with `others` more requests. `span` is the span
    /// of that call, if any of the requests is traced.
    pub fn shared(first: &Self, others: usize, span: &Span) -> Self {
        Self { id: first.id.shared_with(others), trace: traces::sampled(span) }
    }

    /// Makes `span` the parent of the spans that follow in this context. If it is not traced, the context is unchanged.
    #[must_use]
    pub fn within(self, span: &Span) -> Self {
        Self { trace: traces::sampled(span).or(self.trace), ..self }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn an_id_does_not_keep_the_buffer_of_its_header() {
        let buffer = Bytes::from(vec![b'x'; 8_192]);
        let header = HeaderValue::from_maybe_shared(buffer.slice(..16)).unwrap();
        let id = RequestId::from_sender(header.as_bytes(), 128).unwrap();
        assert_eq!(id.as_str(), "x".repeat(16));
        assert_ne!(id.0.as_bytes().as_ptr(), buffer.as_ptr());
    }

    #[test]
    fn invalid_and_long_ids_are_rejected() {
        for invalid in [&b""[..], &[b'x'; 129], "t\u{e4}st".as_bytes(), b"\xff", b"a\r\nb", b"\0"] {
            assert!(RequestId::from_sender(invalid, 128).is_none(), "{invalid:?}");
        }
        assert!(RequestId::from_sender(&[b'x'; 128], 128).is_some());
    }

    fn context(id: &'static str) -> RequestContext {
        RequestContext::of(RequestId(HeaderValue::from_static(id)))
    }

    #[test]
    fn a_shared_request_has_the_first_id_and_the_number_of_others() {
        assert_eq!(RequestContext::shared(&context("a"), 2, &Span::none()).id.as_str(), "a+2");
        assert_eq!(RequestContext::shared(&context("a"), 0, &Span::none()).id.as_str(), "a");
    }

    #[tokio::test]
    async fn a_task_has_a_context_only_within_its_scope() {
        assert!(RequestContext::current().is_none());
        let seen = context("a").scope(async { RequestContext::current() }).await;
        assert_eq!(seen.unwrap().id.as_str(), "a");
    }
}
