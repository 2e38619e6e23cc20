//! Lets the leader acknowledge a trade as soon as it is applied, without I/O (lease rule R12, ADR 0028).
//!
//! Publishing a change takes two round trips: one to the catalog, and one from there to the caches. So the leader
//! *announces* the stocks of an entry when it appends the entry, and both round trips pass while the followers store
//! it. The catalog *confirms* when no cache has these stocks any more, and then holds their lookups back until the new
//! values have followed. Hermes invalidates in the same way (Katsarakis et al., ASPLOS 2020).
//!
//! An announcement is only a guess, and safety does not depend on it. After apply, the leader compares it with the
//! stocks that have really changed. If one is missing, the entry waits for its publication.

use std::{collections::VecDeque, time::Duration};

use bazaar_protocol::internal::Announcement;
use bazaar_shop::{
    Operation, Side, Stock, StockName,
    inventory::{AccountPosition, Balances},
    operation::Line,
};

/// The maximum number of entries that are announced but not exposed. Later entries are not announced, and their
/// responses wait until the catalog has stored them. So a slow catalog slows the trades down, instead of falling behind.
pub const ANNOUNCEMENTS_MAX: usize = 32;
/// Entries are announced only while a commit takes at most this many round trips to the catalog.
const COMMIT_ROUND_TRIPS_MAX: u32 = 4;

/// An announcement whose entry the catalog has not exposed yet.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Sent {
    announcement: Announcement,
    is_confirmed: bool,
}

/// The announcements that a leader has sent in one term, over one link to the catalog.
///
/// Drop it when the term or the link ends. A catalog that restarted has forgotten what it confirmed, and would show the
/// old values under its next lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Announcer {
    sent: VecDeque<Sent>,
}

impl Announcer {
    /// Records an announcement and returns whether to send it. Entries must come in log order. `exposed` is the log
    /// index that the catalog has reported as exposed.
    pub fn add(&mut self, announcement: &Announcement, exposed: u64) -> bool {
        self.sent.retain(|sent| sent.announcement.entry.index > exposed);
        let has_room = self.sent.len() < ANNOUNCEMENTS_MAX;
        if has_room {
            self.sent.push_back(Sent { announcement: announcement.clone(), is_confirmed: false });
        }
        has_room
    }

    /// Records that the catalog has confirmed `announcement`.
    pub fn confirmed(&mut self, announcement: &Announcement) {
        // The stocks must match too. An earlier announcer may have made a different guess about the same entry, over an
        // earlier link. The catalog keeps that first guess, and has not invalidated the stocks missing from it.
        if let Some(sent) = self.sent.iter_mut().find(|sent| sent.announcement == *announcement) {
            sent.is_confirmed = true;
        }
    }

    /// The highest log index up to which every entry is `exposed` or *covered*. An entry is covered if it is `applied`,
    /// and its announcement is confirmed and `is_complete`: it lists every stock that the entry changed.
    ///
    /// Even an entry that changes nothing needs an announcement, because a list of stocks shows its log index.
    pub fn covered_through(&self, exposed: u64, applied: u64, is_complete: impl Fn(&Announcement) -> bool) -> u64 {
        let mut through = exposed;
        for Sent { announcement, is_confirmed } in &self.sent {
            let is_next = announcement.entry.index == through + 1;
            if is_next && through < applied && *is_confirmed && is_complete(announcement) {
                through += 1;
            }
        }
        through
    }
}

/// Whether announcing saves more time than it costs. It saves a trade up to two round trips, but lookups of its stock
/// wait for the rest of the commit. So it does not pay off if the catalog is near, or if the disks are slow.
pub fn is_worthwhile(catalog_round_trip: Duration, commit_time: Duration) -> bool {
    commit_time <= catalog_round_trip * COMMIT_ROUND_TRIPS_MAX
}

/// Guesses which stocks `operations` will change, sorted by name. `stock` looks a stock up in the applied state.
///
/// Operations that this state rejects are omitted, so that a sold-out stock stays cached while buyers keep trying.
pub fn expected_changes(operations: &[Operation], stock: impl Fn(&StockName) -> Option<Stock>) -> Vec<StockName> {
    let is_accepted = |line: &Line, has_account: bool| {
        // Positions are on disk, so assume that an account is allowed to trade.
        let quantity = if line.side == Side::Sell { i64::MAX } else { 0 };
        let position = has_account.then_some(AccountPosition { quantity, held: 0 });
        stock(&line.name).is_some_and(|stock| Balances { stock, position }.check(line).is_ok())
    };
    let mut names = Vec::new();
    for operation in operations {
        let (lines, account) = match operation {
            Operation::Trade(trade) => (&[trade.line()][..], &trade.account),
            Operation::Basket(basket) => (&basket.lines[..], &basket.account),
            // Listings are rare, and the stocks of the other two would have to be read from disk.
            Operation::Listing(_) | Operation::OnBasket(_) | Operation::Return(_) => continue,
        };
        if lines.iter().all(|line| is_accepted(line, account.is_some())) {
            names.extend(lines.iter().map(|line| line.name));
        }
    }
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use bazaar_shop::{Cents, Sellers, Trade, operation::NewBasket};

    use super::*;
    use crate::state_machine::tests::{key, trade};

    #[test]
    fn only_the_stocks_of_operations_that_can_succeed_are_expected_to_change() {
        let stock = |name: &StockName| {
            let listed = Stock::new(*name, Cents::new(100).unwrap(), 5);
            match name.as_str() {
                "Unknown" => None,
                "AllHeld" => Some(Stock { held: 5, ..listed }),
                "Closed" => Some(Stock { is_open: false, ..listed }),
                _ => Some(Stock { sellers: Sellers::Owners, max_per_account: Some(2), ..listed }),
            }
        };
        let basket = |names: [&str; 2]| {
            let lines = names.map(|name| trade("k", name, Side::Buy, 1).line()).into();
            Operation::Basket(NewBasket {
                key: key("k"),
                lines,
                account: "ann".parse().ok(),
                is_account_implied: false,
                reference: None,
                hold_seconds: Some(1),
            })
        };
        let of_ann = |name, side| Operation::from(Trade { account: "ann".parse().ok(), ..trade("k", name, side, 1) });
        let without_account = trade("k", "E", Side::Buy, 1).into();
        let mut operations =
            vec![without_account, of_ann("C", Side::Sell), basket(["B", "A"]), basket(["D", "AllHeld"])];
        operations.extend(["A", "Unknown", "AllHeld", "Closed"].map(|name| of_ann(name, Side::Buy)));
        assert_eq!(expected_changes(&operations, stock), ["A", "B", "C"].map(|name| name.parse().unwrap()));

        // An account is assumed to have nothing yet, so it may buy up to the whole limit.
        let buys = [("AtLimit", 2), ("OverLimit", 3)].map(|(name, quantity)| {
            Operation::from(Trade { account: "ann".parse().ok(), ..trade("k", name, Side::Buy, quantity) })
        });
        assert_eq!(expected_changes(&buys, stock), ["AtLimit".parse().unwrap()]);
    }

    #[test]
    fn announcing_pays_across_zones_but_not_with_a_near_catalog_or_slow_disks() {
        let pays = |round_trip, commit| is_worthwhile(Duration::from_micros(round_trip), Duration::from_micros(commit));
        assert_eq!([pays(1_000, 2_500), pays(100, 1_300), pays(1_000, 50_000)], [true, false, false]);
        assert_eq!([pays(1_000, 4_000), pays(1_000, 4_001)], [true, false]);
    }

    fn of(index: u64) -> Announcement {
        Announcement { entry: bazaar_protocol::LogPosition { term: 1, index }, stocks: Vec::new() }
    }

    #[test]
    fn an_announcement_keeps_its_place_until_its_entry_is_exposed() {
        let last = ANNOUNCEMENTS_MAX as u64;
        let mut announcer = Announcer::default();
        assert!((1..=last).all(|index| announcer.add(&of(index), 0)));
        assert!(!announcer.add(&of(last + 1), 0));
        assert_eq!([2, 3].map(|more| announcer.add(&of(last + more), 1)), [true, false]);
    }

    #[test]
    fn confirmed_entries_are_covered_only_up_to_the_first_gap() {
        let mut announcer = Announcer::default();
        for announcement in [5, 6, 8].map(of) {
            announcer.add(&announcement, 3);
            announcer.confirmed(&announcement);
        }
        assert_eq!([3, 4, 7].map(|exposed| announcer.covered_through(exposed, 9, |_| true)), [3, 6, 8]);
    }
}
