//! The file format of histories: test programs write it, and `bazaar-linear` reads it.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;

use crate::{
    history::Operation,
    stock::{Answer, Input, Key, Shown, State},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// The stock's state before all operations on it.
    Listed,
    Buy,
    Sell,
    Lookup,
}

/// One operation on one stock, or the stock's initial state; in a file, one line of JSON.
///
/// All attempts of one client at one trade can be one record, from the first request to the final answer, or one record
/// each with the same key. A client that got no response must continue under a new name, because the operation may still
/// be in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recorded {
    pub op: Op,
    pub stock: String,
    /// Only shown to people.
    #[serde(default)]
    pub client: String,
    /// When the client sent the first request, in microseconds of a clock that all records share.
    #[serde(default)]
    pub call_us: u64,
    /// When the response arrived; `None` if there was no response, or one that leaves the outcome open.
    #[serde(default)]
    pub return_us: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quantity: Option<u64>,
    /// The trade's idempotency key. A trade without a key is never retried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Present if and only if `return_us` is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answer: Option<Answer>,
}

impl Recorded {
    fn new(op: Op, stock: &str, client: &str, call_us: u64) -> Self {
        let stock = stock.into();
        let client = client.into();
        Self { op, stock, client, call_us, return_us: None, quantity: None, key: None, answer: None }
    }

    /// The stock's state before all operations on it. Each stock needs one such record.
    pub fn listed(stock: &str, quantity: u64, version: u64) -> Self {
        Self::new(Op::Listed, stock, "", 0).answered(0, Answer::Shown(Shown::both(quantity, version)))
    }

    pub fn lookup(stock: &str, client: &str, call_us: u64) -> Self {
        Self::new(Op::Lookup, stock, client, call_us)
    }

    pub fn buy(stock: &str, client: &str, call_us: u64, quantity: u64, key: &str) -> Self {
        Self { quantity: Some(quantity), key: Some(key.into()), ..Self::new(Op::Buy, stock, client, call_us) }
    }

    pub fn sell(stock: &str, client: &str, call_us: u64, quantity: u64, key: &str) -> Self {
        Self { op: Op::Sell, ..Self::buy(stock, client, call_us, quantity, key) }
    }

    #[must_use]
    pub fn answered(self, return_us: u64, answer: Answer) -> Self {
        Self { return_us: Some(return_us), answer: Some(answer), ..self }
    }

    fn operation(&self, key: Key) -> Result<Operation<Input, Answer>, Fault> {
        let input = match (self.op, self.quantity) {
            (Op::Lookup, _) => Input::Lookup,
            (Op::Buy, Some(quantity)) => Input::Buy(quantity, key),
            (Op::Sell, Some(quantity)) => Input::Sell(quantity, key),
            (Op::Buy | Op::Sell, None) => return Err(Fault::MissingQuantity),
            (Op::Listed, _) => return Err(Fault::ListedTwice),
        };
        let answer = match (self.return_us, self.answer) {
            (Some(returned), Some(answer)) if returned >= self.call_us => Some((returned, answer)),
            (Some(_), Some(_)) => return Err(Fault::AnsweredBeforeCall),
            (None, None) => None,
            _ => return Err(Fault::IncompleteAnswer),
        };
        if answer.is_some_and(|(_, answer)| matches!(answer, Answer::Shown(_)) != (input == Input::Lookup)) {
            return Err(Fault::WrongAnswerKind);
        }
        Ok(Operation { input, called: self.call_us, answer })
    }
}

/// Why a record is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Fault {
    #[error("{0}")]
    Syntax(String),
    #[error("the stock has more than one \"listed\" record")]
    ListedTwice,
    #[error("the stock has no \"listed\" record")]
    NotListed,
    #[error("a \"listed\" record needs a \"shown\" answer with a quantity and a version")]
    IncompleteListing,
    #[error("a trade needs a quantity")]
    MissingQuantity,
    #[error("\"return_us\" is before \"call_us\"")]
    AnsweredBeforeCall,
    #[error("\"return_us\" and \"answer\" must both be present, or both absent")]
    IncompleteAnswer,
    #[error("a lookup needs the answer \"shown\"; a trade needs \"accepted\" or \"rejected\"")]
    WrongAnswerKind,
    #[error("a different trade uses the same key")]
    KeyReused,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("record {number}: {fault}")]
pub struct BadRecord {
    /// The record's number, from 1; in a file, its line.
    pub number: usize,
    pub fault: Fault,
}

/// Reads one record per line.
pub fn read<T: DeserializeOwned>(text: &str) -> Result<Vec<T>, BadRecord> {
    let record = |(line, number): (&str, usize)| {
        serde_json::from_str(line).map_err(|error| BadRecord { number, fault: Fault::Syntax(error.to_string()) })
    };
    text.lines().zip(1..).map(record).collect()
}

#[derive(Debug, Clone)]
pub struct StockHistory<'a> {
    pub stock: &'a str,
    /// The state before all operations.
    pub start: State,
    pub records: Vec<&'a Recorded>,
    /// One operation per record, in the same order.
    pub operations: Vec<Operation<Input, Answer>>,
}

/// Splits records by stock. Operations on one stock say nothing about another, so a history is linearizable if the
/// history of each stock is.
pub fn by_stock(records: &[Recorded]) -> Result<Vec<StockHistory<'_>>, BadRecord> {
    let keys = shared_keys(records)?;
    let mut stocks = listed(records)?;
    for (record, number) in records.iter().zip(1..).filter(|(record, _)| record.op != Op::Listed) {
        let bad = |fault| BadRecord { number, fault };
        let history = stocks.get_mut(record.stock.as_str()).ok_or_else(|| bad(Fault::NotListed))?;
        let key = record.key.as_deref().and_then(|key| keys.get(key).copied());
        history.operations.push(record.operation(key).map_err(bad)?);
        history.records.push(record);
    }
    Ok(stocks.into_values().collect())
}

fn listed(records: &[Recorded]) -> Result<BTreeMap<&str, StockHistory<'_>>, BadRecord> {
    let mut stocks = BTreeMap::new();
    for (record, number) in records.iter().zip(1..).filter(|(record, _)| record.op == Op::Listed) {
        let Some(Answer::Shown(Shown { quantity: Some(quantity), version: Some(version) })) = record.answer else {
            return Err(BadRecord { number, fault: Fault::IncompleteListing });
        };
        let stock = record.stock.as_str();
        let start = State::new(quantity, version);
        let history = StockHistory { stock, start, records: Vec::new(), operations: Vec::new() };
        if stocks.insert(stock, history).is_some() {
            return Err(BadRecord { number, fault: Fault::ListedTwice });
        }
    }
    Ok(stocks)
}

/// Numbers the keys that more than one record uses.
fn shared_keys(records: &[Recorded]) -> Result<HashMap<&str, u32>, BadRecord> {
    let mut first_uses: HashMap<&str, &Recorded> = HashMap::new();
    let mut shared = HashMap::new();
    for (record, number) in records.iter().zip(1..) {
        let Some(key) = record.key.as_deref() else { continue };
        let Some(first) = first_uses.insert(key, record) else { continue };
        if (first.op, &first.stock, first.quantity) != (record.op, &record.stock, record.quantity) {
            return Err(BadRecord { number, fault: Fault::KeyReused });
        }
        let next = u32::try_from(shared.len()).expect("fewer keys than that fit in memory");
        shared.entry(key).or_insert(next);
    }
    Ok(shared)
}
