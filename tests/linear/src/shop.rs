//! The sequential specification of baskets, holds, returns and accounts. Like [`crate::stock`], it shares no code with the
//! service. A basket changes several stocks and an account at once, so all of them are checked as one object.
//!
//! A file has one [`Record`] per line:
//!
//! ```json
//! {"call_us":0,"request":{"list":{"stock":"A","quantity":5,"rules":{"max_per_account":2}}},"response":[1,"done"]}
//! {"call_us":2,"request":{"basket":{"key":"k","account":"ann","lines":[["A",2]],"hold":true}},"response":[5,{"basket":"held"}]}
//! {"call_us":6,"request":{"confirm":"k"},"response":[9,{"basket":"expired"}]}
//! ```
//!
//! The specification has no clock, so a hold may expire at any time. It has no prices, and no maximum quantities.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use crate::{history::Operation, specification::Specification};

/// One request with all its retries. Times are microseconds of a clock that all records share.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub call_us: u64,
    pub request: Request,
    /// When the final response arrived, and what it said.
    pub response: Option<(u64, Response)>,
}

/// Requests name a basket by the key with which it was made.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    List { stock: String, quantity: i64, rules: Rules },
    Basket { key: String, account: String, lines: Vec<Line>, hold: bool },
    Confirm(String),
    Cancel(String),
    Expire(String),
    Return { basket: String, line: usize, quantity: i64 },
    ReadBasket(String),
    ReadStocks(Vec<String>),
    ReadAccount(String),
}

/// A stock and the units to buy. Negative units are sold. A plain trade is a basket with one line.
pub type Line = (String, i64);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    pub only_owners_sell: bool,
    pub max_per_account: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// To a listing or a return.
    Done,
    /// The status afterwards, also if that is the reason why a confirmation or cancellation failed.
    Basket(Status),
    /// The indexes of the failing lines. A return counts as line 0.
    Rejected(Vec<usize>),
    /// With their versions, in the order of the request.
    Stocks(Vec<(Units, u64)>),
    /// By stock.
    Positions(BTreeMap<String, Units>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Held,
    Confirmed,
    Cancelled,
    Expired,
}

/// What a stock has available or an account owns, and what is held besides.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Units {
    pub quantity: i64,
    pub held: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Shop {
    stocks: BTreeMap<String, Stock>,
    baskets: BTreeMap<String, Basket>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Stock {
    units: Units,
    version: u64,
    rules: Rules,
    /// By account.
    positions: BTreeMap<String, Units>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Basket {
    account: String,
    /// Without the units that were returned.
    lines: Vec<Line>,
    status: Status,
    needed_until_us: u64,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Input {
    pub(crate) request: Request,
    call_us: u64,
    /// When the last request that names the same basket got its response.
    needed_until_us: u64,
}

impl Request {
    fn basket(&self) -> Option<&String> {
        match self {
            Self::Basket { key, .. } | Self::Return { basket: key, .. } => Some(key),
            Self::Confirm(key) | Self::Cancel(key) | Self::Expire(key) | Self::ReadBasket(key) => Some(key),
            Self::List { .. } | Self::ReadStocks(_) | Self::ReadAccount(_) => None,
        }
    }
}

/// The operations of the records, and the expiries that may have happened.
pub(crate) fn operations(records: &[Record]) -> Vec<Operation<Input, Response>> {
    let expiries = expiries(records);
    let mut needed_until = HashMap::new();
    for record in records.iter().chain(&expiries) {
        let until = needed_until.entry(record.request.basket()).or_insert(0);
        *until = record.response.as_ref().map_or(u64::MAX, |(at, _)| *at).max(*until);
    }
    let operation = |record: &Record| {
        let Record { call_us, request, response } = record.clone();
        let input = Input { request, call_us, needed_until_us: needed_until[&record.request.basket()] };
        Operation { input, called: call_us, answer: response }
    };
    records.iter().chain(&expiries).map(operation).collect()
}

/// No client requests an expiry. It happens before any response that shows it, or at any time if no response shows how
/// the hold has ended.
fn expiries(records: &[Record]) -> Vec<Record> {
    let mut ends = HashMap::new();
    for record in records {
        if let (Some(key), Some((at, Response::Basket(status)))) = (record.request.basket(), &record.response)
            && *status != Status::Held
        {
            ends.entry(key).or_insert((*at, *status));
        }
    }
    let expiry = |record: &Record| {
        let Request::Basket { key, hold: true, .. } = &record.request else { return None };
        let response = match (ends.get(key), &record.response) {
            (Some((at, Status::Expired)), _) => Some((record.call_us.max(*at), Response::Basket(Status::Expired))),
            (Some(_), _) | (None, Some((_, Response::Rejected(_)))) => return None,
            (None, _) => None,
        };
        Some(Record { call_us: record.call_us, request: Request::Expire(key.clone()), response })
    };
    records.iter().filter_map(expiry).collect()
}

impl Stock {
    /// Buys, holds or sells units if the rules allow it, and returns whether they do.
    fn trade(&mut self, account: &str, units: i64, hold: bool) -> bool {
        let Units { quantity: owned, held } = self.positions.get(account).copied().unwrap_or_default();
        let is_allowed = if units > 0 {
            units <= self.units.quantity && self.rules.max_per_account.is_none_or(|max| owned + held + units <= max)
        } else {
            !self.rules.only_owners_sell || owned + units >= 0
        };
        if is_allowed {
            let (bought, held) = if hold { (0, units) } else { (units, 0) };
            self.transfer(account, bought, held);
        }
        is_allowed
    }

    fn transfer(&mut self, account: &str, bought: i64, held: i64) {
        let position = self.positions.entry(account.to_owned()).or_default();
        *position = Units { quantity: position.quantity + bought, held: position.held + held };
        self.positions.retain(|_, position| *position != Units::default());
        self.units = Units { quantity: self.units.quantity - bought - held, held: self.units.held + held };
        self.version += 1;
    }
}

impl Shop {
    /// Returns `None` if the request names something that does not exist yet. After a rejection, the caller must discard
    /// the state.
    fn execute(&mut self, input: &Input) -> Option<Response> {
        Some(match &input.request {
            Request::List { stock, quantity, rules } => {
                let units = Units { quantity: *quantity, held: 0 };
                let positions = BTreeMap::new();
                self.stocks.insert(stock.clone(), Stock { units, version: 1, rules: *rules, positions });
                Response::Done
            }
            Request::Basket { key, account, lines, hold } => {
                let mut failing = Vec::new();
                for (index, (stock, units)) in lines.iter().enumerate() {
                    if !self.stocks.get_mut(stock).is_some_and(|stock| stock.trade(account, *units, *hold)) {
                        failing.push(index);
                    }
                }
                // The search stores every state, so it must stay small. All requests that ended before this one began
                // are placed already, and baskets that only they name can be forgotten.
                self.baskets.retain(|_, basket| basket.needed_until_us >= input.call_us);
                let status = if *hold { Status::Held } else { Status::Confirmed };
                let account = account.clone();
                let lines = lines.clone();
                let needed_until_us = input.needed_until_us;
                self.baskets.insert(key.clone(), Basket { account, lines, status, needed_until_us });
                if failing.is_empty() { Response::Basket(status) } else { Response::Rejected(failing) }
            }
            Request::Confirm(key) => self.end_hold(key, Status::Confirmed)?,
            Request::Cancel(key) => self.end_hold(key, Status::Cancelled)?,
            Request::Expire(key) => self.end_hold(key, Status::Expired)?,
            Request::Return { basket, line, quantity } => {
                let basket = self.baskets.get_mut(basket).filter(|basket| basket.status == Status::Confirmed)?;
                let (stock, kept) = basket.lines.get_mut(*line)?;
                *kept -= quantity;
                let is_allowed = *kept >= 0 && self.stocks.get_mut(stock)?.trade(&basket.account, -quantity, false);
                if is_allowed { Response::Done } else { Response::Rejected(vec![0]) }
            }
            Request::ReadBasket(key) => Response::Basket(self.baskets.get(key)?.status),
            Request::ReadStocks(names) => {
                let read = |name| self.stocks.get(name).map(|stock| (stock.units, stock.version));
                Response::Stocks(names.iter().map(read).collect::<Option<_>>()?)
            }
            Request::ReadAccount(account) => {
                let read = |(name, stock): (&String, &Stock)| Some((name.clone(), *stock.positions.get(account)?));
                Response::Positions(self.stocks.iter().filter_map(read).collect())
            }
        })
    }

    fn end_hold(&mut self, key: &str, status: Status) -> Option<Response> {
        let basket = self.baskets.get_mut(key)?;
        if basket.status == Status::Held {
            basket.status = status;
            for (stock, units) in &basket.lines {
                let bought = if status == Status::Confirmed { *units } else { 0 };
                self.stocks.get_mut(stock)?.transfer(&basket.account, bought, -units);
            }
        }
        Some(Response::Basket(basket.status))
    }
}

impl Specification for Shop {
    type Input = Input;
    type Output = Response;
    type State = Self;

    fn step(state: &Self, input: &Input, response: Option<&Response>) -> Option<Self> {
        let mut after = state.clone();
        match after.execute(input)? {
            expected if response.is_some_and(|response| *response != expected) => None,
            Response::Rejected(_) => Some(state.clone()),
            _ => Some(after),
        }
    }

    fn has_no_effect(state: &Self, input: &Input, response: Option<&Response>) -> bool {
        match &input.request {
            Request::ReadBasket(_) | Request::ReadStocks(_) | Request::ReadAccount(_) => true,
            Request::Confirm(key) | Request::Cancel(key) | Request::Expire(key) => {
                state.baskets.get(key).is_some_and(|basket| basket.status != Status::Held)
            }
            _ => matches!(response, Some(Response::Rejected(_))),
        }
    }
}
