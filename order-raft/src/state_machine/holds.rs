//! The open holds, and when they expire (ADR 0020). Their lines are on disk, with their baskets.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included, Unbounded},
    time::Duration,
};

use bazaar_domain::{AccountId, Timestamp};
use serde::{Deserialize, Serialize};

/// How far the time in the log may step back without ending holds, for example when another replica becomes the leader.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The id of the basket.
    pub id: u64,
    pub made: Timestamp,
    pub expires: Timestamp,
    pub account: Option<AccountId>,
}

impl Hold {
    fn is_expired(&self, now: Timestamp) -> bool {
        // A hold from the future shows that a clock was wrong, then or now. Nobody knows how old it really is, and waiting
        // for its deadline could block its units for a year. Ending it is always safe.
        now >= self.expires || self.made > now.plus(CLOCK_SKEW_MAX)
    }
}

/// Invariant: the three sets contain exactly the holds of `by_id`, the last one only those with an account.
#[derive(Debug, Clone, Default)]
pub struct Holds {
    by_id: BTreeMap<u64, Hold>,
    by_deadline: BTreeSet<(Timestamp, u64)>,
    by_start: BTreeSet<(Timestamp, u64)>,
    by_account: BTreeSet<(AccountId, u64)>,
}

impl Holds {
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn insert(&mut self, hold: Hold) {
        self.by_deadline.insert((hold.expires, hold.id));
        self.by_start.insert((hold.made, hold.id));
        self.by_account.extend(hold.account.clone().map(|account| (account, hold.id)));
        self.by_id.insert(hold.id, hold);
    }

    pub(super) fn remove(&mut self, id: u64) {
        let hold = self.by_id.remove(&id).expect("a hold ends once");
        self.by_deadline.remove(&(hold.expires, id));
        self.by_start.remove(&(hold.made, id));
        if let Some(account) = hold.account {
            self.by_account.remove(&(account, id));
        }
    }

    /// Whether this hold is still open although it has expired.
    pub(super) fn is_expired(&self, id: u64, now: Timestamp) -> bool {
        self.by_id.get(&id).is_some_and(|hold| hold.is_expired(now))
    }

    /// The id of an open hold that has expired, if there is one.
    pub fn next_expired(&self, now: Timestamp) -> Option<u64> {
        let candidates = self.by_deadline.first().into_iter().chain(self.by_start.last());
        candidates.map(|(_, id)| *id).find(|id| self.is_expired(*id, now))
    }

    /// Up to `limit` ids above `after`, in order.
    pub fn ids(&self, account: Option<&AccountId>, after: u64, limit: usize) -> Vec<u64> {
        let Some(account) = account else {
            return self.by_id.range((Excluded(after), Unbounded)).map(|(id, _)| *id).take(limit).collect();
        };
        let range = (Excluded((account.clone(), after)), Included((account.clone(), u64::MAX)));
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
