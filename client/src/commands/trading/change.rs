//! Sends a request with an idempotency key. However the command ends without the result, its error names the key.

use anyhow::{Result, bail};
use bazaar_protocol::ErrorKind;
use bazaar_server::process::output;
use bazaar_shop::IdempotencyKey;

use crate::{
    api::frontend::{fresh_key, sentence},
    context::Context,
    output::{
        Printer, Report,
        exit::{CliError, Exit, Failure},
        terminal::Signals,
    },
};

/// One trade, basket, return or change of a stock.
pub(crate) struct Change {
    pub(crate) key: IdempotencyKey,
    /// Whether the user chose the key, so that an earlier command may have sent it.
    may_be_retry: bool,
}

impl Change {
    /// Generates a key if the user gave none.
    pub(crate) fn new(key: Option<IdempotencyKey>) -> Self {
        Self { may_be_retry: key.is_some(), key: key.unwrap_or_else(fresh_key) }
    }

    /// Waits for the response to `request`, or for a signal. `explain` describes a failure of the process at `url`.
    pub(crate) async fn send<T>(
        &self,
        printer: Printer,
        signals: &mut Signals,
        url: &str,
        request: impl Future<Output = Result<T, Failure>>,
        explain: fn(&str, &Failure) -> String,
    ) -> Result<T, CliError> {
        // The note has the key, because a command that hangs may be killed without a chance to print it.
        let awaited = format!("a response from {url} (key {})", self.key);
        tokio::select! {
            biased;
            response = printer.wait_for(&awaited, request) => response.map_err(|failure| self.failed(&failure, &explain(url, &failure))),
            _ = signals.next() => Err(self.error(Exit::Interrupted, "outcome unknown (interrupted)")),
        }
    }

    /// [`Self::send`] for a command with one request.
    pub(crate) async fn send_to_frontend<T>(
        &self,
        context: &Context,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, CliError> {
        let mut signals = Signals::handle().map_err(|error| CliError::new(Exit::Failed, format!("{error:#}")))?;
        self.send(context.printer, &mut signals, context.frontend.choose().await, request, sentence).await
    }

    /// Prints the result, and fails like [`Self::check_printed`].
    pub(crate) fn print(&self, context: &Context, result: &impl Report) -> Result<()> {
        context.printer.print(result);
        self.check_printed()
    }

    /// Fails if the result could not be written. The exit code alone would suggest that nothing has happened.
    pub(crate) fn check_printed(&self) -> Result<()> {
        if output::failure().is_some() {
            bail!(self.error(Exit::Failed, "the request succeeded, but its result was not written"));
        }
        Ok(())
    }

    fn failed(&self, failure: &Failure, explanation: &str) -> CliError {
        if !failure.leaves_trade_unknown(self.may_be_retry) {
            // A rejection is stored under the key. The message for a reused key already says so, and no key reopens a hold.
            let no_hint =
                [ErrorKind::KeyReused, ErrorKind::HoldExpired, ErrorKind::BasketCancelled, ErrorKind::BasketConfirmed];
            let is_stored = self.may_be_retry && !failure.kind().is_some_and(|kind| no_hint.contains(&kind));
            let hint = if is_stored { "; use a new --key for another try" } else { "" };
            return CliError::caused_by(failure, format!("{explanation}{hint}"));
        }
        let what = match failure {
            Failure::Api(error) if error.kind == ErrorKind::OutcomeUnknown => "outcome unknown".to_owned(),
            // Their explanations advise another try without a word about the key.
            Failure::Broken(_) | Failure::Foreign { .. } => format!("outcome unknown ({failure})"),
            _ => format!("outcome unknown ({explanation})"),
        };
        let mut error = self.error(Exit::Unknown, &what);
        error.kind = failure.kind();
        error
    }

    fn error(&self, exit: Exit, what: &str) -> CliError {
        // Pasted into a shell, this must be the same key, and must not look like a flag.
        let key = self.key.as_str().replace('\'', r"'\''");
        let separator = if key.starts_with('-') { '=' } else { ' ' };
        let mut error = CliError::new(exit, format!("{what}; retry safely with --key{separator}'{key}'"));
        error.key = Some(self.key.clone());
        error
    }
}
