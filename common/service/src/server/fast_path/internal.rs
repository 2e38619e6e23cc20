//! The fast path of internal listeners, for all paths. If the HTTP server answered a single request, it would keep the
//! connection, and later trades on it would be slower.

use axum::{
    Extension, Router,
    body::{Body, Bytes},
    extract::Request,
    http::header::CONTENT_TYPE,
    response::Response,
};
use bazaar_domain::{internal::headers, limits::BATCH_BODY_BYTES_MAX};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;

use super::{FastPath, Head, Method};
use crate::{security::tls::Peer, server::middleware::RequestId};

/// Skips the HTTP server, but not the router: only the routes check who sends a request.
#[derive(Clone)]
pub(crate) struct InternalFastPath {
    pub(crate) routes: Router,
}

impl FastPath for InternalFastPath {
    const IS_PUBLIC: bool = false;
    const PARTIAL_BODY_BYTES_MAX: usize = BATCH_BODY_BYTES_MAX;
    type Request = Request;

    fn with_peer(self, peer: Peer) -> Self {
        Self { routes: self.routes.layer(Extension(peer)) }
    }

    fn read(&self, head: &Head<'_>, body: &[u8]) -> Option<Request> {
        // Proxies may send a whole URL.
        let path = head.target.starts_with('/').then_some(head.target)?;
        let mut request = match head.method {
            Method::Get => Request::get(path),
            Method::Post => Request::post(path),
        };
        for (name, value) in [
            (CONTENT_TYPE.as_str(), head.content_type),
            (headers::IDEMPOTENCY_KEY, head.idempotency_key),
            (headers::CLUSTER_ID, head.cluster_id),
        ] {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        request.body(Body::from(Bytes::copy_from_slice(body))).ok()
    }

    async fn answer(&self, mut request: Request, id: &RequestId) -> Response {
        request.extensions_mut().insert(id.clone());
        let Ok(response) = TowerToHyperService::new(self.routes.clone()).call(request).await;
        response
    }
}
