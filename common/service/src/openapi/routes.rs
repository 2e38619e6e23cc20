//! A router with the description of its routes.

use std::sync::Arc;

use axum::{
    Router,
    extract::{MatchedPath, Query, Request},
    handler::Handler,
    http::{Method, header},
    middleware::{self, Next},
    routing::{self, MethodRouter},
};
use bazaar_domain::{ApiError, codec::RECORD_MEDIA_TYPE};
use bytes::Bytes;
use utoipa::openapi::{
    HttpMethod, Info, OpenApi, OpenApiBuilder, Paths, RefOr, info::LicenseBuilder, path::ParameterIn,
    schema::ComponentsBuilder,
};

use super::{
    Body, Operation, errors, headers,
    schemas::{Named, free, text},
};
use crate::server::extract::json_line;

/// Paths with the query parameters that select a legacy form. Such a request can have any other parameters.
const LEGACY_PARAMETERS: [(&str, &str); 2] = [("/stocks", "stock_name"), ("/orders", "order_no")];

/// The introduction of an API description.
#[derive(Debug, Clone, Copy)]
pub struct About {
    pub title: &'static str,
    pub text: &'static str,
}

/// The routes of a listener with their descriptions.
pub struct Routes<S = ()> {
    router: Router<S>,
    paths: Paths,
    named: Named,
}

impl<S: Clone + Send + Sync + 'static> Default for Routes<S> {
    fn default() -> Self {
        Self { router: Router::new(), paths: Paths::new(), named: Named::default() }
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    #[must_use]
    pub fn get<H: Handler<T, S>, T: 'static>(self, path: &str, operation: Operation, handler: H) -> Self {
        self.legacy(path, routing::get(handler)).described(HttpMethod::Get, path, operation)
    }

    #[must_use]
    pub fn post<H: Handler<T, S>, T: 'static>(self, path: &str, operation: Operation, handler: H) -> Self {
        self.legacy(path, routing::post(handler)).described(HttpMethod::Post, path, operation)
    }

    /// Adds a legacy form, which the description leaves out: new clients should not use it.
    #[must_use]
    pub fn legacy(self, path: &str, handler: MethodRouter<S>) -> Self {
        Self { router: self.router.route(path, handler), ..self }
    }

    fn described(mut self, method: HttpMethod, path: &str, operation: Operation) -> Self {
        // In OpenAPI, the rest of a path is a normal parameter.
        let path = path.replace("{*", "{");
        let operation = operation.build_into(&mut self.named);
        self.paths.add_path_operation(path, vec![method], operation);
        self
    }

    pub fn with_state<S2>(self, state: S) -> Routes<S2> {
        Routes { router: self.router.with_state(state), paths: self.paths, named: self.named }
    }

    /// Wraps the current routes, for example with an authorization check.
    #[must_use]
    pub fn wrapped(self, wrap: impl FnOnce(Router<S>) -> Router<S>) -> Self {
        Self { router: wrap(self.router), paths: self.paths, named: self.named }
    }

    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.router = self.router.merge(other.router);
        self.named.0.extend(other.named.0);
        self.paths.merge(other.paths);
        self
    }
}

impl Routes {
    /// Adds `GET /livez`.
    #[must_use]
    pub fn with_liveness(mut self) -> Self {
        self.router = self.router.merge(crate::server::middleware::liveness());
        self.described(HttpMethod::Get, "/livez", livez())
    }

    /// Adds `GET /livez` and `GET /metrics`. `update_gauges` is called before each response with metrics.
    #[must_use]
    pub fn with_liveness_and_metrics_of(mut self, update_gauges: impl Fn() + Clone + Send + Sync + 'static) -> Self {
        self.router = self.router.merge(crate::server::middleware::liveness_and_metrics_of(update_gauges));
        self.described(HttpMethod::Get, "/livez", livez()).described(HttpMethod::Get, "/metrics", metrics())
    }

    /// Adds `GET /openapi.json` and returns the router. It rejects query parameters that are not described.
    pub fn into_router(self, about: About) -> Router {
        let Self { router, paths, named } = self.described(HttpMethod::Get, "/openapi.json", openapi());
        let described = Arc::new(paths.clone());
        let document = Bytes::from(json_line(&document(about, paths, named)));
        let handler = async move || ([(header::CONTENT_TYPE, "application/json")], document);
        let router = router.route("/openapi.json", routing::get(handler));
        router.layer(middleware::from_fn(move |request: Request, next: Next| {
            let unknown = unknown_parameter(&described, &request);
            async move {
                match unknown {
                    Some(error) => crate::server::middleware::reject(error, &request),
                    None => next.run(request).await,
                }
            }
        }))
    }
}

/// Ignoring a misspelt parameter would give a wrong answer.
fn unknown_parameter(paths: &Paths, request: &Request) -> Option<ApiError> {
    request.uri().query().filter(|query| !query.is_empty())?;
    if request.headers().get(header::CONTENT_TYPE).is_some_and(|found| found == RECORD_MEDIA_TYPE) {
        // During an upgrade, other processes can send parameters that this version does not know yet.
        return None;
    }
    let path = request.extensions().get::<MatchedPath>()?.as_str().replace("{*", "{");
    let item = paths.paths.get(&path)?;
    let operation = if request.method() == Method::POST { &item.post } else { &item.get };
    let parameters = operation.as_ref()?.parameters.iter().flatten();
    let accepted = parameters.filter_map(|parameter| match parameter {
        RefOr::T(parameter) if parameter.parameter_in == ParameterIn::Query => Some(parameter.name.as_str()),
        _ => None,
    });
    let accepted: Vec<&str> = accepted.collect();
    let Query(sent) = Query::<Vec<(String, String)>>::try_from_uri(request.uri()).ok()?;
    if sent.iter().any(|(name, _)| LEGACY_PARAMETERS.contains(&(path.as_str(), name.as_str()))) {
        return None;
    }
    let (unknown, _) = sent.iter().find(|(name, _)| !accepted.contains(&name.as_str()))?;
    let accepted = if accepted.is_empty() { "no parameters".to_owned() } else { accepted.join(", ") };
    Some(ApiError::invalid(format!("unknown query parameter '{unknown}'; this path accepts {accepted}")))
}

fn document(about: About, paths: Paths, mut named: Named) -> OpenApi {
    let license = LicenseBuilder::new().name("MIT OR Apache-2.0").identifier(Some("MIT OR Apache-2.0"));
    let mut info = Info::new(about.title, env!("CARGO_PKG_VERSION"));
    info.description = Some(about.text.to_owned());
    info.license = Some(license.build());
    let error = errors::shared_response(&mut named);
    let components = ComponentsBuilder::new().response(errors::ERROR, error).schemas_from_iter(named.0);
    let components = headers::all().into_iter().fold(components, |all, (name, header)| all.header(name, header));
    OpenApiBuilder::new().info(info).paths(paths).components(Some(components.build())).build()
}

fn livez() -> Operation {
    Operation::new("livez", "probes", "Check whether the process runs")
        .about("The result does not depend on other processes.")
        .answers("The process runs.", Body::line("ok"))
}

fn metrics() -> Operation {
    let lines = Body::new("text/plain; version=0.0.4", text());
    Operation::new("metrics", "probes", "Get metrics in Prometheus format").answers("The metrics.", lines)
}

fn openapi() -> Operation {
    Operation::new("openapi", "description", "Get this description")
        .about("The format is OpenAPI 3.1.")
        .answers("The API description.", Body::json_like(free()))
}
