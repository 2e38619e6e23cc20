//! Sends invalidations to the frontends.

use std::time::Duration;

use bazaar_domain::internal::InvalidationAck;
use bazaar_service::{RequestContext, RequestId, telemetry::traces::Span};

use crate::{catalog::Catalog, ledger::SendInvalidation, metrics::PUSH_RETRIES};

/// Short enough to send a lost invalidation again before the lease expires.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Sends an invalidation to one frontend until it is acknowledged, or the acknowledgement is no longer needed.
pub(crate) async fn push(catalog: &Catalog, send: SendInvalidation) {
    let url = catalog.caller.url(&send.address, "/invalidation");
    let mut is_logged = false;
    let context = RequestContext::current();
    let span = Span::call("invalidate", context.as_ref().and_then(|context| context.trace.clone()));
    let context = context.map(|context| context.within(span.as_ref()));
    let id = context.as_ref().map(|context| &context.id);
    while catalog.read().awaits_ack(&send) {
        let sent = catalog.caller.post::<_, InvalidationAck>(&url, &send.batch, ATTEMPT_TIMEOUT, id);
        let response = match &context {
            Some(context) => context.scope(sent).await,
            None => sent.await,
        };
        match response {
            Ok(ack) if catalog.update(|ledger, now| ledger.acknowledge(ack, now)) => return,
            // The frontend has restarted or is in another session (R7). The wait ends when it subscribes with its next
            // session, or when the recorded lease expires.
            Ok(ack) => tracing::debug!(address = send.address, ?ack, "ignored an outdated acknowledgement"),
            Err(error) if !is_logged => {
                is_logged = true;
                let (address, request) = (&send.address, id.map(RequestId::as_str));
                tracing::warn!(
                    request,
                    address,
                    %error,
                    "a frontend does not acknowledge an invalidation; trades wait until its lease expires"
                );
            }
            Err(_) => {}
        }
        PUSH_RETRIES.counter().increment(1);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
