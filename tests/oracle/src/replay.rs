//! Replays a log through the reference model, and keeps what each response must look like at each index.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use bazaar_protocol::ApiError;
use bazaar_reference::Model;
use bazaar_shop::{AccountId, Command, Operation, Outcome, StockName, feed::Event, order::Decision};
use serde_json::{Value, json};

use crate::{bodies, keyless};

/// What one read can ask for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Stock(StockName),
    Account(AccountId),
    Basket(u64),
    Order(u64),
    Event(u64),
}

/// The first operation with a key.
#[derive(Debug)]
pub(crate) struct Decided {
    pub(crate) index: u64,
    pub(crate) operation: Operation,
    /// The `data` of the response, or its `error` in an object.
    pub(crate) result: Value,
}

#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) model: Model,
    /// By the key as its client sent it.
    outcomes: BTreeMap<String, Decided>,
    /// Each value of a subject with the index at which it takes effect. Before the first one, the value is null.
    values: BTreeMap<Subject, Vec<(u64, Value)>>,
    stocks: BTreeSet<StockName>,
}

impl Replay {
    pub(crate) fn of(log: &[(u64, Command)]) -> Result<Self> {
        let mut replay = Self::default();
        for (index, command) in log {
            replay.apply(*index, command)?;
        }
        Ok(replay)
    }

    fn apply(&mut self, index: u64, command: &Command) -> Result<()> {
        let events_before = self.model.events.len();
        let expected = self.model.apply(index, command);
        let mut changed = Vec::new();
        let mut accounts = BTreeSet::new();
        for stock in expected.changes.iter().map(|change| &change.stock) {
            self.stocks.insert(stock.name);
            changed.push((Subject::Stock(stock.name), json!(stock.is_listed().then(|| bodies::stock(stock)))));
        }
        let mut baskets = BTreeSet::new();
        for (number, event) in (events_before as u64 + 1..).zip(&self.model.events[events_before..]) {
            let body = bodies::event(number, event);
            accounts.extend(event.account().cloned());
            baskets.extend(body["basket"].as_u64());
            changed.push((Subject::Event(number), body));
            if let Event::Order(order) = event {
                changed.push((Subject::Order(order.number), bodies::order(order)));
            }
        }
        changed.extend(
            baskets.into_iter().map(|id| (Subject::Basket(id), bodies::basket(&self.model.baskets[id as usize - 1]))),
        );
        changed.extend(accounts.into_iter().map(|id| (Subject::Account(id.clone()), self.positions(&id))));
        for (subject, value) in changed {
            self.values.entry(subject).or_default().push((index, value));
        }
        for (operation, decision) in command.operations.iter().zip(expected.decisions) {
            self.decide(index, operation, &decision)?;
        }
        Ok(())
    }

    fn decide(&mut self, index: u64, operation: &Operation, decision: &Decision) -> Result<()> {
        let error = |ApiError { kind, available, lines, .. }| {
            let lines = Some(lines).filter(|lines| !lines.is_empty());
            json!({ "error": { "kind": kind, "available": available, "lines": lines } })
        };
        let result = match (decision, decision.outcome()) {
            (Decision::Replayed(_), _) | (_, None) => return Ok(()),
            (Decision::BasketRejected(lines), _) => error(lines.clone().into()),
            (Decision::Basket(basket), _) => bodies::basket(basket),
            (_, Some(Outcome::Accepted { number, .. })) => bodies::order(&self.model.orders[number as usize - 1]),
            (_, Some(Outcome::Listed { stock_version, shortfall })) => {
                json!({ "stock_version": stock_version, "shortfall": shortfall })
            }
            (_, Some(Outcome::Returned { first, count, total_cents })) => {
                bodies::basket_return(first, count, total_cents)
            }
            (_, Some(Outcome::Rejected(rejection))) => error(rejection.into()),
            (_, Some(Outcome::Basket { .. } | Outcome::BasketRejected)) => {
                unreachable!("a new outcome comes with its lines")
            }
        };
        let reference = match operation {
            Operation::Trade(trade) => json!(trade.reference),
            Operation::Basket(basket) => json!(basket.reference),
            _ => Value::Null,
        };
        let key = keyless(&reference).unwrap_or_else(|| bodies::key(operation.key()));
        match self.outcomes.insert(key.clone(), Decided { index, operation: operation.clone(), result }) {
            Some(first) => bail!("the request {key} was sent once, but entries {} and {index} execute it", first.index),
            None => Ok(()),
        }
    }

    /// Null if the account has nothing.
    fn positions(&self, account: &AccountId) -> Value {
        let positions = self.stocks.iter().map(|name| (name, self.model.position(account, *name)));
        let positions: Vec<Value> = positions
            .filter(|(_, position)| position.quantity != 0 || position.held != 0)
            .map(|(name, position)| json!({ "name": name, "quantity": position.quantity, "held": position.held }))
            .collect();
        json!(Some(positions).filter(|positions| !positions.is_empty()))
    }

    pub(crate) fn outcome(&self, key: &str) -> Option<&Decided> {
        self.outcomes.get(key)
    }

    pub(crate) fn outcomes(&self) -> impl Iterator<Item = (&str, &Decided)> {
        self.outcomes.iter().map(|(key, decided)| (key.as_str(), decided))
    }

    /// All that were ever listed.
    pub(crate) fn stocks(&self) -> impl Iterator<Item = StockName> {
        self.stocks.iter().copied()
    }

    /// The index at which a subject is created.
    pub(crate) fn first_index_of(&self, subject: &Subject) -> Option<u64> {
        Some(self.values.get(subject)?.first()?.0)
    }

    /// The first index from `floor` on at which all these subjects have these values.
    pub(crate) fn first_index_with(&self, floor: u64, claims: &[(Subject, &Value)]) -> Option<u64> {
        let mut index = floor;
        loop {
            let later =
                claims.iter().try_fold(index, |index, (subject, value)| self.next_with(index, subject, value))?;
            if later == index {
                return Some(index);
            }
            index = later;
        }
    }

    fn next_with(&self, floor: u64, subject: &Subject, value: &Value) -> Option<u64> {
        let values = self.values.get(subject).map_or(&[][..], Vec::as_slice);
        let (earlier, later) = values.split_at(values.partition_point(|(index, _)| *index <= floor));
        if earlier.last().map_or(&Value::Null, |(_, current)| current) == value {
            return Some(floor);
        }
        later.iter().find(|(_, candidate)| candidate == value).map(|(index, _)| *index)
    }
}
