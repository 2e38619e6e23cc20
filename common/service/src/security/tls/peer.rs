//! Restricts routes to certain processes, identified by their certificates.

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::Response,
};
use bazaar_domain::{ApiError, ErrorKind};

use super::{Identity, Tls};
use crate::server::middleware::reject;

/// The process that sent a request, in the extensions of requests on internal listeners with TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer(pub Identity);

impl Tls {
    /// Restricts routes to the processes that `permits` accepts. Without TLS, everyone can use them.
    pub fn only<S: Clone + Send + Sync + 'static>(
        &self,
        permits: fn(Identity) -> bool,
        routes: Router<S>,
    ) -> Router<S> {
        if !self.is_on() {
            return routes;
        }
        routes.route_layer(middleware::from_fn(move |request: Request, next: Next| check(permits, request, next)))
    }
}

async fn check(permits: fn(Identity) -> bool, request: Request, next: Next) -> Response {
    let message = match request.extensions().get::<Peer>() {
        Some(Peer(identity)) if permits(*identity) => return next.run(request).await,
        Some(Peer(identity)) => format!("the certificate of {identity} does not permit this request"),
        // The listener does not request certificates.
        None => "only processes of this cluster can send this request".to_owned(),
    };
    reject(ApiError::new(ErrorKind::Forbidden, message), &request)
}
