//! Records what clients saw, and checks that nothing went back in time.
//!
//! The version of a stock only grows. So a stale read can be found without a search: a response must show at least the
//! highest version that any answer had shown before the request was sent, and a trade must create a higher one. This check is
//! necessary, not sufficient, and takes O(n log n). Order numbers and the log indexes of listings only grow too, and are
//! checked like stocks.

use std::{
    collections::HashMap,
    error::Error,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

/// Subject of the newest order number, from a trade or from a complete page of orders.
pub const ORDERS: &str = "#orders";
/// Subject of the log index of a list of all stocks.
pub const LISTING: &str = "#listing";

/// A broken guarantee, in contrast to a failed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation(pub String);

impl Error for Violation {}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What a response claims about the version that it shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The operation created it, so no earlier answer can have shown it or a later one.
    Created,
    /// It is the current one, so no earlier answer can have shown a later one.
    Current,
    /// It exists, but may be old.
    Exists,
}

/// One version that one answer showed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// A stock, [`ORDERS`] or [`LISTING`].
    pub subject: String,
    pub version: u64,
    pub quantity: Option<u64>,
    pub claim: Claim,
    /// When the first request was sent.
    pub began: Duration,
    /// When the response arrived.
    pub ended: Duration,
    /// What was requested and where, for messages.
    pub operation: Arc<str>,
}

impl Observation {
    /// Whether this is wrong, given a response that had arrived before this operation began.
    fn contradicts(&self, earlier: &Self) -> bool {
        match self.claim {
            Claim::Created => self.version <= earlier.version,
            Claim::Current => self.version < earlier.version,
            Claim::Exists => false,
        }
    }
}

impl fmt::Display for Observation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { subject, version, began, ended, operation, .. } = self;
        write!(f, "{operation} returned version {version} of {subject} (sent at {began:.6?}, answered at {ended:.6?})")
    }
}

/// What all clients saw.
#[derive(Debug)]
pub struct History {
    start: Instant,
    observations: Mutex<Vec<Observation>>,
}

impl Default for History {
    fn default() -> Self {
        Self { start: Instant::now(), observations: Mutex::default() }
    }
}

impl History {
    /// Time since the history began.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub fn add(&self, observations: impl IntoIterator<Item = Observation>) {
        self.locked().extend(observations);
    }

    pub fn len(&self) -> usize {
        self.locked().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn locked(&self) -> MutexGuard<'_, Vec<Observation>> {
        self.observations.lock()
    }

    /// Checks that no response was older than an earlier one, and that each version had one quantity.
    pub fn check(&self) -> Result<(), Violation> {
        let observations = self.locked();
        if let Some((earlier, later)) = first_contradiction(&observations) {
            return Err(Violation(format!("an answer is older than an earlier one\n  {earlier}\n  {later}")));
        }
        let mut quantities: HashMap<(&str, u64), u64> = HashMap::new();
        for observation in observations.iter() {
            let Some(quantity) = observation.quantity else { continue };
            let key = (observation.subject.as_str(), observation.version);
            let first = *quantities.entry(key).or_insert(quantity);
            if first != quantity {
                return Err(Violation(format!(
                    "two quantities of one version: {first} and {quantity}\n  {observation}"
                )));
            }
        }
        Ok(())
    }

    /// All observations, one per line.
    pub fn to_text(&self) -> String {
        self.locked().iter().map(|observation| format!("{observation}\n")).collect()
    }

    /// Every quantity that clients saw, by stock and version.
    pub fn quantities(&self) -> HashMap<(String, u64), u64> {
        let quantity = |seen: &Observation| Some(((seen.subject.clone(), seen.version), seen.quantity?));
        self.locked().iter().filter_map(quantity).collect()
    }
}

/// The first answer that contradicts an earlier one, as (earlier, later).
pub fn first_contradiction(history: &[Observation]) -> Option<(&Observation, &Observation)> {
    let mut by_end: Vec<&Observation> = history.iter().collect();
    by_end.sort_by_key(|seen| seen.ended);
    let mut by_begin: Vec<&Observation> = history.iter().collect();
    by_begin.sort_by_key(|seen| seen.began);
    let mut newest: HashMap<&str, &Observation> = HashMap::new();
    let mut ended = by_end.into_iter().peekable();
    for seen in by_begin {
        while let Some(earlier) = ended.next_if(|earlier| earlier.ended < seen.began) {
            let known = newest.entry(&earlier.subject).or_insert(earlier);
            if known.version < earlier.version {
                *known = earlier;
            }
        }
        if let Some(known) = newest.get(seen.subject.as_str()).filter(|known| seen.contradicts(known)) {
            return Some((known, seen));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use std::time::Duration;

    use super::{Claim, History, Observation, first_contradiction};

    fn current(version: u64, began: u64, ended: u64) -> Observation {
        let [began, ended] = [began, ended].map(Duration::from_millis);
        let claim = Claim::Current;
        let subject = "A".into();
        let operation = "lookup".into();
        Observation { subject, version, quantity: Some(100 - version), claim, began, ended, operation }
    }

    fn created(version: u64, began: u64, ended: u64) -> Observation {
        Observation { claim: Claim::Created, ..current(version, began, ended) }
    }

    fn exists(version: u64, began: u64, ended: u64) -> Observation {
        Observation { claim: Claim::Exists, ..current(version, began, ended) }
    }

    #[test]
    fn overlapping_operations_may_show_either_version() {
        assert_eq!(
            first_contradiction(&[current(2, 0, 10), current(1, 5, 20), current(2, 21, 22), created(2, 9, 21)]),
            None
        );
    }

    #[test]
    fn a_stale_answer_is_reported_with_the_newer_one_before_it() {
        let history = [current(1, 0, 1), current(3, 2, 4), current(2, 5, 6), current(3, 7, 8)];
        assert_eq!(first_contradiction(&history), Some((&history[1], &history[2])));
    }

    #[test]
    fn a_trade_creates_a_version_that_no_earlier_answer_showed() {
        for earlier in [current(2, 0, 1), created(2, 0, 1), exists(2, 0, 1)] {
            assert!(first_contradiction(&[earlier.clone(), created(2, 2, 3)]).is_some(), "{earlier}");
            assert_eq!(first_contradiction(&[earlier.clone(), created(3, 2, 3)]), None, "{earlier}");
            assert_eq!(first_contradiction(&[earlier.clone(), current(2, 2, 3)]), None, "{earlier}");
        }
    }

    #[test]
    fn other_stocks_and_old_orders_cause_no_contradiction() {
        let other = Observation { subject: "B".into(), ..current(1, 5, 6) };
        assert_eq!(first_contradiction(&[current(2, 0, 1), other, exists(1, 5, 6)]), None);
    }

    #[test]
    fn a_lookup_is_at_least_as_new_as_an_order_read_before_it() {
        assert!(first_contradiction(&[exists(2, 0, 1), current(1, 2, 3)]).is_some());
    }

    /// Compares every pair of responses.
    fn by_brute_force(history: &[Observation]) -> bool {
        let wrong = |earlier: &Observation, later: &Observation| match later.claim {
            Claim::Created => earlier.version >= later.version,
            Claim::Current => earlier.version > later.version,
            Claim::Exists => false,
        };
        history.iter().any(|later| history.iter().any(|earlier| earlier.ended < later.began && wrong(earlier, later)))
    }

    #[test]
    fn the_fast_check_agrees_with_brute_force() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut found = 0;
        for _ in 0..4_000 {
            let mut answer = |_| {
                let version = rng.random_range(0..5);
                let began = rng.random_range(0..30);
                let lasts = rng.random_range(0..20);
                let observe = *[current, created, exists].choose(&mut rng).expect("not empty");
                observe(version, began, began + lasts)
            };
            let history: Vec<Observation> = (0..5).map(&mut answer).collect();
            let brute = by_brute_force(&history);
            assert_eq!(first_contradiction(&history).is_some(), brute, "{history:?}");
            found += usize::from(brute);
        }
        assert!((400..3_600).contains(&found), "too few histories of one kind: {found} of 4000 have a contradiction");
    }

    #[test]
    fn two_quantities_of_one_version_are_an_error() {
        let history = History::default();
        history.add([current(1, 0, 1), Observation { quantity: Some(7), ..current(1, 2, 3) }]);
        assert!(history.check().unwrap_err().to_string().contains("two quantities"));
    }
}
