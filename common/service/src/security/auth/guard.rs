//! Requires tokens for routes.

use std::convert::Infallible;

use axum::{
    Router,
    extract::{FromRequestParts, Request},
    http::request::Parts,
    middleware::{self, Next},
};
use bazaar_domain::KeyScope;

use super::{Auth, tokens::Permission};
use crate::{
    ApiFailure,
    server::{fair::Client, middleware::reject},
    telemetry::metrics::AUTH_REFUSALS,
};

/// The name of the token that a request was sent with, if it needed one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender(pub Option<KeyScope>);

impl Sender {
    /// The sender of a request that passed [`Auth::guard`].
    pub fn of(extensions: &axum::http::Extensions) -> Self {
        extensions.get().cloned().unwrap_or(Self(None))
    }

    /// The scope of the sender's idempotency keys.
    pub fn scope(&self) -> Option<&KeyScope> {
        self.0.as_ref()
    }
}

impl<S: Sync> FromRequestParts<S> for Sender {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.extensions))
    }
}

impl Auth {
    /// Requires a token with the permission that `wanted` returns for a request, or no token if it returns `None`.
    pub fn guard<S: Clone + Send + Sync + 'static>(
        &self,
        wanted: fn(&Request) -> Option<Permission>,
        routes: Router<S>,
    ) -> Router<S> {
        if !self.is_on() {
            return routes;
        }
        let auth = self.clone();
        routes.route_layer(middleware::from_fn(move |mut request: Request, next: Next| {
            let checked = wanted(&request).map_or(Ok(None), |wanted| auth.check(request.headers(), wanted));
            async move {
                match checked {
                    Ok(name) => {
                        let client = name.clone().map_or_else(Client::current, Client::Token);
                        request.extensions_mut().insert(Sender(name));
                        client.scope(next.run(request)).await
                    }
                    Err(ApiFailure(error)) => {
                        AUTH_REFUSALS.counter_of(&[error.kind.as_str()]).increment(1);
                        reject(error, &request)
                    }
                }
            }
        }))
    }
}
