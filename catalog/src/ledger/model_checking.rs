//! Support for the model checker: equivalent states of a [`Ledger`] have equal hashes, so it visits them once.

use std::hash::{Hash, Hasher};

use bazaar_domain::{MonotonicTime, Stock};

use super::{Ledger, StockUpdate};

impl Ledger {
    /// Removes what has no effect after `now`.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        self.grants.forget_past(now);
        self.forget_lapsed(now);
        if self.silent_until <= now {
            self.silent_until = MonotonicTime::ZERO;
        }
    }

    /// When the pending change began.
    pub fn pending_since(&self) -> Option<MonotonicTime> {
        self.pending.as_ref().map(|pending| pending.started)
    }

    /// The number of the pending change, and the frontends that it waits for.
    pub fn pending(&self) -> Option<(u64, Vec<u128>)> {
        self.pending.as_ref().map(|pending| (pending.number, pending.waiting.keys().copied().collect()))
    }
}

/// Leaves out the settings and the cluster, which do not change.
impl Hash for Ledger {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.incarnation, self.applied, self.exposed, self.batches, self.silent_until).hash(state);
        hash_stocks(self.stocks.values(), state);
        self.grants.hash(state);
        self.frontends.hash(state);
        self.pending.is_some().hash(state);
        if let Some(pending) = &self.pending {
            (pending.number, pending.started).hash(state);
            pending.waiting.hash(state);
            match &pending.update {
                StockUpdate::Changed(stocks) => hash_stocks(stocks.iter(), state),
                StockUpdate::All(stocks) => hash_stocks(stocks.values(), state),
            }
            matches!(pending.update, StockUpdate::All(_)).hash(state);
        }
    }
}

/// Sorts the stocks first, because a hash map has no stable order.
fn hash_stocks<'a>(stocks: impl Iterator<Item = &'a Stock>, state: &mut impl Hasher) {
    let mut stocks: Vec<&Stock> = stocks.collect();
    stocks.sort_unstable_by_key(|stock| stock.name);
    stocks.hash(state);
}
