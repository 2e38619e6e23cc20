//! What a failed request says about a process, and what the operator should do about it.

use std::time::Duration;

use bazaar_protocol::{ErrorKind, api::LOST_CLUSTER_ADVICE, status::health::Blocker};

use crate::output::exit::Failure;

pub(super) const NOT_PERMITTED: &str = "not permitted";
/// How long a killed process may take to exit.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// How often a request is repeated after its connection broke.
const RETRIES_MAX: usize = 4;

/// Why a process needs the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    /// It refuses connections, so it is not running.
    Stopped,
    /// It does not answer: it hangs, or the network is interrupted.
    Silent,
    /// `bazaar cluster isolate` has cut it off from the other replicas.
    Isolated,
    /// It is a voter, but its data directory is empty.
    Empty,
    /// Its data directory is empty, and it is not a voter.
    New,
    /// Its data directory belongs to another cluster than those of the other replicas.
    OtherCluster,
    /// It runs, but one side does not accept the credentials of the other.
    NotPermitted,
}

/// Asks again if the connection broke: perhaps the process was just killed, and now refuses connections. Or it has
/// rejected the certificate so quickly that the HTTP client saw only the closed connection.
pub(super) async fn settled<T, F: Future<Output = Result<T, Failure>>>(ask: impl Fn() -> F) -> Result<T, Failure> {
    for _ in 0..RETRIES_MAX {
        match ask().await {
            Err(Failure::Broken(_)) => tokio::time::sleep(EXIT_TIME).await,
            response => return response,
        }
    }
    ask().await
}

/// What is wrong with a process after a failed request, or `None` if it answered.
pub(super) fn outage(failure: &Failure) -> Option<Outage> {
    match failure {
        Failure::Refused => Some(Outage::Stopped),
        Failure::Untrusted(_) => Some(Outage::NotPermitted),
        _ if matches!(failure.status(), Some(401 | 403)) => Some(Outage::NotPermitted),
        // The requests of the status are valid, unless they go without TLS to a listener that requires it.
        _ if failure.kind() == Some(ErrorKind::InvalidRequest) => Some(Outage::NotPermitted),
        _ if failure.status().is_none() => Some(Outage::Silent),
        _ => None,
    }
}

/// The failure as the status shows it.
pub(super) fn reason(failure: &Failure) -> String {
    // The text of these failures says so itself.
    let is_explicit = matches!(failure, Failure::Untrusted(rustls::Error::AlertReceived(_)))
        || matches!(failure.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden));
    if outage(failure) == Some(Outage::NotPermitted) && !is_explicit {
        format!("{NOT_PERMITTED} ({failure})")
    } else {
        failure.to_string()
    }
}

/// What the operator should do about a cluster that accepts no trades for this reason, and about these processes.
pub(super) fn next_steps(blocker: Option<Blocker>, outages: &[(String, Outage)]) -> Vec<String> {
    match blocker {
        Some(Blocker::NotBootstrapped) => {
            return vec![
                "check that their disks are mounted; if the cluster is new, create it with: bazaar init".into(),
            ];
        }
        Some(Blocker::LostCluster) => return vec![LOST_CLUSTER_ADVICE.into()],
        Some(Blocker::Leader | Blocker::Quorum | Blocker::Stalled | Blocker::NoSpace | Blocker::Frontend) | None => {}
    }
    let mut steps = Vec::new();
    if outages.iter().any(|(_, outage)| *outage == Outage::NotPermitted) {
        steps.push(
            "use the operator's configuration (--config) as a user who can read its key, or set --ca, --certificate \
             and --certificate-key; if only some processes refuse, check their clocks and certificates"
                .into(),
        );
    }
    let stopped = outages.iter().filter(|(_, outage)| *outage == Outage::Stopped).map(|(name, _)| name.as_str());
    let stopped: Vec<&str> = stopped.collect();
    if !stopped.is_empty() {
        steps.push(format!("start {}, for example with: bazaar cluster start", stopped.join(", ")));
    }
    for (name, outage) in outages {
        let short = name.trim_start_matches("replica-");
        match outage {
            Outage::Silent => {
                steps.push(format!(
                    "check the network to {name}, or restart it; in a local cluster: bazaar cluster restart {short}"
                ));
            }
            Outage::Isolated => steps.push(format!("reconnect {name} with: bazaar cluster heal")),
            // Without a majority, the cluster cannot change its members.
            Outage::Empty if !matches!(blocker, Some(Blocker::Quorum | Blocker::Stalled)) => {
                steps.push(format!("if {name} has lost its data, run: bazaar members replace {short}"));
            }
            Outage::New => steps.push(format!("to give {name} a vote, run: bazaar members add {short}")),
            Outage::OtherCluster => steps.push(format!(
                "{name} and another replica have the data of different clusters; find out which is the \
                 current one, and start all with its directories"
            )),
            Outage::Empty | Outage::Stopped | Outage::NotPermitted => {}
        }
    }
    match blocker {
        Some(Blocker::Quorum) if steps.is_empty() => {
            steps.push(
                "too many replicas have no usable data; check that their disks are mounted, or see: bazaar recover --help"
                    .into(),
            );
        }
        Some(Blocker::NoSpace) => steps.push("make space on the disks; trades then resume by themselves".into()),
        Some(Blocker::Stalled | Blocker::Leader) if outages.iter().any(|(_, outage)| *outage == Outage::Isolated) => {}
        Some(Blocker::Stalled) => steps.push("check the network between the replicas, and their disks".into()),
        Some(Blocker::Leader) => {
            steps.push(
                "if no leader is ready in a few seconds, check the network between the replicas, and their disks"
                    .into(),
            );
        }
        _ => {}
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_problem_has_a_next_step() {
        let steps = |blocker, outages: &[(&str, Outage)]| {
            let outages: Vec<_> = outages.iter().map(|(name, outage)| ((*name).to_owned(), *outage)).collect();
            next_steps(blocker, &outages).join("\n")
        };
        let stopped = Outage::Stopped;
        let silent = Outage::Silent;
        let empty = Outage::Empty;
        assert_eq!(steps(None, &[]), "");
        assert_eq!(
            steps(None, &[("replica-1", stopped), ("replica-2", silent), ("replica-3", empty), ("catalog", stopped)]),
            "start replica-1, catalog, for example with: bazaar cluster start\n\
             check the network to replica-2, or restart it; in a local cluster: bazaar cluster restart 2\n\
             if replica-3 has lost its data, run: bazaar members replace 3"
        );
        assert!(steps(Some(Blocker::NotBootstrapped), &[("catalog", stopped)]).contains("bazaar init"));
        assert!(!steps(Some(Blocker::LostCluster), &[("replica-1", empty)]).contains("bazaar init"));
        assert!(steps(Some(Blocker::Leader), &[("replica-3", stopped)]).contains("start replica-3"));
        assert!(steps(None, &[("replica-4", Outage::New)]).ends_with("bazaar members add 4"));
        assert_eq!(steps(Some(Blocker::Stalled), &[]), "check the network between the replicas, and their disks");
        let no_data = steps(Some(Blocker::Quorum), &[("replica-1", empty), ("replica-2", empty)]);
        assert!(no_data.contains("bazaar recover") && !no_data.contains("replace"), "{no_data}");
    }

    #[tokio::test]
    async fn a_process_that_was_just_killed_is_asked_again() {
        let responses = std::cell::RefCell::new(vec![Failure::Refused, Failure::Broken("reset".into())]);
        let response = settled(|| std::future::ready(Err::<(), _>(responses.borrow_mut().pop().unwrap()))).await;
        assert_eq!(response, Err(Failure::Refused));
    }
}
