//! When to retry a failed request. [`Bazaar`](crate::Bazaar) does this automatically; call [`retrying`] on a client
//! without retries if you need to count the attempts.

use std::{
    future::Future,
    time::{Duration, Instant},
};

use crate::error::Failure;

/// The maximum backoff, excluding jitter. A failover takes less time than this.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The initial backoff, unless the server specifies one. It doubles with every attempt.
const WAIT_FIRST: Duration = Duration::from_millis(25);
/// The backoff doubles at most this many times.
const DOUBLINGS_MAX: u32 = 6;

/// Returns the backoff after a failed attempt, or `None` if a retry cannot help or would start after `budget` is
/// exhausted. `attempt` is 1-based, and `elapsed` is measured from the start of the first attempt.
fn wait_after(failure: &Failure, attempt: u32, elapsed: Duration, budget: Duration) -> Option<Duration> {
    if !failure.is_retryable() {
        return None;
    }
    // On 503, a frontend asks for a one-second delay (`Retry-After`). Otherwise, back off exponentially.
    let is_asked_to_wait = matches!(failure, Failure::Api(error) if error.code == 503);
    let grown = WAIT_FIRST * 2u32.pow((attempt - 1).min(DOUBLINGS_MAX));
    let wait = if is_asked_to_wait { WAIT_MAX } else { grown.min(WAIT_MAX) };
    if elapsed + wait < budget { Some(wait) } else { None }
}

/// Adds up to half of `wait` as jitter, so that clients that failed together do not retry together.
pub(crate) fn with_jitter(wait: Duration) -> Duration {
    wait.mul_f64(rand::random_range(1.0..=1.5))
}

/// The result of a request, with retry statistics.
#[derive(Debug)]
pub struct Attempted<T> {
    /// The result of the last attempt.
    pub result: Result<T, Failure>,
    /// Attempts after the first.
    pub retries: u64,
    /// Time from the start of the first attempt to the end of the last.
    pub elapsed: Duration,
}

/// Calls `send` until the request succeeds, fails with a non-retryable error, or exhausts the time `budget`.
pub async fn retrying<T, E: Into<Failure>, Fut>(budget: Duration, mut send: impl FnMut() -> Fut) -> Attempted<T>
where
    Fut: Future<Output = Result<T, E>>,
{
    let start = Instant::now();
    let mut attempt = 1;
    loop {
        let result = send().await.map_err(Into::into);
        let elapsed = start.elapsed();
        let wait = result.as_ref().err().and_then(|failure| wait_after(failure, attempt, elapsed, budget));
        let Some(wait) = wait else { return Attempted { result, retries: u64::from(attempt - 1), elapsed } };
        tokio::time::sleep(with_jitter(wait)).await;
        attempt += 1;
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{ApiError, ErrorKind};

    use super::*;

    const BUDGET: Duration = Duration::from_secs(60);

    fn api_failure(kind: ErrorKind) -> Failure {
        Failure::Api(ApiError::new(kind, "for a test"))
    }

    #[test]
    fn temporary_failures_are_retried() {
        for failure in [
            Failure::Refused(String::new()),
            Failure::Timeout,
            Failure::Broken("reset".into()),
            api_failure(ErrorKind::NoLeader),
            api_failure(ErrorKind::OutcomeUnknown),
            Failure::Foreign { status: 408, text: String::new() },
            Failure::Foreign { status: 429, text: String::new() },
            Failure::Foreign { status: 503, text: String::new() },
            Failure::Foreign { status: 502, text: "Bad Gateway".into() },
        ] {
            assert!(wait_after(&failure, 1, Duration::ZERO, BUDGET).is_some(), "{failure:?}");
        }
    }

    #[test]
    fn final_failures_are_not_retried() {
        for kind in [
            ErrorKind::InvalidRequest,
            ErrorKind::StockNotFound,
            ErrorKind::InsufficientQuantity,
            ErrorKind::KeyReused,
            ErrorKind::Internal,
        ] {
            assert_eq!(wait_after(&api_failure(kind), 1, Duration::ZERO, BUDGET), None, "{kind:?}");
        }
        let untrusted = Failure::Untrusted(rustls::CertificateError::UnknownIssuer.into());
        assert_eq!(wait_after(&untrusted, 1, Duration::ZERO, BUDGET), None);
    }

    #[test]
    fn an_overloaded_server_chooses_the_wait() {
        let wait = |kind| wait_after(&api_failure(kind), 1, Duration::ZERO, BUDGET);
        assert_eq!(wait(ErrorKind::Overloaded), Some(Duration::from_secs(1)));
        assert_eq!(wait(ErrorKind::OutcomeUnknown), Some(WAIT_FIRST));
    }

    #[test]
    fn waits_grow_to_the_cap_and_end_with_the_budget() {
        let wait = |attempt| wait_after(&Failure::Refused(String::new()), attempt, Duration::ZERO, BUDGET);
        assert_eq!(wait(1), Some(Duration::from_millis(25)));
        assert_eq!(wait(2), Some(Duration::from_millis(50)));
        assert_eq!(wait(1_000_000), Some(WAIT_MAX));
        assert_eq!(wait_after(&Failure::Refused(String::new()), 1, BUDGET, BUDGET), None);
        assert_eq!(wait_after(&Failure::Refused(String::new()), 1, Duration::ZERO, Duration::ZERO), None);
    }

    #[tokio::test]
    async fn waiting_leaves_room_for_only_a_few_attempts() {
        let mut attempts = 0;
        let fail = || {
            attempts += 1;
            async { Err::<(), _>(Failure::Timeout) }
        };
        let Attempted { retries, elapsed, .. } = retrying(2 * WAIT_FIRST + WAIT_FIRST / 2, fail).await;
        assert!(attempts <= 2 && retries == attempts - 1, "{attempts} attempts, {retries} retries");
        assert!(retries == 0 || elapsed >= WAIT_FIRST, "{elapsed:?}");
    }

    #[test]
    fn jitter_adds_up_to_half() {
        let waits = [(); 100].map(|()| with_jitter(WAIT_MAX));
        assert!(waits.iter().all(|wait| (WAIT_MAX..=WAIT_MAX * 3 / 2).contains(wait)), "{waits:?}");
        assert!(waits.iter().any(|wait| *wait != waits[0]));
    }
}
