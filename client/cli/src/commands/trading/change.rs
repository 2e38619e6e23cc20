//! Sends a write, such as a trade, so that the user can always retry it safely.
//!
//! After a timeout or Ctrl-C, the outcome of a write is unknown, so the error includes the idempotency key. Retrying
//! with that key applies the change at most once.

use anyhow::{Result, bail};
use bazaar_protocol::{Attempt, ClusterId, ErrorKind, text::shell_word};
use bazaar_runtime::process::output;
use bazaar_shop::{IdempotencyKey, values::InvalidValue};
use serde::Serialize;
use stock_bazaar::{Reply, new_key};

use crate::{
    api::frontend::sentence,
    context::Context,
    output::{
        Printer, Report,
        exit::{CliError, Exit, Failure},
        terminal::Signals,
    },
};

/// One write that a command sends: a trade, a basket, a return or a stock change.
pub(crate) struct Change {
    pub(crate) key: IdempotencyKey,
    /// If the user supplied the key, an earlier command may already have sent this request.
    attempt: Attempt,
}

/// The result of a write, as a command prints it.
#[derive(Serialize)]
pub(crate) struct Changed<'a, T> {
    #[serde(flatten)]
    pub(crate) data: &'a T,
    /// Whether an earlier request with the same key already applied this change.
    pub(crate) replayed: bool,
    cluster_id: &'a Option<ClusterId>,
    /// The key of this write. A basket's own key is that of the request that created it.
    #[serde(skip)]
    pub(crate) key: &'a IdempotencyKey,
}

impl Change {
    /// Parses `--key`. A server would reject some keys as a header, such as a blank one. That would leave the outcome
    /// unknown, and no retry could settle it.
    pub(crate) fn parse_key(text: &str) -> Result<IdempotencyKey, InvalidValue> {
        IdempotencyKey::from_header(text.trim())?;
        IdempotencyKey::new(text)
    }

    /// Starts a write with the user's key, or with a generated one.
    pub(crate) fn new(key: Option<IdempotencyKey>) -> Self {
        Self { attempt: Attempt::retry_if(key.is_some()), key: key.unwrap_or_else(new_key) }
    }

    /// Waits for the response to `request`, which goes to the process at `url`. A signal such as Ctrl-C ends the wait.
    /// If the outcome is unknown, the error includes the key for a retry. `explain` turns a failure into a message.
    pub(crate) async fn send<T>(
        &self,
        printer: Printer,
        signals: &mut Signals,
        url: &str,
        request: impl Future<Output = Result<T, impl Into<Failure>>>,
        explain: fn(&str, &Failure) -> String,
    ) -> Result<T, CliError> {
        // Include the key in the "waiting" note, because a hung command may be killed before it prints an error.
        let awaited = format!("a response from {url} (key {})", self.key);
        tokio::select! {
            biased;
            response = printer.wait_for(&awaited, request) => response.map_err(Into::into).map_err(|failure| self.failed(&failure, &explain(url, &failure))),
            _ = signals.next() => Err(self.error(Exit::Interrupted, "outcome unknown: interrupted")),
        }
    }

    /// Waits for a request to the frontend, as [`Self::send`] does. It installs the signal handlers itself, so it suits
    /// a command that sends only one write.
    pub(crate) async fn send_to_frontend<T>(
        &self,
        context: &Context,
        request: impl Future<Output = Result<T, stock_bazaar::Error>>,
    ) -> Result<T, CliError> {
        let mut signals = Signals::handle().map_err(|error| CliError::new(Exit::Failed, format!("{error:#}")))?;
        self.send(context.printer, &mut signals, context.frontend.choose().await, request, sentence).await
    }

    /// Prints the result of the write. Fails if the output could not be written; see [`Self::check_printed`].
    pub(crate) fn print<T>(&self, context: &Context, reply: &Reply<T>) -> Result<()>
    where
        for<'a> Changed<'a, T>: Report,
    {
        let Reply { data, replayed, cluster_id, .. } = reply;
        context.printer.print(&Changed { data, replayed: *replayed, cluster_id, key: &self.key });
        self.check_printed()
    }

    /// Fails if the result could not be written to stdout. The error says that the request succeeded, because the exit
    /// code alone would suggest that nothing happened.
    pub(crate) fn check_printed(&self) -> Result<()> {
        if output::failure().is_some() {
            bail!(self.error(Exit::Failed, "the request succeeded, but its result was not written"));
        }
        Ok(())
    }

    /// Builds the error for a failed write. If the write may have happened anyway, the error says to retry with the
    /// same key. If it was rejected under a user-supplied key, the error usually suggests a new key.
    fn failed(&self, failure: &Failure, explanation: &str) -> CliError {
        if !failure.leaves_trade_unknown(self.attempt) {
            // A rejection is stored under its key, so the same key would be rejected again. The hint is left out if the
            // server's message already gives it, or if the hold has ended or changed, which no key can undo.
            let no_hint = [
                ErrorKind::KeyReused,
                ErrorKind::HoldExpired,
                ErrorKind::BasketCancelled,
                ErrorKind::BasketConfirmed,
                ErrorKind::BasketChanged,
            ];
            let is_stored =
                self.attempt == Attempt::MaybeRetry && !failure.kind().is_some_and(|kind| no_hint.contains(&kind));
            let hint = if is_stored { "; use a new --key to try again" } else { "" };
            return CliError::caused_by(failure, format!("{explanation}{hint}"));
        }
        let what = match failure {
            // The usual explanations of these failures suggest a next step, such as a retry, which is unsafe without
            // the key.
            Failure::Api(error) if error.kind == ErrorKind::OutcomeUnknown => error.reason().to_owned(),
            Failure::Api(error) => format!("outcome unknown: {}", error.reason()),
            Failure::Broken(_) | Failure::Foreign { .. } | Failure::Timeout => format!("outcome unknown: {failure}"),
            Failure::Refused(_) | Failure::Untrusted(_) => format!("outcome unknown ({explanation})"),
        };
        let mut error = self.error(Exit::Unknown, &what);
        error.kind = failure.kind();
        error
    }

    /// An error that says `what` happened and how to retry with the same key.
    fn error(&self, exit: Exit, what: &str) -> CliError {
        // A key that starts with `-` is attached with `=` so that it is not parsed as a flag.
        let separator = if self.key.as_str().starts_with('-') { '=' } else { ' ' };
        let key = shell_word(self.key.as_str());
        let mut error = CliError::new(exit, format!("{what}; retry safely with --key{separator}{key}"));
        error.key = Some(self.key.clone());
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_times_out_has_an_unknown_outcome_and_names_its_key() {
        let change = Change::new(None);
        let error = change.failed(&Failure::Timeout, "try again");
        let message = format!("outcome unknown: {}; retry safely with --key {}", Failure::Timeout, change.key);
        assert_eq!((error.to_string(), error.key.as_ref()), (message, Some(&change.key)));
        assert_eq!(Exit::of(&error.into()), Exit::Unknown);
    }
}
