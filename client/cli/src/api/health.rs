//! Asks the replicas for their health, and builds the [`Overview`] from which commands take the leader and the quorum.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bazaar_protocol::{
    ApiError, ErrorKind, ReplicaId,
    api::Health,
    status::health::{Absence, Overview, ReplicaReport},
};
use bazaar_runtime::CallError;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    OUTAGE_TIMEOUT,
    admin::{Replica, must_be_permitted},
};
use crate::output::{
    Printer,
    exit::{CliError, Exit, Failure, with_hint},
    hint,
};

/// How long a killed process may take to exit.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// Maximum number of retries after a broken connection.
const RETRIES_MAX: usize = 4;
/// How long to wait until all replicas are up to date, while they respond and have a leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A replica counts as caught up if it has applied all but this many entries of the leader's log.
const LAG_ENTRIES_MAX: u64 = 100;

/// Asks all `replicas` at once, and waits for each of them, for up to two seconds.
pub async fn overview(replicas: &[Replica]) -> Overview {
    combine(replicas, ask(replicas).await)
}

/// Like [`overview`], but fails if the replicas deny access.
pub async fn permitted_overview(replicas: &[Replica]) -> Result<Overview, CliError> {
    let responses = ask(replicas).await;
    must_be_permitted(&responses)?;
    Ok(combine(replicas, responses))
}

async fn ask(replicas: &[Replica]) -> Vec<Result<Health, Failure>> {
    let ask = async |it: &Replica| if it.is_paused { Err(Failure::Timeout) } else { settled(|| it.health()).await };
    join_all(replicas.iter().map(ask)).await
}

fn combine(replicas: &[Replica], responses: Vec<Result<Health, Failure>>) -> Overview {
    let reports = replicas.iter().zip(responses).map(|(replica, response)| {
        let why = |failure| absence(&failure, replica.is_paused).unwrap_or_else(|| Absence::Down(reason(&failure)));
        ReplicaReport { id: replica.id, health: response.map_err(why) }
    });
    Overview::new(reports.collect())
}

/// Returns the first replica to respond that it accepts trades, or else why there is none.
///
/// Unlike [`overview`], this does not wait for a replica that hangs. In return it cannot compare terms, so for a moment
/// after an election it may name the old leader.
pub async fn first_leader(replicas: &[Replica]) -> Result<&Replica, String> {
    let mut why = "there is no leader".to_owned();
    let mut healths: FuturesUnordered<_> = replicas.iter().map(async |it| (it, it.health().await)).collect();
    while let Some((replica, health)) = healths.next().await {
        match health {
            Ok(health) if health.accepts_trades() => return Ok(replica),
            Err(failure) if failure.is_denied() => {
                why = format!("replica {} may be the leader: {}", replica.id, with_hint(&failure))
            }
            Ok(_) | Err(_) => {}
        }
    }
    Err(why)
}

/// Fails if `bazaar cluster isolate` has cut off one of the replicas. Commands check this before they wait for all
/// replicas to catch up, because an isolated replica never would.
pub fn must_be_connected(overview: &Overview) -> Result<(), CliError> {
    let Some(Health { id, .. }) = overview.healths().find(|health| health.isolated) else { return Ok(()) };
    let heal = hint::command("cluster heal");
    Err(CliError::new(Exit::Unavailable, format!("replica {id} is isolated; reconnect it with: {heal}")))
}

/// Keeps those `replicas` that vote. The configuration may also list removed ones, and ones that were never added.
pub async fn voters(mut replicas: Vec<Replica>) -> Vec<Replica> {
    let overview = overview(&replicas).await;
    replicas.retain(|replica| overview.voters().contains(&replica.id));
    replicas
}

/// Waits until there is a leader and all other [`voters`] have caught up with it, and says so if that takes a while. Returns the
/// leader's id. Fails after [`OUTAGE_TIMEOUT`] without a leader or with a silent replica.
pub async fn wait_healthy(printer: Printer, replicas: &[Replica]) -> Result<ReplicaId> {
    wait_healthy_within(printer, replicas, OUTAGE_TIMEOUT, CATCH_UP_TIMEOUT).await
}

async fn wait_healthy_within(
    printer: Printer,
    replicas: &[Replica],
    outage_max: Duration,
    total_max: Duration,
) -> Result<ReplicaId> {
    let waiting = async {
        let began = Instant::now();
        let mut complete_at = began;
        loop {
            let overview = permitted_overview(replicas).await?;
            must_be_connected(&overview)?;
            let absent = overview.voters().iter().find_map(|id| Some((id, overview.absence(*id)?)));
            let problem = match (absent, overview.ready_leader()) {
                (Some((id, why)), _) => format!("no response from replica {id} ({})", why.reason()),
                (None, None) => "there is no leader".to_owned(),
                (None, Some(leader)) => {
                    let is_behind =
                        |it: &Health| Some(it.applied.unwrap_or(0) + LAG_ENTRIES_MAX) < leader.last_log_index;
                    let mut voters = overview.healths().filter(|it| overview.voters().contains(&it.id));
                    let laggard = voters.find(|it| it.leader != Some(leader.id) || is_behind(it));
                    let Some(laggard) = laggard else { return Ok(leader.id) };
                    if overview.may_vote(laggard.id) {
                        complete_at = Instant::now();
                    }
                    format!("replica {} has not caught up", laggard.id)
                }
            };
            if complete_at.elapsed() >= outage_max || began.elapsed() >= total_max {
                let message = format!("the cluster is not healthy after {} s: {problem}", began.elapsed().as_secs());
                bail!(CliError::new(Exit::Unavailable, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    printer.wait_for("a healthy cluster", waiting).await
}

/// Sends a request and retries it up to [`RETRIES_MAX`] times while the connection breaks.
///
/// A broken connection does not show what is wrong. The process may just have been killed, and will then refuse the
/// next connection. Or the process has rejected our certificate so quickly that the HTTP client saw only the closed
/// connection.
pub(crate) async fn settled<T, F: Future<Output = Result<T, Failure>>>(ask: impl Fn() -> F) -> Result<T, Failure> {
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
pub(crate) fn absence(failure: &Failure, is_paused: bool) -> Option<Absence> {
    if is_paused { Some(Absence::Paused) } else { call_error(failure).absence(reason(failure)) }
}

/// Converts the client library's error to that of the servers, which the dashboard classifies in the same way.
fn call_error(failure: &Failure) -> CallError {
    match failure.clone() {
        Failure::Refused(_) => CallError::Refused,
        Failure::Timeout => CallError::Timeout,
        Failure::Untrusted(error) => CallError::Untrusted(error),
        Failure::Broken(text) => CallError::Broken(text),
        Failure::Api(error) => CallError::Api(error),
        Failure::Foreign { status: 401 | 403, text } => CallError::Api(ApiError::new(ErrorKind::Forbidden, text)),
        Failure::Foreign { text, .. } => CallError::Api(ApiError::new(ErrorKind::Internal, text)),
    }
}

/// Describes why a request failed. Adds "not permitted" if the credentials are the cause and the failure does not say
/// so.
pub(crate) fn reason(failure: &Failure) -> String {
    let is_explicit = matches!(failure, Failure::Untrusted(rustls::Error::AlertReceived(_)))
        || matches!(failure.kind(), Some(ErrorKind::Unauthenticated | ErrorKind::Forbidden));
    if matches!(call_error(failure).absence(String::new()), Some(Absence::Denied(_))) && !is_explicit {
        format!("not permitted ({})", with_hint(failure))
    } else {
        with_hint(failure)
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::api::Role;

    use super::*;
    use crate::{
        output::terminal::Format,
        testing::{NEVER, in_time, member, replica, responding},
    };

    #[tokio::test]
    async fn a_wait_for_a_healthy_cluster_gives_up_and_says_what_is_missing() {
        let leader = Health { last_log_index: Some(500), applied: Some(500), ..member(1) };
        let follower = |id, lag| Health { applied: Some(500 - lag), ..member(id) };
        let wait = async |first: &Health, third: Option<Health>, [outage_max, total_max]: [Duration; 2]| {
            let replicas = [
                replica(1, responding("/health", first)).await,
                replica(2, responding("/health", follower(2, 0))).await,
                replica(3, third.map(|health| responding("/health", health)).unwrap_or_default()).await,
            ];
            in_time(wait_healthy_within(Printer::new(Format::Json, false), &replicas, outage_max, total_max)).await
        };
        let (outage, catch_up) = ([Duration::ZERO, NEVER], [NEVER, Duration::ZERO]);
        assert_eq!(wait(&leader, Some(follower(3, LAG_ENTRIES_MAX)), outage).await.unwrap(), 1);
        for (first, third, limits, problem) in [
            (&leader, None, outage, "no response from replica 3 (status 404"),
            (&Health { role: Role::Follower, ..member(1) }, Some(follower(3, 0)), outage, "there is no leader"),
            (&leader, Some(follower(3, LAG_ENTRIES_MAX + 1)), catch_up, "replica 3 has not caught up"),
            (&leader, Some(Health { leader: None, ..follower(3, 0) }), catch_up, "replica 3 has not caught up"),
        ] {
            let error = wait(first, third, limits).await.unwrap_err();
            let why = error.to_string();
            assert!(why.starts_with("the cluster is not healthy after ") && why.contains(problem), "{why}");
            assert_eq!(Exit::of(&error), Exit::Unavailable);
        }
    }

    #[tokio::test]
    async fn a_process_whose_connections_keep_breaking_is_given_up_and_may_still_run() {
        let attempts = std::cell::Cell::new(0);
        let ask = || {
            attempts.set(attempts.get() + 1);
            std::future::ready(Err::<(), _>(Failure::Broken("reset".into())))
        };
        let failure = in_time(settled(ask)).await.unwrap_err();
        assert_eq!(
            (attempts.get(), absence(&failure, false)),
            (1 + RETRIES_MAX, Some(Absence::Silent("reset".into())))
        );
    }

    #[tokio::test]
    async fn a_process_that_was_just_killed_is_asked_again() {
        let responses = std::cell::RefCell::new(vec![Failure::Refused(String::new()), Failure::Broken("reset".into())]);
        let response = settled(|| std::future::ready(Err::<(), _>(responses.borrow_mut().pop().unwrap()))).await;
        assert_eq!(response, Err(Failure::Refused(String::new())));
    }

    #[test]
    fn a_reason_says_once_that_access_was_denied() {
        let api = |kind| Failure::Api(ApiError::new(kind, "no"));
        for (failure, mentions) in [
            (Failure::Untrusted(rustls::Error::AlertReceived(rustls::AlertDescription::CertificateRequired)), 1),
            (Failure::Untrusted(rustls::CertificateError::UnknownIssuer.into()), 1),
            (Failure::Foreign { status: 403, text: "no".into() }, 1),
            (api(ErrorKind::Forbidden), 1),
            (api(ErrorKind::NoLeader), 0),
            (Failure::Timeout, 0),
        ] {
            assert_eq!(reason(&failure).matches("not permitted").count(), mentions, "{failure:?}");
            assert!(reason(&failure).contains(&with_hint(&failure)), "{failure:?}");
        }
    }

    #[test]
    fn a_process_that_times_out_may_still_run() {
        assert!(matches!(absence(&Failure::Timeout, false), Some(Absence::Silent(_))));
        assert!(matches!(absence(&Failure::Refused(String::new()), false), Some(Absence::Down(_))));
    }
}
