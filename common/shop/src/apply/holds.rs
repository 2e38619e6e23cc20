//! The open holds, and when they expire (ADR 0020). Their lines are on disk, with their baskets.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ops::Bound::{Excluded, Included, Unbounded},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    AccountId, Timestamp,
    filter::{AccountFilter, OpenHolds},
    limits::HOLDS_MAX,
};

/// How far log time may go backwards without expiring holds, for example after a leader change.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// The in-memory record of an open hold, used for lookups and expiry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The basket id.
    pub id: u64,
    /// When the hold was created, or when its deadline was last changed.
    pub made: Timestamp,
    pub expires: Timestamp,
    pub account: Option<AccountId>,
    /// The name of the token that created the hold, or `None` if the request had no token.
    pub token: Option<String>,
}

impl Hold {
    /// Whether the hold must end at `now`: its deadline has passed, or it was created implausibly far in the future.
    fn is_expired(&self, now: Timestamp) -> bool {
        // A hold created in the future means that a clock was wrong, then or now. Waiting for its deadline could
        // block its units for a year, so it counts as expired. Ending a hold early is always safe.
        now >= self.expires || self.made > now.plus(CLOCK_SKEW_MAX)
    }
}

/// All open holds, with indexes to find them by deadline, start, account and token.
///
/// Invariant: each index contains exactly the holds of `by_id`, except that `by_token` omits holds without a token.
#[derive(Debug, Clone, Default)]
pub struct Holds {
    by_id: BTreeMap<u64, Hold>,
    by_deadline: BTreeSet<(Timestamp, u64)>,
    by_start: BTreeSet<(Timestamp, u64)>,
    by_account: BTreeSet<(Option<AccountId>, u64)>,
    by_token: BTreeMap<String, BTreeSet<u64>>,
}

impl Holds {
    /// The number of open holds.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Whether a client with this token may open another hold. The cluster allows [`HOLDS_MAX`], and one token gets at
    /// most seven eighths of the capacity left by other tokens (ADR 0015).
    pub(super) fn has_room_for(&self, token: Option<&str>) -> bool {
        let own = token.and_then(|token| self.by_token.get(token)).map_or(0, BTreeSet::len);
        // A token with fewer than seven holds per free slot has less than 7/8 of its own and the free slots combined.
        own < 7 * HOLDS_MAX.saturating_sub(self.count())
    }

    /// Opens a hold. Only apply and state loading may call this.
    pub fn insert(&mut self, hold: Hold) {
        if let Some(token) = &hold.token {
            self.by_token.entry(token.clone()).or_default().insert(hold.id);
        }
        self.by_deadline.insert((hold.expires, hold.id));
        self.by_start.insert((hold.made, hold.id));
        self.by_account.insert((hold.account.clone(), hold.id));
        self.by_id.insert(hold.id, hold);
    }

    /// Removes an open hold from all indexes. Panics if no open hold has this id.
    pub(super) fn remove(&mut self, id: u64) {
        let hold = self.by_id.remove(&id).expect("a hold ends once");
        self.by_deadline.remove(&(hold.expires, id));
        self.by_start.remove(&(hold.made, id));
        self.by_account.remove(&(hold.account, id));
        if let Some(Entry::Occupied(mut ids)) = hold.token.map(|token| self.by_token.entry(token)) {
            ids.get_mut().remove(&id);
            if ids.get().is_empty() {
                ids.remove();
            }
        }
    }

    /// Whether this hold has expired but is still open.
    pub(super) fn is_expired(&self, id: u64, now: Timestamp) -> bool {
        self.by_id.get(&id).is_some_and(|hold| hold.is_expired(now))
    }

    /// The id of an open hold that has expired, if there is one.
    pub fn next_expired(&self, now: Timestamp) -> Option<u64> {
        self.expired(now).next()
    }

    /// The ids of the open holds that have expired, in the order in which sweeps end them. An id can appear twice.
    pub(super) fn expired(&self, now: Timestamp) -> impl Iterator<Item = u64> {
        // They are those with the earliest deadlines, and those with the latest starts, because a hold created too far
        // in the future also counts as expired.
        let is_expired = move |(_, id): &&(Timestamp, u64)| self.is_expired(*id, now);
        let overdue = self.by_deadline.iter().take_while(is_expired);
        overdue.chain(self.by_start.iter().rev().take_while(is_expired)).map(|(_, id)| *id)
    }

    /// The ids of the open holds that match `query`, in ascending order. It returns up to one more than the limit, so
    /// that the caller can tell whether another page follows.
    pub fn ids(&self, query: &OpenHolds) -> Vec<u64> {
        let after = query.after;
        let limit = query.limit.saturating_add(1);
        if let Some(token) = &query.token {
            let ids = self.by_token.get(token).into_iter().flat_map(|ids| ids.range((Excluded(after), Unbounded)));
            return ids.copied().take(limit).collect();
        }
        if query.account == AccountFilter::Any {
            return self.by_id.range((Excluded(after), Unbounded)).map(|(id, _)| *id).take(limit).collect();
        }
        let account = query.account.named().cloned();
        let range = (Excluded((account.clone(), after)), Included((account, u64::MAX)));
        self.by_account.range(range).map(|(_, id)| *id).take(limit).collect()
    }
}

impl FromIterator<Hold> for Holds {
    fn from_iter<I: IntoIterator<Item = Hold>>(stored: I) -> Self {
        let mut holds = Self::default();
        stored.into_iter().for_each(|hold| holds.insert(hold));
        holds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_token_cannot_take_all_holds() {
        let mut holds = Holds::default();
        let mut fill = |token: &str| {
            let before = holds.count();
            while holds.has_room_for(Some(token)) {
                let (id, time) = (holds.count() as u64, Timestamp::default());
                holds.insert(Hold { id, made: time, expires: time, account: None, token: Some(token.into()) });
            }
            holds.count() - before
        };
        assert_eq!([fill("eve"), fill("shop")], [218_750, 27_344]);
    }
}
