//! Errors of requests and commands, and their exit codes.

use std::process::ExitCode;

use bazaar_protocol::{ApiError, CommitStatus, ErrorKind};
use bazaar_server::CallError;
use bazaar_shop::IdempotencyKey;
use rustls::AlertDescription;
use serde_json::{Map, Value, json};

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Failure {
    /// The server refused the connection.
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
    /// Something else answered, such as a proxy.
    #[error("status {status}: {text}")]
    Foreign {
        status: u16,
        /// The start of its body.
        text: String,
    },
}

/// Describes a failed TLS handshake, and says which flags to check. An alert means that the server has rejected us.
fn tls_text(error: &rustls::Error) -> String {
    let next = "use the operator's --config, or check --certificate";
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            format!("not permitted without a certificate; {next}")
        }
        rustls::Error::AlertReceived(alert) => format!("not permitted with this certificate ({alert:?}); {next}"),
        _ => format!("TLS handshake failed: {error}; check --config and --ca"),
    }
}

/// Describes an error response of a bazaar process. If access was denied, the text also says which flags to check.
fn api_text(error: &ApiError) -> String {
    let why = &error.message;
    match error.kind {
        ErrorKind::Unauthenticated => format!("not permitted: {why}; check --token or BAZAAR_TOKEN"),
        ErrorKind::Forbidden => format!("not permitted: {why}; check --token and --certificate"),
        _ => error.to_string(),
    }
}

impl Failure {
    /// Whether the process runs, but a certificate or the token was not accepted. A retry would fail in the same way.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Untrusted(_))
            || matches!(self.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden))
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

    /// Whether a trade whose request failed in this way may still have happened. `may_be_retry` says whether an earlier
    /// request may have had the same idempotency key.
    pub fn leaves_trade_unknown(&self, may_be_retry: bool) -> bool {
        match self {
            // The server did not see this attempt, so only an earlier attempt can have made the trade.
            Self::Refused | Self::Untrusted(_) => may_be_retry,
            // The frontend may have received the trade, so the outcome is unknown.
            Self::Timeout | Self::Broken(_) | Self::Foreign { .. } => true,
            Self::Api(error) => match error.code {
                // These rejections are final, because a leader has looked up the key. The exception is a plain
                // `NotFound`, which means that the server lacks the route.
                404 | 409 | 412 | 422 if error.kind != ErrorKind::NotFound => false,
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
    /// Classifies an error of the HTTP client in the same way as the servers classify theirs.
    fn from(error: reqwest::Error) -> Self {
        match CallError::from(error) {
            CallError::Refused => Self::Refused,
            CallError::Timeout => Self::Timeout,
            CallError::Untrusted(text) => Self::Untrusted(text),
            CallError::Broken(text) => Self::Broken(text),
            CallError::Api(error) => Self::Api(error),
        }
    }
}

/// How a command ended. [`Exit::meaning`] explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success,
    Failed,
    Usage,
    Unavailable,
    Unknown,
    Refused,
    Interrupted,
}

impl Exit {
    /// All variants, ordered by exit code.
    pub const ALL: [Self; 7] =
        [Self::Success, Self::Failed, Self::Usage, Self::Unavailable, Self::Unknown, Self::Refused, Self::Interrupted];

    /// The exit code of the process.
    pub fn code(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Unavailable => 3,
            Self::Unknown => 4,
            Self::Refused => 5,
            Self::Interrupted => 130,
        }
    }

    /// Explains the exit code in one line, for the help.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failed => "a check failed, or another error occurred",
            Self::Usage => "invalid arguments; nothing was done",
            Self::Unavailable => "the cluster or a process is unavailable; try again",
            Self::Unknown => "the outcome of a trade is unknown; retry it with the same key",
            Self::Refused => {
                "rejected by the cluster, for example: not permitted, not found, not enough left, key already used"
            }
            Self::Interrupted => "interrupted by Ctrl-C, SIGTERM or SIGHUP",
        }
    }

    /// Returns the exit code for an error. A [`CliError`] in the error decides first, and then a failed request among
    /// its causes. All other errors get [`Self::Failed`].
    pub fn of(error: &anyhow::Error) -> Self {
        let explicit = error.downcast_ref::<CliError>().map(|error| error.exit);
        let request = || error.chain().find_map(|cause| cause.downcast_ref::<Failure>()).map(Self::from);
        explicit.or_else(request).unwrap_or(Self::Failed)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        exit.code().into()
    }
}

impl From<&Failure> for Exit {
    /// Chooses the exit code of a command that ends because of this failed request.
    fn from(failure: &Failure) -> Self {
        match failure {
            Failure::Refused | Failure::Timeout | Failure::Broken(_) => Self::Unavailable,
            Failure::Api(error) => Self::from(error),
            // A proxy answers with these statuses when it cannot reach the frontend, so a later attempt may succeed.
            Failure::Foreign { status: 502..=504, .. } => Self::Unavailable,
            Failure::Untrusted(rustls::Error::AlertReceived(_)) => Self::Refused,
            Failure::Foreign { .. } | Failure::Untrusted(_) => Self::Failed,
        }
    }
}

impl From<&ApiError> for Exit {
    /// Chooses the exit code for an error response, mostly by its HTTP status. 504 means that the outcome is unknown.
    /// 421 means that the request has reached the wrong process, which is temporary unless that is in another cluster.
    fn from(error: &ApiError) -> Self {
        match error.code {
            504 => Self::Unknown,
            421 if error.kind == ErrorKind::WrongCluster => Self::Refused,
            421 | 429 | 503 => Self::Unavailable,
            400..500 => Self::Refused,
            _ => Self::Failed,
        }
    }
}

/// An error with an exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    exit: Exit,
    /// What the cluster answered, if a request caused the error.
    pub kind: Option<ErrorKind>,
    /// The idempotency key with which the command can be repeated safely.
    pub key: Option<IdempotencyKey>,
    /// The details of a rejection, for JSON output: `available`, `price` and `lines`.
    pub fields: Box<Map<String, Value>>,
    message: String,
}

impl CliError {
    /// Creates an error with this exit code and message, and without details of a request.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, kind: None, key: None, fields: Box::default(), message: message.into() }
    }

    /// Creates an error with this message. The exit code, the kind and the details of a rejection come from `failure`.
    pub fn caused_by(failure: &Failure, message: impl Into<String>) -> Self {
        let sent = if let Failure::Api(error) = failure { json!(error) } else { Value::Null };
        let fields = ["available", "price", "lines"].map(|name| Some((name.to_owned(), sent.get(name)?.clone())));
        Self {
            kind: failure.kind(),
            fields: Box::new(fields.into_iter().flatten().collect()),
            ..Self::new(Exit::from(failure), message)
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};

    use super::*;

    fn answered(kind: ErrorKind) -> Failure {
        Failure::Api(ApiError::new(kind, "for a test"))
    }

    #[test]
    fn codes_are_unique_and_only_success_is_0() {
        let codes: std::collections::BTreeSet<u8> = Exit::ALL.into_iter().map(Exit::code).collect();
        assert_eq!(codes.len(), Exit::ALL.len());
        assert!(Exit::ALL.into_iter().all(|exit| (exit.code() == 0) == (exit == Exit::Success)));
    }

    #[test]
    fn a_failed_request_determines_the_code_also_below_a_context() {
        let code = |failure: Failure| Exit::of(&Err::<(), _>(failure).context("what failed").unwrap_err());
        assert_eq!(code(Failure::Refused), Exit::Unavailable);
        assert_eq!(code(answered(ErrorKind::NoQuorum)), Exit::Unavailable);
        assert_eq!(code(answered(ErrorKind::OutcomeUnknown)), Exit::Unknown);
        assert_eq!(code(answered(ErrorKind::InsufficientQuantity)), Exit::Refused);
        assert_eq!(code(answered(ErrorKind::Internal)), Exit::Failed);
    }

    #[test]
    fn an_explicit_code_wins_over_the_failed_request_and_other_errors_are_failures() {
        let error = anyhow::Error::new(Failure::Timeout).context(CliError::new(Exit::Unknown, "outcome unknown"));
        assert_eq!((Exit::of(&error), Exit::of(&anyhow!("other"))), (Exit::Unknown, Exit::Failed));
    }

    #[test]
    fn a_trade_failed_only_if_it_certainly_did_not_happen() {
        let answered = |kind, outcome| {
            let error = ApiError { outcome, ..ApiError::new(kind, "for a test") };
            Failure::Api(error).leaves_trade_unknown(false)
        };
        assert!(answered(ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
        for kind in [ErrorKind::NoLeader, ErrorKind::Internal] {
            assert!(answered(kind, None) && !answered(kind, Some(CommitStatus::NotApplied)), "{kind:?}");
        }
        assert!(!answered(ErrorKind::InsufficientQuantity, None));
        for status in [404, 502] {
            assert!(Failure::Foreign { status, text: "of a proxy".into() }.leaves_trade_unknown(false));
        }
        assert!(
            Failure::Timeout.leaves_trade_unknown(false) && Failure::Broken("reset".into()).leaves_trade_unknown(false)
        );
        assert!(!Failure::Refused.leaves_trade_unknown(false));
        assert!(!Failure::Untrusted(rustls::CertificateError::UnknownIssuer.into()).leaves_trade_unknown(false));
    }
}
