//! Why a request failed, and what that means for a change.

use std::fmt;

use bazaar_protocol::{
    ApiError, Attempt, CommitStatus, ErrorKind,
    connection::{handshake_failure, root_cause},
};
use bazaar_shop::IdempotencyKey;
use rustls::AlertDescription;

/// How a call failed, and what that means for its change. A read always fails with [`Self::Failed`].
///
/// A call makes one or more attempts. Two variants carry the [`LastAttempt`], whose [`Failure`] is the technical cause.
/// The message includes that cause, so an error has no `source`.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The change has not happened, and never will under this key. To try again, use a new key.
    #[error("{0}")]
    Rejected(ApiError),
    /// The change may have happened, or still may. Retry with the same key until you get a different result.
    #[error("outcome unknown: {last}; retry safely with the key '{key}'")]
    #[non_exhaustive]
    UnknownOutcome {
        /// The change's idempotency key. For a batch, the first trade's key.
        key: IdempotencyKey,
        /// The last attempt.
        last: Box<LastAttempt>,
    },
    /// This call changed nothing, for example because the token or the request is invalid. That says nothing about
    /// earlier calls with the same key. Fix the cause and keep the key, unless it was reused.
    #[error("{0}")]
    Failed(Box<LastAttempt>),
    /// The feed cursor belongs to another cluster, for example after a restore. Discard any state derived from the
    /// feed. If you keep reading, it restarts from its first item.
    #[error("{0}")]
    FeedReset(String),
}

impl Error {
    /// Classifies a failed change. `last` is the last attempt, and `may_have_happened` is whether any attempt may have
    /// been applied.
    pub(crate) fn of_change(key: &IdempotencyKey, last: Box<LastAttempt>, may_have_happened: bool) -> Self {
        match &last.failure {
            // The caller used this key for another request, which may have succeeded.
            Failure::Api(error) if error.kind == ErrorKind::KeyReused => Self::Failed(last),
            Failure::Api(error) if last.failure.is_rejection() => Self::Rejected(error.clone()),
            // A rejection says nothing about earlier attempts: the token may have been revoked after one succeeded.
            // During an outage, the outcome of an earlier call with this key is also unknown.
            failure if may_have_happened || failure.is_retryable() => Self::UnknownOutcome { key: key.clone(), last },
            _ => Self::Failed(last),
        }
    }

    /// The error kind, if a frontend responded to the last attempt.
    pub fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Rejected(error) => Some(error.kind),
            Self::UnknownOutcome { last, .. } | Self::Failed(last) => last.failure.kind(),
            Self::FeedReset(_) => None,
        }
    }
}

impl From<Box<LastAttempt>> for Error {
    fn from(request: Box<LastAttempt>) -> Self {
        Self::Failed(request)
    }
}

impl From<Error> for Failure {
    /// Returns the failure of the last attempt.
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(error) => Self::Api(error),
            Error::UnknownOutcome { last, .. } | Error::Failed(last) => last.failure,
            Error::FeedReset(message) => Self::Broken(message),
        }
    }
}

/// The last attempt of a call that has failed.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct LastAttempt {
    /// Where it was sent.
    pub url: String,
    /// The `X-Request-Id` header, which all attempts of a call share. It also appears in the server logs.
    pub request_id: String,
    /// Why it failed.
    pub failure: Failure,
}

impl fmt::Display for LastAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { url, request_id, failure } = self;
        match failure {
            Failure::Refused(cause) => write!(f, "cannot connect to {url}: {cause} (request {request_id})"),
            _ => write!(f, "{url}: {failure} (request {request_id})"),
        }
    }
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub enum Failure {
    /// No connection could be opened, so the server did not see the request. The text is the OS error.
    #[error("refused")]
    Refused(String),
    /// The request timed out.
    #[error("timeout")]
    Timeout,
    /// The TLS handshake failed. The server did not see the request, and a retry does not help.
    #[error("{}", tls_text(.0))]
    Untrusted(#[doc(hidden)] rustls::Error),
    /// The connection broke, or the response is invalid.
    #[error("{0}")]
    Broken(String),
    /// A bazaar process responded with an error.
    #[error("{}", api_text(.0))]
    Api(ApiError),
    /// Something else responded, such as a proxy, or a stream has invalid content.
    #[error("status {status}: {text}")]
    Foreign {
        /// The HTTP status.
        status: u16,
        /// The start of its body.
        text: String,
    },
}

/// Describes a failed TLS handshake. An alert means that the server rejected us.
fn tls_text(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "not permitted without a certificate".into()
        }
        rustls::Error::AlertReceived(alert) => format!("not permitted with this certificate ({alert:?})"),
        _ => format!("TLS handshake failed: {error}"),
    }
}

/// Describes an error response from a bazaar process.
fn api_text(error: &ApiError) -> String {
    match error.kind {
        ErrorKind::Unauthenticated | ErrorKind::Forbidden => format!("not permitted: {}", error.message),
        _ => error.to_string(),
    }
}

impl Failure {
    /// Whether the process is up but a certificate or the token was rejected. A retry would fail the same way.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Untrusted(_))
            || matches!(self.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden))
    }

    /// Whether the same request may succeed later. Retrying a change is safe because it has an idempotency key.
    pub fn is_retryable(&self) -> bool {
        match (self, self.status()) {
            (Self::Untrusted(_), _) => false,
            // No HTTP status means that no usable response arrived, for example after a timeout or a lost connection.
            (_, None) => true,
            (_, Some(status)) => matches!(status, 408 | 429 | 502 | 503 | 504),
        }
    }

    /// The HTTP status code, or `None` if no response arrived.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Api(error) => Some(error.code),
            Self::Foreign { status, .. } => Some(*status),
            Self::Refused(_) | Self::Timeout | Self::Untrusted(_) | Self::Broken(_) => None,
        }
    }

    /// The error kind, if a bazaar process responded.
    pub fn kind(&self) -> Option<ErrorKind> {
        if let Self::Api(error) = self { Some(error.kind) } else { None }
    }

    /// Whether the response says that no attempt with this key has taken effect, and that none will. This does not
    /// depend on the error kind, because a newer server may add new ones.
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Api(error) if error.outcome == Some(CommitStatus::NotApplied)) && !self.is_retryable()
    }

    /// Whether a trade whose request failed in this way may still have happened.
    #[doc(hidden)]
    pub fn leaves_trade_unknown(&self, attempt: Attempt) -> bool {
        let may_be_retry = attempt == Attempt::MaybeRetry;
        match self {
            _ if self.is_rejection() => false,
            // The server did not see this attempt, so only an earlier attempt can have executed the trade.
            Self::Refused(_) | Self::Untrusted(_) => may_be_retry,
            // The frontend may have received the trade, so the outcome is unknown.
            Self::Timeout | Self::Broken(_) | Self::Foreign { .. } => true,
            Self::Api(error) => match error.code {
                // These statuses come from the leader, so only the outcome can confirm that nothing happened. It is
                // unknown if the change was accepted, but the token may no longer read its result. A plain `NotFound`
                // means that the server has no such route.
                404 | 409 | 412 | 422 if error.kind != ErrorKind::NotFound => true,
                // The server rejected this attempt and cannot know whether it was the first.
                ..500 => may_be_retry,
                // An earlier attempt may have been applied, even if this one was not.
                _ => may_be_retry || error.outcome != Some(CommitStatus::NotApplied),
            },
        }
    }
}

#[doc(hidden)]
impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        if let Some(reason) = handshake_failure(&error, error.is_connect()) {
            Self::Untrusted(reason.clone())
        } else if error.is_builder() {
            // An argument is not a valid header value. The frontend would reject it, so return the same error.
            Self::Api(ApiError::invalid(format!("cannot send the request: {}", root_cause(&error))))
        } else if error.is_timeout() {
            Self::Timeout
        } else if error.is_connect() {
            Self::Refused(root_cause(&error))
        } else {
            Self::Broken(root_cause(&error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api_failure(kind: ErrorKind) -> Failure {
        Failure::Api(ApiError::new(kind, "for a test"))
    }

    #[test]
    fn only_the_leaders_decision_rejects_a_change() {
        let key = IdempotencyKey::new("k").unwrap();
        let sent = |failure: &Failure| {
            Box::new(LastAttempt { url: String::new(), request_id: String::new(), failure: failure.clone() })
        };
        let not_applied = |kind| Failure::Api(ApiError::new(kind, "for a test").with_outcome(CommitStatus::NotApplied));
        let name = |last: &Failure, may_have_happened| match Error::of_change(&key, sent(last), may_have_happened) {
            Error::Rejected(_) => "rejected",
            Error::UnknownOutcome { key: named, .. } if named == key => "unknown",
            Error::Failed(_) => "failed",
            other => panic!("{other:?}"),
        };
        // The last failure, the error if no attempt may have been applied, and the error otherwise.
        for (last, expected) in [
            (not_applied(ErrorKind::InsufficientQuantity), ["rejected", "rejected"]),
            (not_applied(serde_json::from_str(r#""later_kind""#).unwrap()), ["rejected", "rejected"]),
            (not_applied(ErrorKind::Upgrading), ["unknown", "unknown"]),
            (not_applied(ErrorKind::KeyReused), ["failed", "failed"]),
            (api_failure(ErrorKind::Unauthenticated), ["failed", "unknown"]),
            (api_failure(ErrorKind::InvalidRequest), ["failed", "unknown"]),
            (api_failure(ErrorKind::NotFound), ["failed", "unknown"]),
            (api_failure(ErrorKind::Overloaded), ["unknown", "unknown"]),
            (Failure::Refused(String::new()), ["unknown", "unknown"]),
        ] {
            assert_eq!([name(&last, false), name(&last, true)], expected, "{last:?}");
        }
    }

    #[test]
    fn a_message_has_the_url_the_cause_and_the_request_id() {
        for (failure, expected) in [
            (Failure::Refused("unknown host".into()), "cannot connect to u: unknown host (request r)"),
            (Failure::Timeout, "u: timeout (request r)"),
            (Failure::Broken("reset".into()), "u: reset (request r)"),
            (Failure::Foreign { status: 502, text: "of a proxy".into() }, "u: status 502: of a proxy (request r)"),
        ] {
            let last = Box::new(LastAttempt { url: "u".into(), request_id: "r".into(), failure });
            assert_eq!(Error::from(last.clone()).to_string(), expected);
            let unknown = Error::of_change(&IdempotencyKey::new("k").unwrap(), last, true);
            assert_eq!(unknown.to_string(), format!("outcome unknown: {expected}; retry safely with the key 'k'"));
        }
    }

    #[test]
    fn an_error_chain_names_the_cause_once() {
        let last = Box::new(LastAttempt { url: "u".into(), request_id: "r".into(), failure: Failure::Timeout });
        for error in [Error::UnknownOutcome { key: IdempotencyKey::new("k").unwrap(), last: last.clone() }, last.into()]
        {
            assert_eq!(format!("{:#}", anyhow::Error::new(error)).matches("timeout").count(), 1);
        }
    }

    #[test]
    fn a_trade_failed_only_if_it_certainly_did_not_happen() {
        let api_failure = |kind, outcome| {
            let error = ApiError { outcome, ..ApiError::new(kind, "for a test") };
            Failure::Api(error).leaves_trade_unknown(Attempt::First)
        };
        assert!(api_failure(ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
        for kind in [ErrorKind::NoLeader, ErrorKind::Internal] {
            assert!(api_failure(kind, None) && !api_failure(kind, Some(CommitStatus::NotApplied)), "{kind:?}");
        }
        assert!(!api_failure(ErrorKind::InsufficientQuantity, Some(CommitStatus::NotApplied)));
        assert!(api_failure(ErrorKind::InsufficientQuantity, None));
        assert!(api_failure(ErrorKind::BasketNotFound, Some(CommitStatus::Unknown)));
        for status in [404, 502] {
            assert!(Failure::Foreign { status, text: "of a proxy".into() }.leaves_trade_unknown(Attempt::First));
        }
        assert!(
            Failure::Timeout.leaves_trade_unknown(Attempt::First)
                && Failure::Broken("reset".into()).leaves_trade_unknown(Attempt::First)
        );
        assert!(!Failure::Refused(String::new()).leaves_trade_unknown(Attempt::First));
        assert!(
            !Failure::Untrusted(rustls::CertificateError::UnknownIssuer.into()).leaves_trade_unknown(Attempt::First)
        );
    }

    #[test]
    fn a_refusal_that_never_reached_the_leader_leaves_only_a_retry_unknown() {
        for kind in [ErrorKind::NotFound, ErrorKind::InvalidRequest, ErrorKind::Unauthenticated] {
            let unknown = [Attempt::First, Attempt::MaybeRetry].map(|it| api_failure(kind).leaves_trade_unknown(it));
            assert_eq!(unknown, [false, true], "{kind:?}");
        }
        let no_leader = ApiError::new(ErrorKind::NoLeader, "for a test").with_outcome(CommitStatus::NotApplied);
        assert!(Failure::Api(no_leader).leaves_trade_unknown(Attempt::MaybeRetry));
    }

    #[test]
    fn a_rejected_certificate_or_token_is_a_denial() {
        let alert = |alert| Failure::Untrusted(rustls::Error::AlertReceived(alert));
        for (failure, text) in [
            (alert(AlertDescription::CertificateRequired), "not permitted without a certificate"),
            (alert(AlertDescription::UnknownCA), "not permitted with this certificate (UnknownCA)"),
            (api_failure(ErrorKind::Unauthenticated), "not permitted: for a test"),
            (api_failure(ErrorKind::Forbidden), "not permitted: for a test"),
        ] {
            assert_eq!((failure.is_denied(), failure.to_string().as_str()), (true, text));
        }
        assert!(!Failure::Timeout.is_denied() && !api_failure(ErrorKind::NotFound).is_denied());
    }
}
