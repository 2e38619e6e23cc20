//! The id and the trace of the request that a task serves. Calls to other processes pass them on.

use std::future::Future;

use crate::{
    server::middleware::RequestId,
    telemetry::traces::{Span, TracePoint},
};

tokio::task_local! {
    static CURRENT: RequestContext;
}

#[derive(Debug, Clone)]
pub struct RequestContext {
    pub id: RequestId,
    /// `None` for most requests, because only a sample is traced.
    pub trace: Option<TracePoint>,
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

    pub(crate) fn current_trace() -> Option<TracePoint> {
        CURRENT.try_with(|context| context.trace.clone()).ok().flatten()
    }

    /// Runs `work` in this context.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    /// The context of a request that carries the work of several: the id of the first and the number of others. `span` is
    /// the part that their traces share.
    pub fn shared(first: &Self, others: usize, span: Option<&Span>) -> Self {
        Self { id: first.id.shared_with(others), trace: span.map(Span::point) }
    }

    /// Continues the trace in `span`, if there is one.
    #[must_use]
    pub fn within(self, span: Option<&Span>) -> Self {
        match span {
            Some(span) => Self { trace: Some(span.point()), ..self },
            None => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{RequestContext, RequestId};

    fn context(id: &'static str) -> RequestContext {
        RequestContext::of(RequestId(axum::http::HeaderValue::from_static(id)))
    }

    #[test]
    fn a_shared_request_has_the_first_id_and_the_number_of_others() {
        assert_eq!(RequestContext::shared(&context("a"), 2, None).id.as_str(), "a+2");
        assert_eq!(RequestContext::shared(&context("a"), 0, None).id.as_str(), "a");
    }

    #[tokio::test]
    async fn a_task_has_a_context_only_within_its_scope() {
        assert!(RequestContext::current().is_none());
        let seen = context("a").scope(async { RequestContext::current() }).await;
        assert_eq!(seen.unwrap().id.as_str(), "a");
    }
}
