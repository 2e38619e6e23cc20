//! Maps errors to HTTP responses.

use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ApiError, Attempt, CommitStatus, ErrorKind, api::ErrorBody, error::LineError};
use bazaar_shop::{Cents, Rejection, values::InvalidValue};
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::json_line;

const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";

/// An [`ApiError`] as an HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiFailure(pub ApiError);

impl ApiFailure {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(ApiError::new(kind, message))
    }

    /// Creates an `invalid_request` error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self(ApiError::invalid(message))
    }

    /// Adds an outcome to the error of a write that the leader has not decided. See [`ApiError::undecided`].
    #[must_use]
    pub fn undecided(self, attempt: Attempt) -> Self {
        Self(self.0.undecided(attempt))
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
        // Attach the error to the response. The middleware reads it for logs and metrics, and renders it again if the
        // client accepts the RFC 9457 format.
        response.extensions_mut().insert(self.0);
        response
    }
}

/// Whether the client wants errors as RFC 9457 "problem details".
pub(super) fn accepts_problem(headers: &HeaderMap) -> bool {
    let Some(accept) = headers.get(header::ACCEPT) else { return false };
    accept.as_bytes().windows(PROBLEM_MEDIA_TYPE.len()).any(|part| part == PROBLEM_MEDIA_TYPE.as_bytes())
}

/// Replaces the body of an [`ApiFailure`] with its problem details. Other responses are unchanged.
pub(super) fn render_as_problem(response: &mut Response) {
    let Some(error) = response.extensions().get::<ApiError>() else { return };
    let body = json_line(&Problem::of(error));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
    response.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
    *response.body_mut() = body.into();
}

/// An error in RFC 9457 format.
#[derive(Serialize, ToSchema)]
pub(crate) struct Problem {
    #[schema(pattern = "^urn:bazaar:error:[a-z_]+$")]
    r#type: String,
    title: &'static str,
    #[schema(minimum = 400, maximum = 599)]
    status: u16,
    detail: String,
    kind: ErrorKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    outcome: Option<CommitStatus>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stale_available: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    available: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    price: Option<Cents>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lines: Vec<LineError>,
}

impl Problem {
    /// Converts an error to the RFC 9457 format. The fields `leader` and `cluster_id` are omitted.
    pub(crate) fn of(error: &ApiError) -> Self {
        let ApiError {
            code: status,
            message: detail,
            kind,
            outcome,
            stale_available,
            available,
            price,
            lines,
            leader: _,
            cluster_id: _,
        } = error.clone();
        let title = kind.as_str();
        let r#type = format!("urn:bazaar:error:{title}");
        Self { r#type, title, status, detail, kind, outcome, stale_available, available, price, lines }
    }
}

/// Builds the response for `error` around its JSON `body`, with the status and the headers that its kind requires.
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

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn problem_details_have_everything_that_a_client_can_act_on() {
        let lines = json!([{"index": 1, "kind": "insufficient_quantity", "message": "of the line", "available": 4}]);
        let error = ApiError {
            outcome: Some(CommitStatus::NotApplied),
            stale_available: true,
            available: Some(3),
            price: Some(Cents::new(700).unwrap()),
            lines: from_value(lines.clone()).unwrap(),
            ..ApiError::new(ErrorKind::InsufficientQuantity, "why")
        };
        let expected = json!({
            "type": "urn:bazaar:error:insufficient_quantity", "title": "insufficient_quantity", "status": error.code,
            "detail": "why", "kind": "insufficient_quantity", "outcome": "not_applied", "stale_available": true,
            "available": 3, "price": error.price, "lines": lines,
        });
        assert_eq!(to_value(Problem::of(&error)).unwrap(), expected);
    }
}
