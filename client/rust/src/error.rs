//! Why a request has failed, and what that means for a change.

use bazaar_protocol::{
    ApiError, Attempt, CommitStatus, ErrorKind,
    connection::{handshake_failure, root_cause},
};
use bazaar_shop::IdempotencyKey;
use rustls::AlertDescription;

/// How a change has failed, or why a [`Feed`](crate::Feed) has no next item.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Error {
    /// The change has not happened, and never will under this key. To try again, use a new key.
    #[error("{0}")]
    Rejected(ApiError),
    /// The change may have happened, or still may. Repeat the call with the same key until it has another result.
    #[error("outcome unknown ({cause}); retry safely with the key '{key}'")]
    UnknownOutcome {
        key: IdempotencyKey,
        /// Why the last attempt has failed.
        cause: Box<Failure>,
    },
    /// This call has changed nothing, for example because the token or the request is invalid. That says nothing about
    /// earlier calls with the same key. Correct the cause, and keep the key, unless it was reused.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The cursor of a feed belongs to another cluster, for example after a restore. Discard what you have derived from
    /// the feed. If you go on reading, it begins again with its first item.
    #[error("{0}")]
    FeedReset(String),
}

impl Error {
    /// Decides what the caller of a change may conclude. `last` is the failure of the last attempt, and
    /// `may_have_happened` says whether any attempt of the call may have been applied.
    pub(crate) fn of_change(key: &IdempotencyKey, last: Failure, may_have_happened: bool) -> Self {
        match last {
            // The key belongs to another request of the caller, which may well have succeeded.
            Failure::Api(ref error) if error.kind == ErrorKind::KeyReused => Self::Failed(last),
            Failure::Api(ref error) if !last.leaves_trade_unknown(Attempt::MaybeRetry) => Self::Rejected(error.clone()),
            // A refusal says nothing about earlier attempts: a token can be revoked after one that has succeeded. And
            // in an outage, nobody can say what has become of an earlier call with this key.
            _ if may_have_happened || last.is_retryable() => {
                Self::UnknownOutcome { key: key.clone(), cause: Box::new(last) }
            }
            _ => Self::Failed(last),
        }
    }

    /// The kind of the error, if a frontend has answered the last attempt.
    pub fn kind(&self) -> Option<ErrorKind> {
        Failure::from(self.clone()).kind()
    }
}

impl From<Error> for Failure {
    /// Returns the failure of the last attempt.
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(error) => Self::Api(error),
            Error::UnknownOutcome { cause, .. } => *cause,
            Error::Failed(failure) => failure,
            Error::FeedReset(message) => Self::Broken(message),
        }
    }
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Failure {
    /// No connection could be opened, so the server did not see the request.
    #[error("refused")]
    Refused,
    /// No response in time.
    #[error("timeout")]
    Timeout,
    /// The TLS handshake failed. The server did not see the request, and a retry does not help.
    #[error("{}", tls_text(.0))]
    Untrusted(rustls::Error),
    /// The connection broke, or the response is not valid.
    #[error("{0}")]
    Broken(String),
    /// A bazaar process answered with an error.
    #[error("{}", api_text(.0))]
    Api(ApiError),
    /// Something else answered, such as a proxy, or a stream has invalid content.
    #[error("status {status}: {text}")]
    Foreign {
        status: u16,
        /// The start of its body.
        text: String,
    },
}

/// Describes a failed TLS handshake. An alert means that the server has rejected us.
fn tls_text(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "not permitted without a certificate".into()
        }
        rustls::Error::AlertReceived(alert) => format!("not permitted with this certificate ({alert:?})"),
        _ => format!("TLS handshake failed: {error}"),
    }
}

/// Describes an error response of a bazaar process.
fn api_text(error: &ApiError) -> String {
    match error.kind {
        ErrorKind::Unauthenticated | ErrorKind::Forbidden => format!("not permitted: {}", error.message),
        _ => error.to_string(),
    }
}

impl Failure {
    /// Whether the process runs, but a certificate or the token was not accepted. A retry would fail in the same way.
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
            Self::Refused | Self::Timeout | Self::Untrusted(_) | Self::Broken(_) => None,
        }
    }

    /// The kind of the error, if a bazaar process answered.
    pub fn kind(&self) -> Option<ErrorKind> {
        if let Self::Api(error) = self { Some(error.kind) } else { None }
    }

    /// Whether a trade whose request failed in this way may still have happened.
    pub fn leaves_trade_unknown(&self, attempt: Attempt) -> bool {
        let may_be_retry = attempt == Attempt::MaybeRetry;
        match self {
            // The server did not see this attempt, so only an earlier attempt can have made the trade.
            Self::Refused | Self::Untrusted(_) => may_be_retry,
            // The frontend may have received the trade, so the outcome is unknown.
            Self::Timeout | Self::Broken(_) | Self::Foreign { .. } => true,
            Self::Api(error) => match error.code {
                // These rejections are final, because a leader has looked up the key. The exception is a plain
                // `NotFound`, which means that the server lacks the route. And the outcome is unknown if the change was
                // accepted, but the token may no longer read its result.
                404 | 409 | 412 | 422 if error.kind != ErrorKind::NotFound => {
                    error.outcome == Some(CommitStatus::Unknown)
                }
                // The leader has found that the basket or order belongs to another token, so nothing has happened.
                403 if error.outcome == Some(CommitStatus::NotApplied) => false,
                // The server has refused this attempt, and cannot know whether it was the first one.
                ..500 => may_be_retry,
                // An earlier attempt may have been applied, even if this one was not.
                _ => may_be_retry || error.outcome != Some(CommitStatus::NotApplied),
            },
        }
    }
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        if let Some(reason) = handshake_failure(&error, error.is_connect()) {
            Self::Untrusted(reason.clone())
        } else if error.is_builder() {
            // An argument does not fit into a header. The frontend would refuse it, so this gets the same error.
            Self::Api(ApiError::invalid(format!("cannot send the request: {}", root_cause(&error))))
        } else if error.is_timeout() {
            Self::Timeout
        } else if error.is_connect() {
            Self::Refused
        } else {
            Self::Broken(root_cause(&error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(kind: ErrorKind) -> Failure {
        Failure::Api(ApiError::new(kind, "for a test"))
    }

    #[test]
    fn only_the_leaders_decision_rejects_a_change() {
        let key = IdempotencyKey::new("k").unwrap();
        let name = |last: &Failure, may_have_happened| match Error::of_change(&key, last.clone(), may_have_happened) {
            Error::Rejected(_) => "rejected",
            Error::UnknownOutcome { key: named, .. } if named == key => "unknown",
            Error::Failed(_) => "failed",
            other => panic!("{other:?}"),
        };
        // The last failure, the error if no attempt may have been applied, and the error otherwise.
        for (last, expected) in [
            (answered(ErrorKind::InsufficientQuantity), ["rejected", "rejected"]),
            (answered(ErrorKind::KeyReused), ["failed", "failed"]),
            (answered(ErrorKind::Unauthenticated), ["failed", "unknown"]),
            (answered(ErrorKind::InvalidRequest), ["failed", "unknown"]),
            (answered(ErrorKind::NotFound), ["failed", "unknown"]),
            (answered(ErrorKind::Overloaded), ["unknown", "unknown"]),
            (Failure::Refused, ["unknown", "unknown"]),
        ] {
            assert_eq!([name(&last, false), name(&last, true)], expected, "{last:?}");
        }
    }

    #[test]
    fn a_trade_failed_only_if_it_certainly_did_not_happen() {
        let answered = |kind, outcome| {
            let error = ApiError { outcome, ..ApiError::new(kind, "for a test") };
            Failure::Api(error).leaves_trade_unknown(Attempt::First)
        };
        assert!(answered(ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
        for kind in [ErrorKind::NoLeader, ErrorKind::Internal] {
            assert!(answered(kind, None) && !answered(kind, Some(CommitStatus::NotApplied)), "{kind:?}");
        }
        assert!(!answered(ErrorKind::InsufficientQuantity, None));
        assert!(answered(ErrorKind::BasketNotFound, Some(CommitStatus::Unknown)));
        for status in [404, 502] {
            assert!(Failure::Foreign { status, text: "of a proxy".into() }.leaves_trade_unknown(Attempt::First));
        }
        assert!(
            Failure::Timeout.leaves_trade_unknown(Attempt::First)
                && Failure::Broken("reset".into()).leaves_trade_unknown(Attempt::First)
        );
        assert!(!Failure::Refused.leaves_trade_unknown(Attempt::First));
        assert!(
            !Failure::Untrusted(rustls::CertificateError::UnknownIssuer.into()).leaves_trade_unknown(Attempt::First)
        );
    }
}
