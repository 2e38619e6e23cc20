//! The sequential specification of a stock. It deliberately shares no code with the service: a checker that used the
//! service's own rules would also share their mistakes.
//!
//! A stock has a quantity and a version. A sell adds to the quantity. A buy subtracts from it, or is rejected if the
//! quantity is too small. A sell that would overflow the quantity is rejected too. Each accepted trade increases the
//! version by one; nothing else does. A trade with a key that was decided before changes nothing and gets the first
//! outcome again, even a rejection.
//!
//! Not supported: a stock's maximum (a sell rejected because of it is reported as a violation), changes of a listing,
//! and one key for two different trades.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::specification::Specification;

#[derive(Debug, Clone, Copy)]
pub struct Stock;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Input {
    Lookup,
    Buy(u64, Key),
    Sell(u64, Key),
}

/// The key of a trade; `None` if no other operation uses the same key, so its outcome is never asked for again. This
/// keeps states small, and makes trades that differ only in their key equal.
pub type Key = Option<u32>;

/// What a response shows of a stock. A missing field may have had any value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Shown {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quantity: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// With the stock right after the trade.
    Accepted(Shown),
    /// The quantity was too small. With the stock at that time.
    Rejected(Shown),
    Shown(Shown),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    pub quantity: u64,
    /// Increases by one with each accepted trade.
    pub version: u64,
    /// Outcomes by key, for trades that may be retried. Shared, because most steps do not change them.
    decided: Arc<BTreeMap<u32, Outcome>>,
}

/// The outcome of a trade, and the stock right after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Outcome {
    accepted: bool,
    quantity: u64,
    version: u64,
}

impl Shown {
    pub fn both(quantity: u64, version: u64) -> Self {
        Self { quantity: Some(quantity), version: Some(version) }
    }

    /// Only a version, as in the receipt of a trade.
    pub fn version(version: u64) -> Self {
        Self { quantity: None, version: Some(version) }
    }

    fn fits(self, quantity: u64, version: u64) -> bool {
        self.quantity.is_none_or(|shown| shown == quantity) && self.version.is_none_or(|shown| shown == version)
    }
}

impl Answer {
    fn fits(self, outcome: Outcome) -> bool {
        match self {
            Self::Accepted(shown) => outcome.accepted && shown.fits(outcome.quantity, outcome.version),
            Self::Rejected(shown) => !outcome.accepted && shown.fits(outcome.quantity, outcome.version),
            Self::Shown(_) => false,
        }
    }

    fn version(self) -> Option<u64> {
        let (Self::Accepted(shown) | Self::Rejected(shown) | Self::Shown(shown)) = self;
        shown.version
    }
}

impl State {
    /// A stock without any trades yet.
    pub fn new(quantity: u64, version: u64) -> Self {
        Self { quantity, version, decided: Arc::default() }
    }

    /// The outcome of a trade and the state after it. `quantity` is the new quantity; `None` rejects the trade.
    fn trade(&self, quantity: Option<u64>, key: Key) -> Option<(Outcome, Self)> {
        let mut after = self.clone();
        if let Some(first) = key.and_then(|key| self.decided.get(&key)) {
            return Some((*first, after));
        }
        if let Some(quantity) = quantity {
            after.quantity = quantity;
            after.version = self.version.checked_add(1)?;
        }
        let outcome = Outcome { accepted: quantity.is_some(), quantity: after.quantity, version: after.version };
        if let Some(key) = key {
            Arc::make_mut(&mut after.decided).insert(key, outcome);
        }
        Some((outcome, after))
    }
}

impl Specification for Stock {
    type Input = Input;
    type Output = Answer;
    type State = State;

    fn step(state: &State, input: &Input, answer: Option<&Answer>) -> Option<State> {
        let (outcome, after) = match *input {
            Input::Buy(quantity, key) => state.trade(state.quantity.checked_sub(quantity), key)?,
            Input::Sell(quantity, key) => state.trade(state.quantity.checked_add(quantity), key)?,
            Input::Lookup => {
                let fits = match answer {
                    None => true,
                    Some(Answer::Shown(shown)) => shown.fits(state.quantity, state.version),
                    Some(_) => false,
                };
                return fits.then(|| state.clone());
            }
        };
        answer.is_none_or(|answer| answer.fits(outcome)).then_some(after)
    }

    fn progress(state: &State) -> u64 {
        state.version
    }

    fn accepted_at(input: &Input, answer: &Answer) -> RangeInclusive<u64> {
        let Some(version) = answer.version() else { return 0..=u64::MAX };
        match (input, answer) {
            // A decided key returns its outcome forever, at any later version.
            (Input::Buy(_, Some(_)) | Input::Sell(_, Some(_)), _) => version.saturating_sub(1)..=u64::MAX,
            (_, Answer::Accepted(_)) => version.saturating_sub(1)..=version.saturating_sub(1),
            _ => version..=version,
        }
    }

    fn has_no_effect(state: &State, input: &Input, answer: Option<&Answer>) -> bool {
        match input {
            Input::Lookup => true,
            Input::Buy(_, Some(key)) | Input::Sell(_, Some(key)) => state.decided.contains_key(key),
            Input::Buy(_, None) | Input::Sell(_, None) => matches!(answer, Some(Answer::Rejected(_))),
        }
    }
}
