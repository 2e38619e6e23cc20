//! The routes of a listener, and the query parameters that they accept.

use std::collections::BTreeMap;

use axum::{
    Router,
    extract::{Query, Request},
    http::Method,
};
use bazaar_protocol::ApiError;

/// Pairs of a path and the query parameter that selects its legacy form, as in `/stocks?stock_name=X`. A request in a
/// legacy form is not checked for unknown parameters.
const LEGACY_PARAMETERS: [(&str, &str); 2] = [("/stocks", "stock_name"), ("/orders", "order_no")];

/// The routes of a listener, with the query parameters that each one accepts. `openapi::finish` creates this value. It
/// can also be built from a plain [`Router`], whose routes then accept all parameters.
pub struct Routes {
    pub(crate) router: Router,
    pub(crate) parameters: QueryParameters,
}

impl From<Router> for Routes {
    fn from(router: Router) -> Self {
        Self { router, parameters: QueryParameters::default() }
    }
}

/// The names of the accepted parameters, by path template and method.
#[derive(Default)]
pub(crate) struct QueryParameters(BTreeMap<String, BTreeMap<String, Vec<String>>>);

impl QueryParameters {
    /// Records the names of the query parameters that one route accepts.
    pub(crate) fn insert<'a>(&mut self, template: &str, method: &str, names: impl Iterator<Item = &'a str>) {
        self.0.entry(template.to_owned()).or_default().insert(method.to_uppercase(), names.map(Into::into).collect());
    }

    /// Rejects parameters that the route does not accept, because ignoring a misspelt one would give a wrong result.
    /// Unknown paths and methods are left to the router.
    pub(super) fn check(&self, request: &Request) -> Result<(), ApiError> {
        self.find_unknown(request).map_or(Ok(()), Err)
    }

    /// The template of the documented route for `path`, such as `/orders/{number}`.
    pub(super) fn template_of(&self, path: &str) -> Option<&str> {
        // Take the first template that matches. The templates are sorted, and '{' sorts after all letters, so
        // `/orders/stream` takes precedence over `/orders/{number}`, as in the router.
        self.0.keys().map(String::as_str).find(|template| matches(template, path))
    }

    /// Returns the error for the first query parameter that the route of the request does not accept, if there is one.
    fn find_unknown(&self, request: &Request) -> Option<ApiError> {
        // A request without a query string has nothing to check.
        request.uri().query()?;
        let path = request.uri().path();
        let methods = &self.0[self.template_of(path)?];
        let accepted = methods.get(if request.method() == Method::HEAD { "GET" } else { request.method().as_str() })?;
        let Query(sent) = Query::<Vec<(String, String)>>::try_from_uri(request.uri()).ok()?;
        // A request in a legacy form may have any parameters.
        if sent.iter().any(|(name, _)| LEGACY_PARAMETERS.contains(&(path, name))) {
            return None;
        }
        let (unknown, _) = sent.iter().find(|(name, _)| !accepted.contains(name))?;
        let accepted = if accepted.is_empty() { "no parameters".to_owned() } else { accepted.join(", ") };
        Some(ApiError::invalid(format!("unknown query parameter '{unknown}'; this path accepts {accepted}")))
    }
}

/// Whether `path` matches the template of a route. In a template, `{name}` stands for one segment, and `{*name}` for
/// the rest of the path.
fn matches(template: &str, path: &str) -> bool {
    // Every traced request tries most templates, so reject them by their literal start, without splitting the path.
    let Some((literal, placeholder)) = template.split_once('{') else { return template == path };
    let Some(path) = path.strip_prefix(literal) else { return false };
    if placeholder.starts_with('*') {
        return !path.is_empty();
    }
    let (segment, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    !segment.is_empty() && placeholder.split_once('}').is_some_and(|(_, after)| matches(after, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_checked_for_the_route_that_the_router_chooses() {
        let mut table = QueryParameters::default();
        for (template, name) in [("/a/{id}", "one"), ("/a/all", "all"), ("/a/key/{*key}", "key"), ("/a/{id}/b", "b")] {
            table.insert(template, "get", [name].into_iter());
        }
        let is_rejected = |method: &str, uri: &str| {
            table.find_unknown(&Request::builder().method(method).uri(uri).body("".into()).unwrap()).is_some()
        };
        for uri in ["/a/1?%6fne", "/a/1?", "/a/all?all", "/a/key?one", "/a/key/b?key", "/a/key/b/c?key", "/a/1/b?b"] {
            let unknown = format!("{uri}&x=1");
            assert!(!is_rejected("GET", uri) && !is_rejected("POST", &unknown), "{uri}");
            assert!(is_rejected("GET", &unknown) && is_rejected("HEAD", &unknown), "{uri}");
        }
        for not_found in ["/a?x", "/a/?x", "/a/1/?x", "/a/1/c?x", "/a/key/?x"] {
            assert!(!is_rejected("GET", not_found), "{not_found}");
        }
    }

    #[test]
    fn the_error_lists_the_parameters_that_the_route_accepts() {
        for (names, accepted) in [(&["a", "b"][..], "a, b"), (&[], "no parameters")] {
            let mut table = QueryParameters::default();
            table.insert("/", "get", names.iter().copied());
            let error = table.check(&Request::get("/?x").body("".into()).unwrap()).unwrap_err();
            assert_eq!(error, ApiError::invalid(format!("unknown query parameter 'x'; this path accepts {accepted}")));
        }
    }
}
