//! Authenticates a request, or rejects it before its body is read. Individual routes of internal listeners can be
//! restricted to certain certificates and tokens. The routes can be a `Router` or an `OpenApiRouter`.

use axum::{
    extract::Request,
    http::Method,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ApiError, Attempt, ErrorKind};
use utoipa_axum::router::OpenApiRouter;

use crate::{
    http::{error::ApiFailure, extract::has_key_header, fair::Client},
    security::{
        audit::Remote,
        auth::{Auth, Sender, tokens::Permission},
        tls::{Identity, Peer, Tls},
    },
};

/// Rejects a request with the monitoring system's certificate, unless it reads `/metrics`. Every request to an internal
/// listener passes this check before it is routed, so a new route is closed to the monitor even without [`Tls::only`].
pub(super) fn confine_monitor(request: &Request) -> Result<(), ApiError> {
    let is_monitor = request.extensions().get::<Peer>() == Some(&Peer(Identity::Monitor));
    let reads_metrics = matches!(*request.method(), Method::GET | Method::HEAD) && request.uri().path() == "/metrics";
    if is_monitor && !reads_metrics {
        return Err(ApiError::new(ErrorKind::Forbidden, "the monitor certificate permits only GET /metrics"));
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
                Some(Peer(identity)) => format!("the {identity} certificate does not permit this request"),
                // The request has no identity, because this listener does not request client certificates.
                None => "only processes in this cluster can send this request".to_owned(),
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

/// Builds the response to a request that is rejected before its body is read. A `POST` can be a trade, so its error
/// also says whether the trade may have happened in an earlier attempt.
pub fn reject(error: ApiError, request: &Request) -> Response {
    let is_change = request.method() == Method::POST;
    ApiFailure(if is_change { error.undecided(Attempt::retry_if(may_have_client_key(request))) } else { error })
        .into_response()
}

/// Whether a client may have chosen an idempotency key, in a header or in the unread body.
pub fn may_have_client_key(request: &Request) -> bool {
    let may_be_in_body = match request.uri().path() {
        "/orders/batch" | "/admin/stocks" | "/admin/stocks/batch" => true,
        // On a replica, `/orders` also accepts a batch, whose keys are in the body. Only internal listeners, such as
        // those of a replica, store a `Remote` in the request.
        "/orders" => request.extensions().get::<Remote>().is_some(),
        _ => false,
    };
    may_be_in_body || has_key_header(request.headers())
}

/// Stores the sender in the request, for its handler. Returns the client to which the request is charged: the name of
/// its token, or without a token, the remote address.
pub(super) fn set_sender(request: &mut Request, sender: Sender) -> Client {
    let client = sender.scope().cloned().map_or_else(Client::current, Client::Token);
    request.extensions_mut().insert(sender);
    client
}
