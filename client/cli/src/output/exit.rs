//! Command errors and their exit codes.

use std::process::ExitCode;

use bazaar_protocol::{ApiError, ErrorKind};
use bazaar_shop::IdempotencyKey;
use serde_json::{Map, Value, json};
pub use stock_bazaar::Failure;

/// Suggests the flags to check if access was denied. The library's messages cannot, because they serve all
/// applications.
pub fn flags_to_check(failure: &Failure) -> Option<&'static str> {
    match (failure, failure.kind()) {
        (Failure::Untrusted(rustls::Error::AlertReceived(_)), _) => {
            Some("use the operator's --config, or check --certificate")
        }
        (Failure::Untrusted(_), _) => Some("check --config and --ca"),
        (_, Some(ErrorKind::Unauthenticated)) => Some("check --token or BAZAAR_TOKEN"),
        (_, Some(ErrorKind::Forbidden)) => Some("check --token and --certificate"),
        _ => None,
    }
}

/// Describes a failed request, with the flags to check if access was denied.
pub fn with_hint(failure: &Failure) -> String {
    flags_to_check(failure).map_or_else(|| failure.to_string(), |flags| format!("{failure}; {flags}"))
}

/// How a command ended. [`Exit::meaning`] explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success = 0,
    Failed = 1,
    Usage = 2,
    Unavailable = 3,
    Unknown = 4,
    Refused = 5,
    Interrupted = 130,
}

impl Exit {
    /// All variants, ordered by exit code.
    pub const ALL: [Self; 7] =
        [Self::Success, Self::Failed, Self::Usage, Self::Unavailable, Self::Unknown, Self::Refused, Self::Interrupted];

    /// The exit code of the process.
    pub fn code(self) -> u8 {
        self as u8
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
            Self::Interrupted => {
                "interrupted by Ctrl-C, SIGTERM or SIGHUP. A command with nothing to clean up ends with 143 after SIGTERM, \
                 and with 129 after SIGHUP"
            }
        }
    }

    /// Returns the exit code for an error. A [`CliError`] in the error takes precedence, followed by a failed request
    /// among its causes. All other errors get [`Self::Failed`].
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
    /// Chooses the exit code for a failed request.
    fn from(failure: &Failure) -> Self {
        match failure {
            Failure::Refused(_) | Failure::Timeout | Failure::Broken(_) => Self::Unavailable,
            Failure::Api(error) => Self::from(error),
            // A proxy responds with these statuses when it cannot reach the frontend, so a later attempt may succeed.
            Failure::Foreign { status: 502..=504, .. } => Self::Unavailable,
            Failure::Untrusted(rustls::Error::AlertReceived(_)) => Self::Refused,
            Failure::Foreign { .. } | Failure::Untrusted(_) => Self::Failed,
        }
    }
}

impl From<&ApiError> for Exit {
    /// Chooses the exit code for an error response, mostly by its HTTP status. 504 means that the outcome is unknown.
    /// 421 means that the request reached the wrong process, which is temporary unless that is in another cluster.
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
    /// The cluster's response, if a request caused the error.
    pub kind: Option<ErrorKind>,
    /// The idempotency key with which the command can be retried safely.
    pub key: Option<IdempotencyKey>,
    /// The details of a rejection, for JSON output: `available`, `price` and `lines`.
    pub fields: Box<Map<String, Value>>,
    message: String,
}

impl CliError {
    /// Creates an error with this exit code and message but no request details.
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

    /// Turns this error into a refusal with a more helpful message, for a command that knows it has changed nothing.
    #[must_use]
    pub fn refused(self, message: String) -> Self {
        Self { exit: Exit::Refused, key: None, message, ..self }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};

    use super::*;

    fn api_failure(kind: ErrorKind) -> Failure {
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
        assert_eq!(code(Failure::Refused(String::new())), Exit::Unavailable);
        assert_eq!(code(api_failure(ErrorKind::NoQuorum)), Exit::Unavailable);
        assert_eq!(code(api_failure(ErrorKind::OutcomeUnknown)), Exit::Unknown);
        assert_eq!(code(api_failure(ErrorKind::InsufficientQuantity)), Exit::Refused);
        assert_eq!(code(api_failure(ErrorKind::Internal)), Exit::Failed);
        assert_eq!(code(api_failure(ErrorKind::WrongCluster)), Exit::Refused);
        assert_eq!(code(api_failure(ErrorKind::NotLeader)), Exit::Unavailable);
        assert_eq!(
            code(Failure::Untrusted(rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA))),
            Exit::Refused
        );
        let of_proxy = [501, 502, 504, 505].map(|status| code(Failure::Foreign { status, text: String::new() }));
        assert_eq!(of_proxy, [Exit::Failed, Exit::Unavailable, Exit::Unavailable, Exit::Failed]);
    }

    #[test]
    fn an_explicit_code_wins_over_the_failed_request_and_other_errors_are_failures() {
        let error = anyhow::Error::new(Failure::Timeout).context(CliError::new(Exit::Unknown, "outcome unknown"));
        assert_eq!((Exit::of(&error), Exit::of(&anyhow!("other"))), (Exit::Unknown, Exit::Failed));
    }
}
