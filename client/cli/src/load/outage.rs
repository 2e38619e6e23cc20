//! Notices when a load gets no responses, so that it can tell the user and give up.

use std::time::{Duration, Instant};

use crate::{api::OUTAGE_TIMEOUT, output::SILENCE_MAX};

/// Retries stop up to this long before their budget is used up, if the next backoff would exceed it.
const LAST_BACKOFF: Duration = Duration::from_secs(1);

/// Tracks how long one kind of request has gone without a response. Errors such as `no_leader` do not count as one.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// When the cluster last responded.
    responded_at: Option<Instant>,
    /// The start of the oldest request that has failed since.
    failing_since: Option<Instant>,
    is_announced: bool,
}

impl Outage {
    /// Records that the cluster has responded, which ends the outage.
    pub(super) fn end(&mut self, now: Instant) {
        *self = Self { responded_at: Some(now), ..Self::default() };
    }

    /// Whether to tell the user that a request which was `sent` at that time is waiting. True once per outage.
    pub(super) fn should_announce(&mut self, sent: Instant, now: Instant) -> bool {
        now - self.start(sent) >= SILENCE_MAX && !std::mem::replace(&mut self.is_announced, true)
    }

    /// Records that a request which was `sent` at that time has failed despite its retries. Returns whether the load
    /// should give up, because each further request would only wait as long.
    pub(super) fn note_failure(&mut self, sent: Instant, now: Instant) -> bool {
        let start = self.start(sent);
        self.failing_since = Some(start);
        now - start + LAST_BACKOFF >= OUTAGE_TIMEOUT
    }

    /// When the outage began, if it includes a request that was `sent` at that time.
    fn start(&self, sent: Instant) -> Instant {
        let oldest = self.failing_since.map_or(sent, |since| since.min(sent));
        self.responded_at.map_or(oldest, |at| at.max(oldest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_gives_up_when_no_client_has_had_a_response_for_one_timeout() {
        let origin = Instant::now();
        let at = |second| origin + Duration::from_secs(second);
        for (situation, response, failures, gives_up) in [
            ("one request is refused", 0, &[(30, 30)][..], false),
            ("one request times out", 0, &[(30, 40)], true),
            ("another client has had a response meanwhile", 35, &[(30, 40)], false),
            ("requests are refused for a while", 0, &[(30, 30), (35, 35)], false),
            ("an older request fails later", 0, &[(35, 35), (30, 40)], true),
            ("the retries end one backoff early", 0, &[(30, 39)], true),
            ("the retries end earlier still", 0, &[(30, 38)], false),
            ("requests are refused for a whole timeout", 0, &[(30, 30), (35, 35), (40, 40)], true),
        ] {
            let mut outage = Outage::default();
            outage.end(at(response));
            let results: Vec<_> = failures.iter().map(|&(sent, now)| outage.note_failure(at(sent), at(now))).collect();
            assert_eq!(results.last(), Some(&gives_up), "{situation}");
        }
    }

    #[test]
    fn each_outage_is_announced_once() {
        let origin = Instant::now();
        let at = |second| origin + Duration::from_secs(second);
        let mut outage = Outage::default();
        assert!(!outage.should_announce(at(0), at(1) - Duration::from_millis(1)));
        assert_eq!([0, 1, 4].map(|now| outage.should_announce(at(0), at(now))), [false, true, false]);
        outage.end(at(5));
        assert_eq!([5, 7].map(|now| outage.should_announce(at(0), at(now))), [false, true]);
    }
}
