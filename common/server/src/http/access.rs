//! Restricts single routes of internal listeners to certain certificates and tokens. The routes can be a `Router` or an
//! `OpenApiRouter`.

use axum::{
    extract::Request,
    http::Method,
    middleware::{Next, from_fn},
};
use bazaar_protocol::{ApiError, ErrorKind};
use utoipa_axum::router::OpenApiRouter;

use crate::{
    http::middleware::{reject, set_sender},
    security::{
        auth::{Auth, tokens::Permission},
        tls::{Identity, Peer, Tls},
    },
};

/// Rejects a request with the monitoring system's certificate, unless it reads `/metrics`. Every request to an internal
/// listener passes this check before it is routed, so a new route is closed to the monitor even without [`Tls::only`].
pub(super) fn confine_monitor(request: &Request) -> Result<(), ApiError> {
    let is_monitor = request.extensions().get::<Peer>() == Some(&Peer(Identity::Monitor));
    let reads_metrics = matches!(*request.method(), Method::GET | Method::HEAD) && request.uri().path() == "/metrics";
    if is_monitor && !reads_metrics {
        return Err(ApiError::new(ErrorKind::Forbidden, "the certificate of monitor permits only GET /metrics"));
    }
    Ok(())
}

impl Tls {
    /// Restricts routes to the processes that `permits` accepts. Without TLS, everyone can use them.
    pub fn only<S: Clone + Send + Sync + 'static, R: Into<OpenApiRouter<S>> + From<OpenApiRouter<S>>>(
        &self,
        permits: fn(Identity) -> bool,
        routes: R,
    ) -> R {
        if !self.is_on() {
            return routes;
        }
        R::from(routes.into().route_layer(from_fn(move |request: Request, next: Next| async move {
            let message = match request.extensions().get::<Peer>() {
                Some(Peer(identity)) if permits(*identity) => return next.run(request).await,
                Some(Peer(identity)) => format!("the certificate of {identity} does not permit this request"),
                // The request has no identity, because this listener does not ask its clients for certificates.
                None => "only processes of this cluster can send this request".to_owned(),
            };
            reject(ApiError::new(ErrorKind::Forbidden, message), &request)
        })))
    }
}

impl Auth {
    /// Requires a token with the permission that `wanted` returns for a request, or no token if it returns `None`.
    pub fn guard<S: Clone + Send + Sync + 'static, R: Into<OpenApiRouter<S>> + From<OpenApiRouter<S>>>(
        &self,
        wanted: fn(&Request) -> Option<Permission>,
        routes: R,
    ) -> R {
        let auth = self.clone();
        R::from(routes.into().route_layer(from_fn(move |mut request: Request, next: Next| {
            let admitted = auth.admit(request.headers(), wanted(&request));
            async move {
                match admitted {
                    // Store the sender for the handler, and charge the handler's use of shared pools to that sender.
                    Ok(sender) => set_sender(&mut request, sender).scope(next.run(request)).await,
                    Err(error) => reject(error, &request),
                }
            }
        })))
    }
}
