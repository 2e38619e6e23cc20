//! Maps errors to HTTP responses.

use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bazaar_domain::{ApiError, ErrorKind, Rejection, api::ErrorBody, values::InvalidValue};
use serde_json::{Value, json};

use crate::server::extract::json_line;

const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";

/// An [`ApiError`] as an HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiFailure(pub ApiError);

impl ApiFailure {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(ApiError::new(kind, message))
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self(ApiError::invalid(message))
    }

    /// See [`ApiError::undecided`].
    #[must_use]
    pub fn undecided(self, may_be_retry: bool) -> Self {
        Self(self.0.undecided(may_be_retry))
    }
}

impl From<ApiError> for ApiFailure {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl From<Rejection> for ApiFailure {
    fn from(rejection: Rejection) -> Self {
        Self(rejection.into())
    }
}

impl From<InvalidValue> for ApiFailure {
    fn from(invalid: InvalidValue) -> Self {
        Self::invalid(invalid.0)
    }
}

impl IntoResponse for ApiFailure {
    fn into_response(self) -> Response {
        let body = json_line(&ErrorBody { error: self.0.clone() });
        let mut response = with_status(&self.0, body);
        // If the client accepts RFC 9457, `render_as_problem` renders the error again.
        response.extensions_mut().insert(self.0);
        response
    }
}

/// Whether the client wants errors as RFC 9457 "problem details".
pub(super) fn accepts_problem(headers: &HeaderMap) -> bool {
    let Some(accept) = headers.get(header::ACCEPT) else { return false };
    accept.as_bytes().windows(PROBLEM_MEDIA_TYPE.len()).any(|part| part == PROBLEM_MEDIA_TYPE.as_bytes())
}

/// Replaces the body of an [`ApiFailure`] by its problem details. Other responses stay as they are.
pub(super) fn render_as_problem(response: &mut Response) {
    let Some(error) = response.extensions().get::<ApiError>() else { return };
    let body = json_line(&problem(error));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
    response.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
    *response.body_mut() = body.into();
}

pub(crate) fn problem(error: &ApiError) -> Value {
    let mut body = json!({
        "type": format!("urn:bazaar:error:{}", error.kind.as_str()),
        "title": error.kind.as_str(),
        "status": error.code,
        "detail": error.message,
        "kind": error.kind,
    });
    if let Some(outcome) = error.outcome {
        body["outcome"] = json!(outcome);
    }
    if error.stale_available {
        body["stale_available"] = json!(true);
    }
    body
}

fn with_status(error: &ApiError, body: Vec<u8>) -> Response {
    let status = StatusCode::from_u16(error.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, [(header::CONTENT_TYPE, "application/json")], body).into_response();
    if error.kind == ErrorKind::Unauthenticated {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if let Some(seconds) = error.kind.retry_after_secs() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}
