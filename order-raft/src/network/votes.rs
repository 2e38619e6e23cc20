//! Turns this replica's vote responses into events.
//!
//! openraft responds to a candidate with yes or no, its own vote and the end of its log. The reason for a denial is
//! inferred from those.

use std::{
    collections::HashMap,
    mem::{Discriminant, discriminant},
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ReplicaId,
    status::events::{EventDetails, Refusal},
};
use openraft::raft::{VoteRequest, VoteResponse};

use crate::raft::{log_store::view::position, types::TypeConfig};

/// Identical vote responses within this window produce only one event. A candidate asks every few seconds.
const DEDUP_WINDOW: Duration = Duration::from_secs(60);

/// What a candidate asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Ballot {
    /// A pre-vote: whether it would get the vote. Raft persists nothing and keeps its term, so a partitioned replica
    /// cannot depose a working leader when it returns (Raft dissertation, section 9.6).
    PreVote,
    Vote,
}

/// The deduplication key of a response. It omits the numbers in a refusal, because the log keeps growing.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Reply {
    candidate: ReplicaId,
    term: u64,
    ballot: Ballot,
    refusal: Option<Discriminant<Refusal>>,
}

/// When this replica last sent each of its recent vote responses. A candidate that reaches only some replicas asks for
/// the same pre-vote repeatedly. If each response became an event, these would push all other events out of the
/// event log.
#[derive(Debug, Default)]
pub(super) struct RecentReplies {
    given_at: HashMap<Reply, Instant>,
}

impl RecentReplies {
    /// Records this replica's `response` to a candidate's `request`, and returns the event that describes it. Returns
    /// `None` if the same response was sent within `DEDUP_WINDOW`.
    pub(super) fn note(
        &mut self,
        request: &VoteRequest<TypeConfig>,
        response: &VoteResponse<TypeConfig>,
        ballot: Ballot,
        now: Instant,
    ) -> Option<EventDetails> {
        let candidate = request.vote.leader_id.voted_for.replica;
        let term = request.vote.leader_id.term;
        let refusal = refusal(request, response);
        self.given_at.retain(|_, given_at| now - *given_at < DEDUP_WINDOW);
        let reply = Reply { candidate, term, ballot, refusal: refusal.as_ref().map(discriminant) };
        if self.given_at.insert(reply, now).is_some() {
            return None;
        }
        let is_pre_vote = ballot == Ballot::PreVote;
        Some(match refusal {
            None => EventDetails::Voted { candidate, term, is_pre_vote },
            Some(refusal) => EventDetails::VoteRefused { candidate, term, is_pre_vote, refusal },
        })
    }
}

/// Infers why this replica denied a candidate's `request`, because Raft's `response` gives no reason. Returns `None` if
/// the vote was granted. If several reasons apply, returns the one that lasts longest.
fn refusal(request: &VoteRequest<TypeConfig>, response: &VoteResponse<TypeConfig>) -> Option<Refusal> {
    let asked = request.vote.leader_id;
    let own = response.vote.leader_id;
    if response.vote_granted {
        None
    } else if own.term > asked.term {
        Some(Refusal::LaterTerm { term: own.term })
    } else if own == asked {
        Some(Refusal::AlreadyWon)
    } else if own.term == asked.term {
        Some(Refusal::AlreadyVoted { candidate: own.voted_for.replica })
    } else if let Some(last) = response.last_log_id.filter(|last| Some(*last) > request.last_log_id) {
        Some(Refusal::NewerLog { last: position(last) })
    } else {
        Some(Refusal::HasLeader { leader: own.voted_for.replica })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{
        log_store::test_entries::log_id,
        types::{RaftId, Vote},
    };

    /// Replica 2 requests a vote for term 5. Its log ends at index 9.
    fn request() -> VoteRequest<TypeConfig> {
        VoteRequest::new(Vote::new(5, RaftId::initial(2)), Some(log_id(4, 9)))
    }

    fn refused(term: u64, voted_for: u64, last: u64) -> VoteResponse<TypeConfig> {
        VoteResponse::new(Vote::new(term, RaftId::initial(voted_for)), Some(log_id(4, last)), false)
    }

    #[test]
    fn each_refusal_names_its_reason() {
        for (response, reason) in [
            (refused(6, 3, 9), "term 6 has already begun"),
            (refused(5, 3, 9), "its vote in that term belongs to replica 3"),
            (refused(4, 3, 10), "its own log is newer, and ends with entry 10 of term 4"),
            (refused(5, 2, 10), "the request came late, and that replica has already won"),
            (refused(4, 3, 9), "it still considers replica 3 the leader"),
        ] {
            let event = RecentReplies::default().note(&request(), &response, Ballot::Vote, Instant::now()).unwrap();
            assert_eq!(event.to_string(), format!("refused replica 2 its vote for term 5: {reason}"));
        }
    }

    #[test]
    fn only_a_reply_of_the_same_ballot_candidate_and_term_is_a_duplicate() {
        let mut replies = RecentReplies::default();
        let mut event = |ballot, candidate, term| {
            let vote = Vote::new(term, RaftId::initial(candidate));
            replies.note(&VoteRequest::new(vote, None), &VoteResponse::new(vote, None, true), ballot, Instant::now())
        };
        let voted = |candidate, term, is_pre_vote| Some(EventDetails::Voted { candidate, term, is_pre_vote });
        assert_eq!(event(Ballot::PreVote, 2, 5), voted(2, 5, true));
        assert_eq!(event(Ballot::Vote, 2, 5), voted(2, 5, false));
        assert_eq!(event(Ballot::PreVote, 3, 5), voted(3, 5, true));
        assert_eq!(event(Ballot::Vote, 2, 6), voted(2, 6, false));
        assert_eq!(event(Ballot::Vote, 2, 6), None);
    }

    #[test]
    fn a_refusal_that_goes_on_is_one_event() {
        let mut replies = RecentReplies::default();
        let start = Instant::now();
        let mut is_news = |response, seconds| {
            replies.note(&request(), &response, Ballot::PreVote, start + Duration::from_secs(seconds)).is_some()
        };
        assert!(is_news(refused(4, 3, 10), 0));
        assert!((1..1_000).all(|second| !is_news(refused(4, 3, 10 + second), second)));
        assert!(is_news(refused(4, 3, 9), 1_000), "another reason");
        assert!(is_news(refused(4, 3, 10), 2_000), "a new occasion");
    }
}
