//! The leader's proposer: puts requests into log entries, and responds when the entries are applied and released.
//!
//! Each log entry costs a round trip and an fsync on a quorum. One entry per request would limit throughput, but
//! waiting for a batch to fill would slow down a single client. So the proposer batches only under load: a request is
//! proposed immediately if the pipeline has capacity. Otherwise it waits, and shares the next entry.
//!
//! [`Proposer`] makes these decisions without I/O: it takes an event and returns effects. [`task`] feeds it the events,
//! and executes the effects. [`clock`] supplies the time that is written into each entry. Sizes are counted in *items*:
//! a trade is one item, and a basket has one for each line.
//!
//! ```text
//! request --> queue --> proposed --> applied --> response
//!             waits     waits for    waits until no cache
//!             for room  a quorum     has the old quantity
//! ```
//!
//! For example, eight entries are in flight, which is the limit, when requests A, B and C arrive. They wait in the
//! queue. As soon as one entry is applied, the three are proposed together, and become entry 42. Applying it yields one
//! decision for each operation. When [`crate::catalog_sync`] releases index 42, each request gets its decisions.
//!
//! # Invariants
//!
//! - Every request gets one response: its decisions, "overloaded" or "outcome unknown".
//! - "Overloaded" means that nothing was proposed. After a proposal, a failure is always reported as "outcome unknown",
//!   because another leader may still commit the entry.
//! - A request is never split between entries, and every queue is bounded.
//!
//! Start with [`Proposer::step`].

pub mod clock;
pub mod task;

use std::collections::{BTreeMap, VecDeque};

use bazaar_protocol::limits::BATCH_TRADES_MAX;
use bazaar_shop::order::Decision;

/// The maximum number of entries that are proposed but not applied yet. Further requests wait, and share an entry.
const PROPOSALS_IN_FLIGHT_MAX: usize = 8;
/// While this many items (trades, or lines of baskets) are proposed but not applied, only small requests are proposed.
/// Two full entries keep the replicas busy. More would only delay other requests, heartbeats and health checks.
const PROPOSED_ITEMS_MAX: usize = 2 * BATCH_TRADES_MAX;
/// A request with at most this many items is small, and may overtake larger ones that are waiting for capacity. The
/// limit is so low that small requests alone cannot reach [`PROPOSED_ITEMS_MAX`], so large ones never starve.
const SMALL_REQUEST_ITEMS_MAX: usize = 256;
/// The maximum number of items (trades, or lines of baskets) in all pending requests.
pub(crate) const PENDING_ITEMS_MAX: usize = 262_144;

/// Identifies a request within one process.
pub type RequestKey = u64;
/// Identifies a proposal within one process.
pub type ProposalKey = u64;

/// The input of [`Proposer::step`].
#[derive(Debug)]
pub enum ProposerEvent {
    /// A request arrived with this many operations. `items` is its size: a trade counts as one, and a basket as the
    /// number of its lines.
    Submit { request: RequestKey, operations: usize, items: usize },
    /// A proposal's entry was committed and applied, with one decision per operation.
    Applied { proposal: ProposalKey, index: u64, decisions: Vec<Decision> },
    /// Raft returned an error for a proposal. Its entry may still be committed by another leader.
    ProposalFailed { proposal: ProposalKey },
    /// The entries up to this index are released: no cache has older quantities, so their requests may be acknowledged.
    Released(u64),
    /// This replica has started (true) or stopped (false) leading, or leads in a new term. Requests whose entries are
    /// applied but not released get the response "outcome unknown".
    Leading(bool),
}

/// The output of [`Proposer::step`].
#[derive(Debug, PartialEq, Eq)]
pub enum ProposerEffect {
    /// Propose one entry with the items of these requests, in order.
    Propose { proposal: ProposalKey, requests: Vec<RequestKey> },
    /// Respond with one decision per operation.
    Respond { request: RequestKey, index: u64, decisions: Vec<Decision> },
    /// Respond that the outcome is unknown.
    Unknown { request: RequestKey },
    /// Respond that too many requests are waiting. Nothing was proposed.
    Overloaded { request: RequestKey },
}

/// A pending request. The proposer knows only its size; the task keeps its operations.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    request: RequestKey,
    operations: usize,
    items: usize,
}

/// An applied entry awaiting release, with the decisions for all its requests in order.
#[derive(Debug)]
struct Applied {
    requests: Vec<Waiting>,
    decisions: Vec<Decision>,
}

/// Decides which requests share a log entry, and when each request gets its response. It does no I/O.
#[derive(Debug, Default)]
pub struct Proposer {
    /// Requests waiting for an entry.
    queue: VecDeque<Waiting>,
    /// Requests whose entries are proposed but not applied.
    proposed: BTreeMap<ProposalKey, Vec<Waiting>>,
    /// Applied entries that are not released, by index.
    applied: BTreeMap<u64, Applied>,
    /// Items in `queue`, `proposed` and `applied` together.
    items: usize,
    leading: bool,
    /// The highest log index whose requests may be acknowledged, because no cache has older quantities.
    released: u64,
    next_proposal: ProposalKey,
}

impl Proposer {
    /// Handles an event and returns what the caller must do: the entries to propose and the responses to send.
    pub fn step(&mut self, event: ProposerEvent) -> Vec<ProposerEffect> {
        let mut effects = Vec::new();
        match event {
            ProposerEvent::Submit { request, operations, items } => {
                // A request may take at most half of the remaining capacity. So when the queue fills up, large batches
                // are rejected first, and single trades are still admitted.
                if items > (PENDING_ITEMS_MAX - self.items) / 2 {
                    return vec![ProposerEffect::Overloaded { request }];
                }
                self.items += items;
                self.queue.push_back(Waiting { request, operations, items });
            }
            ProposerEvent::Applied { proposal, index, decisions } => {
                let requests = self.proposed.remove(&proposal).unwrap_or_default();
                if self.leading {
                    // The outcome is final, but a cache may still show the old quantity. So keep the entry until it is
                    // released, and respond only then (lease rule R5).
                    self.applied.insert(index, Applied { requests, decisions });
                } else {
                    // A replica that is not the leader releases no entries, so it responds with "outcome unknown"
                    // immediately.
                    self.give_up(requests, &mut effects);
                }
            }
            ProposerEvent::ProposalFailed { proposal } => {
                let requests = self.proposed.remove(&proposal).unwrap_or_default();
                self.give_up(requests, &mut effects);
            }
            ProposerEvent::Released(index) => self.released = index,
            ProposerEvent::Leading(leading) => {
                // Only a leader learns of releases, so the applied entries could wait forever. Respond to their
                // requests with "outcome unknown". The senders retry with the same keys, and get the stored outcomes
                // from the current leader.
                self.leading = leading;
                self.released = 0;
                for (_, entry) in std::mem::take(&mut self.applied) {
                    self.give_up(entry.requests, &mut effects);
                }
            }
        }
        self.respond_to_released(&mut effects);
        self.form_entries(&mut effects);
        effects
    }

    /// The index of the oldest applied entry awaiting release; `None` if there is none.
    pub fn waits_for(&self) -> Option<u64> {
        self.applied.first_key_value().map(|(index, _)| *index)
    }

    /// Responds to these requests with "outcome unknown" and frees their capacity.
    fn give_up(&mut self, requests: Vec<Waiting>, effects: &mut Vec<ProposerEffect>) {
        for waiting in requests {
            self.items -= waiting.items;
            effects.push(ProposerEffect::Unknown { request: waiting.request });
        }
    }

    /// Responds to the requests of all released entries. Each request gets the decisions about its own operations.
    fn respond_to_released(&mut self, effects: &mut Vec<ProposerEffect>) {
        while let Some(first) = self.applied.first_entry()
            && *first.key() <= self.released
        {
            let (index, entry) = first.remove_entry();
            let mut decisions = entry.decisions.into_iter();
            for waiting in entry.requests {
                self.items -= waiting.items;
                let decisions: Vec<Decision> = decisions.by_ref().take(waiting.operations).collect();
                assert_eq!(decisions.len(), waiting.operations, "apply makes one decision per operation");
                effects.push(ProposerEffect::Respond { request: waiting.request, index, decisions });
            }
        }
    }

    /// Turns queued requests into proposals while the pipeline has capacity.
    fn form_entries(&mut self, effects: &mut Vec<ProposerEffect>) {
        while self.proposed.len() < PROPOSALS_IN_FLIGHT_MAX && !self.queue.is_empty() {
            let proposed: usize = self.proposed.values().flatten().map(|waiting| waiting.items).sum();
            let has_room = proposed < PROPOSED_ITEMS_MAX;
            // When the pipeline is full, a small request may overtake earlier batches, so that they cannot starve
            // single trades.
            let position = self.queue.iter().position(|waiting| has_room || waiting.items <= SMALL_REQUEST_ITEMS_MAX);
            let Some(first) = position.and_then(|position| self.queue.remove(position)) else { return };
            let mut items = first.items;
            let mut requests = vec![first];
            // Everything else in the queue shares the entry, and thereby its fsync (group commit).
            while has_room
                && let Some(next) = self.queue.front()
                && items + next.items <= BATCH_TRADES_MAX
            {
                items += next.items;
                requests.extend(self.queue.pop_front());
            }
            let proposal = self.next_proposal;
            self.next_proposal += 1;
            let keys = requests.iter().map(|waiting| waiting.request).collect();
            self.proposed.insert(proposal, requests);
            effects.push(ProposerEffect::Propose { proposal, requests: keys });
        }
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{Cents, Outcome, Rejection, Timestamp, basket::RejectedLines};

    use super::*;

    fn leading() -> Proposer {
        let mut proposer = Proposer::default();
        proposer.step(ProposerEvent::Leading(true));
        proposer
    }

    fn submit(request: u64, items: usize) -> ProposerEvent {
        ProposerEvent::Submit { request, operations: items, items }
    }

    fn applied(proposal: u64, index: u64, items: usize) -> ProposerEvent {
        ProposerEvent::Applied { proposal, index, decisions: vec![Decision::KeyReused; items] }
    }

    fn proposed(effects: &[ProposerEffect]) -> Vec<&[u64]> {
        effects
            .iter()
            .filter_map(|effect| match effect {
                ProposerEffect::Propose { requests, .. } => Some(&requests[..]),
                _ => None,
            })
            .collect()
    }

    fn responded(effects: &[ProposerEffect]) -> Vec<(u64, usize)> {
        effects
            .iter()
            .filter_map(|effect| match effect {
                ProposerEffect::Respond { request, decisions, .. } => Some((*request, decisions.len())),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn a_request_is_proposed_at_once_when_the_pipeline_is_empty() {
        let mut proposer = leading();
        assert_eq!(proposed(&proposer.step(submit(1, 1))), [&[1][..]]);
    }

    #[test]
    fn requests_that_arrive_while_the_pipeline_is_full_share_the_next_entry() {
        let mut proposer = leading();
        for request in 0..PROPOSALS_IN_FLIGHT_MAX as u64 {
            proposer.step(submit(request, 1));
        }
        assert_eq!(proposer.step(submit(100, 2)), []);
        assert_eq!(proposer.step(submit(101, 3)), []);
        assert_eq!(proposer.step(submit(102, BATCH_TRADES_MAX - 5)), []);
        assert_eq!(proposed(&proposer.step(applied(0, 10, 1))), [&[100, 101, 102][..]]);
    }

    /// Lease rule R5. A no-op entry still reveals the effects of earlier ones.
    #[test]
    fn a_response_waits_for_the_release_of_its_entry_whatever_its_decisions_are() {
        let accepted = Outcome::Accepted { number: 1, stock_version: 2 };
        let rejected = Outcome::Rejected(Rejection::StockNotFound);
        let price = Cents::new(1).unwrap();
        for decision in [
            Decision::Ordered { number: 1, stock_version: 2, price, time: Timestamp::default() },
            Decision::Fresh(accepted),
            Decision::Fresh(rejected),
            Decision::Replayed(accepted),
            Decision::Replayed(rejected),
            Decision::KeyReused,
            Decision::BasketRejected(RejectedLines(Vec::new())),
            Decision::NoSpace,
            Decision::RetryWithLineCount { lines: 65 },
        ] {
            let decisions = vec![decision; 2];
            let mut proposer = leading();
            proposer.step(submit(1, 2));
            let applied = ProposerEvent::Applied { proposal: 0, index: 10, decisions: decisions.clone() };
            assert_eq!(proposer.step(applied), []);
            assert_eq!(proposer.waits_for(), Some(10));
            assert_eq!(proposer.step(ProposerEvent::Released(9)), []);
            let response = ProposerEffect::Respond { request: 1, index: 10, decisions };
            assert_eq!(proposer.step(ProposerEvent::Released(10)), [response]);
        }
    }

    #[test]
    fn a_release_acknowledges_all_entries_up_to_it_and_no_later_one() {
        let mut proposer = leading();
        for request in 0..3 {
            proposer.step(submit(request, 1));
            proposer.step(applied(request, 10 + request, 1));
        }
        assert_eq!(responded(&proposer.step(ProposerEvent::Released(11))), [(0, 1), (1, 1)]);
        assert_eq!(proposer.waits_for(), Some(12));
    }

    #[test]
    fn a_release_of_an_earlier_term_acknowledges_nothing() {
        let mut proposer = leading();
        proposer.step(ProposerEvent::Released(10));
        proposer.step(ProposerEvent::Leading(true));
        proposer.step(submit(1, 1));
        assert_eq!(proposer.step(applied(0, 10, 1)), []);
    }

    #[test]
    fn requests_that_fill_several_entries_are_proposed_in_order_and_get_their_own_decisions() {
        let full = PROPOSALS_IN_FLIGHT_MAX as u64;
        let half = BATCH_TRADES_MAX / 2;
        // The first requests fill the pipeline. Each later one has two operations, whatever their weight.
        let waiting = [half, half, 2, half, half - 1, BATCH_TRADES_MAX, 2];
        let decisions_of = |request: u64| {
            let lines = (0..if request < full { 1 } else { 2 }).map(move |at| 2 * request as u16 + at);
            lines.map(|lines| Decision::RetryWithLineCount { lines })
        };
        let mut proposer = leading();
        let mut effects: VecDeque<_> = (0..full).flat_map(|request| proposer.step(submit(request, 1))).collect();
        for (request, items) in (full..).zip(waiting) {
            assert_eq!(proposer.step(ProposerEvent::Submit { request, operations: 2, items }), []);
        }
        proposer.step(ProposerEvent::Released(u64::MAX));
        let mut entries = Vec::new();
        let mut responses = Vec::new();
        while let Some(effect) = effects.pop_front() {
            let ProposerEffect::Propose { proposal, requests } = effect else {
                responses.push(effect);
                continue;
            };
            let decisions = requests.iter().copied().flat_map(decisions_of).collect();
            effects.extend(proposer.step(ProposerEvent::Applied { proposal, index: proposal, decisions }));
            entries.push(requests);
        }
        // The last request is small, so it overtakes the previous one, which is waiting for capacity.
        let shared = [vec![0, 1], vec![2, 3], vec![4], vec![6], vec![5]];
        let shared = shared.map(|entry| entry.into_iter().map(|at| full + at).collect());
        assert_eq!(entries, Vec::from_iter((0..full).map(|request| vec![request]).chain(shared)));
        let expected = (0..).zip(entries).flat_map(|(index, requests)| {
            let response =
                move |request| ProposerEffect::Respond { request, index, decisions: decisions_of(request).collect() };
            requests.into_iter().map(response)
        });
        assert_eq!(responses, Vec::from_iter(expected));
        assert_eq!(proposer.items, 0);
    }

    #[test]
    fn unreleased_entries_are_unknown_after_the_leadership_is_lost() {
        let mut proposer = leading();
        proposer.step(submit(1, 1));
        proposer.step(applied(0, 10, 1));
        assert_eq!(proposer.step(ProposerEvent::Leading(false)), [ProposerEffect::Unknown { request: 1 }]);
        assert_eq!(proposer.step(ProposerEvent::Released(u64::MAX)), []);
        assert_eq!(proposer.items, 0, "its place in the queue is free");
    }

    #[test]
    fn an_entry_applied_after_the_leadership_is_lost_is_unknown() {
        let mut proposer = leading();
        proposer.step(submit(1, 1));
        proposer.step(ProposerEvent::Leading(false));
        assert_eq!(proposer.step(applied(0, 10, 1)), [ProposerEffect::Unknown { request: 1 }]);
        assert_eq!(proposer.items, 0, "its place in the queue is free");
    }

    #[test]
    fn a_failed_proposal_is_unknown_and_frees_its_place_in_the_queue() {
        let mut proposer = leading();
        proposer.step(submit(1, PENDING_ITEMS_MAX / 2));
        assert_eq!(proposer.step(submit(2, PENDING_ITEMS_MAX / 2)), [ProposerEffect::Overloaded { request: 2 }]);
        assert_eq!(
            proposer.step(ProposerEvent::ProposalFailed { proposal: 0 }),
            [ProposerEffect::Unknown { request: 1 }]
        );
        assert_eq!(proposed(&proposer.step(submit(3, PENDING_ITEMS_MAX / 2))), [&[3][..]]);
    }

    #[test]
    fn a_small_request_passes_batches_that_wait() {
        let mut proposer = leading();
        proposer.step(submit(0, 8_192));
        proposer.step(submit(1, 8_192));
        assert_eq!(proposer.step(submit(2, 8_000)), []);
        assert_eq!(proposed(&proposer.step(submit(3, 1))), [&[3][..]]);
        assert_eq!(proposed(&proposer.step(applied(0, 10, 8_192))), [&[2][..]]);
    }

    #[test]
    fn a_batch_enters_the_pipeline_while_it_has_room_for_one_more_item() {
        let mut proposer = leading();
        proposer.step(submit(1, PROPOSED_ITEMS_MAX - 1));
        assert_eq!(proposed(&proposer.step(submit(2, SMALL_REQUEST_ITEMS_MAX + 1))), [&[2][..]]);
    }

    #[test]
    fn large_requests_leave_room_for_smaller_ones() {
        let mut proposer = leading();
        let mut requests = 0..;
        for items in [8_192, 1_024, 16, 1] {
            let is_taken =
                |&request: &u64| proposer.step(submit(request, items)) != [ProposerEffect::Overloaded { request }];
            assert!(requests.by_ref().take_while(is_taken).count() > 0, "{items}");
        }
    }

    #[test]
    fn only_a_request_within_the_limit_for_small_ones_enters_a_full_pipeline() {
        let mut proposer = leading();
        proposer.step(submit(1, PROPOSED_ITEMS_MAX));
        assert_eq!(proposer.step(submit(2, SMALL_REQUEST_ITEMS_MAX + 1)), []);
        assert_eq!(proposed(&proposer.step(submit(3, SMALL_REQUEST_ITEMS_MAX))), [&[3][..]]);
    }
}
