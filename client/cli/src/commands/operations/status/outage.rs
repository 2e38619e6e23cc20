//! What the response to one request says about a process.

use std::time::Duration;

use bazaar_protocol::{
    ErrorKind,
    api::Health,
    status::health::{Absence, CatalogProblem},
};

use crate::output::exit::{Failure, with_hint};

/// How long a killed process may take to exit.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// Maximum number of retries after a broken connection.
const RETRIES_MAX: usize = 4;

/// Why a process needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    /// The process refuses connections, so it is not running.
    Stopped,
    /// The process does not respond: it hangs, or the network is interrupted.
    Silent,
    /// `bazaar cluster isolate` has cut the replica off from the other replicas.
    Isolated,
    /// The replica is a voter, but its data directory is empty.
    Empty,
    /// The replica has an empty data directory, and is not a voter.
    New,
    /// The replica's data directory belongs to a different cluster from that of most replicas.
    OtherCluster,
    /// The process runs, but one side rejects the other's credentials.
    NotPermitted,
}

impl Outage {
    /// Returns what a replica's health response shows, or `None` if it shows no outage.
    pub(super) fn of_replica(response: &Result<Health, Failure>) -> Option<Self> {
        match response {
            Ok(health) if health.has_no_data() => Some(Self::Empty),
            Ok(health) if health.isolated => Some(Self::Isolated),
            Ok(_) => None,
            Err(failure) => outage(failure).or(Some(Self::Silent)),
        }
    }
}

/// Sends a request and retries it up to [`RETRIES_MAX`] times while the connection breaks.
///
/// A broken connection does not show what is wrong. The process may just have been killed, and will then refuse the
/// next connection. Or the process has rejected our certificate so quickly that the HTTP client saw only the closed
/// connection.
pub(super) async fn settled<T, F: Future<Output = Result<T, Failure>>>(ask: impl Fn() -> F) -> Result<T, Failure> {
    for _ in 0..RETRIES_MAX {
        match ask().await {
            Err(Failure::Broken(_)) => tokio::time::sleep(EXIT_TIME).await,
            response => return response,
        }
    }
    ask().await
}

/// Returns what a failed request shows about a process. Returns `None` if the process accepted our credentials and
/// responded with an error, for example because it is not ready.
pub(super) fn outage(failure: &Failure) -> Option<Outage> {
    match failure {
        Failure::Refused(_) => Some(Outage::Stopped),
        Failure::Untrusted(_) => Some(Outage::NotPermitted),
        _ if matches!(failure.status(), Some(401 | 403)) => Some(Outage::NotPermitted),
        // This command sends only valid requests. So "invalid" means that a request went without TLS to a listener that
        // requires TLS.
        _ if failure.kind() == Some(ErrorKind::InvalidRequest) => Some(Outage::NotPermitted),
        _ if failure.status().is_none() => Some(Outage::Silent),
        _ => None,
    }
}

/// Classifies a request that got no useful response.
pub(super) fn absence(failure: &Failure) -> Absence {
    match outage(failure) {
        Some(Outage::NotPermitted) => Absence::Denied(reason(failure)),
        Some(Outage::Silent) => Absence::Silent(reason(failure)),
        _ => Absence::Down(reason(failure)),
    }
}

/// Classifies a failed readiness check of the catalog.
pub(super) fn catalog_problem(failure: &Failure) -> CatalogProblem {
    match outage(failure) {
        Some(_) => CatalogProblem::Absent(absence(failure)),
        None => CatalogProblem::NotReady(reason(failure)),
    }
}

pub(super) const NOT_PERMITTED: &str = "not permitted";

/// Describes why a request failed. Adds "not permitted" if the credentials are the cause and the failure does not say
/// so.
pub(super) fn reason(failure: &Failure) -> String {
    let is_explicit = matches!(failure, Failure::Untrusted(rustls::Error::AlertReceived(_)))
        || matches!(failure.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden));
    if outage(failure) == Some(Outage::NotPermitted) && !is_explicit {
        format!("{NOT_PERMITTED} ({})", with_hint(failure))
    } else {
        with_hint(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_that_was_just_killed_is_asked_again() {
        let responses = std::cell::RefCell::new(vec![Failure::Refused(String::new()), Failure::Broken("reset".into())]);
        let response = settled(|| std::future::ready(Err::<(), _>(responses.borrow_mut().pop().unwrap()))).await;
        assert_eq!(response, Err(Failure::Refused(String::new())));
    }
}
