//! Applies baskets, the ends of holds, and returns (ADR 0019). The rules of `apply.rs` hold here too.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use bazaar_domain::{
    AccountId, IdempotencyKey, Order, Quantity, Rejection, Side, Timestamp,
    basket::{Basket, BasketState, PricedLine, RejectedLines},
    inventory::{Balances, Movement},
    operation::{Actor, NewBasket, Return, Settle, Settlement},
    order::Decision,
};

use super::{
    apply::{Applier, Failure, Store},
    holds::Hold,
    rows::{self, BASKET, HOLD, RETURNED},
};
use crate::raft::fault::Fault;

/// One entry stops ending holds when it has released this many lines, so that heartbeats and trades are not delayed.
/// All replicas must use the same number: changing it needs a new cluster version.
const EXPIRED_LINES_MAX: usize = 512;

impl<S: Store> Applier<'_, S> {
    pub(super) fn basket(&mut self, key: &IdempotencyKey, request: &NewBasket) -> Result<Decision, Failure> {
        let expires = request.hold_seconds.map(|seconds| self.time.plus(Duration::from_secs(seconds.into())));
        if expires.is_some() && !self.state.holds.has_room_for(key.scope()) {
            return Err(Rejection::TooManyHolds.into());
        }
        let (steps, rejected) = self.try_lines(request)?;
        if !rejected.0.is_empty() {
            self.put_row(rows::rejected(key), &rejected);
            return Ok(Decision::BasketRejected(rejected));
        }
        // Nothing can fail from here on.
        self.state.last_basket += 1;
        let lines = request.lines.iter().zip(&steps).map(|(line, after)| PricedLine {
            name: line.name,
            side: line.side,
            quantity: line.quantity,
            price: after.stock.price,
        });
        let mut basket = Basket {
            id: self.state.last_basket,
            key: key.clone(),
            state: if expires.is_some() { BasketState::Held } else { BasketState::Confirmed },
            lines: lines.collect(),
            account: request.account.clone(),
            reference: request.reference.clone(),
            time: self.time,
            expires,
            first_order: None,
        };
        for (index, after) in steps.into_iter().enumerate() {
            self.put_line(&mut basket, index, after);
        }
        if let Some(expires) = expires {
            let token = key.scope().map(str::to_owned);
            let hold = Hold { id: basket.id, made: basket.time, expires, account: basket.account.clone(), token };
            self.put_row(rows::numbered(HOLD, hold.id), &hold);
            self.state.holds.insert(hold);
        }
        self.put_row(rows::numbered(BASKET, basket.id), &basket);
        Ok(Decision::Basket(Box::new(basket)))
    }

    /// Decides the lines on copies of the balances. Returns the balances after each accepted line, and the rejected lines.
    fn try_lines(&self, request: &NewBasket) -> Result<(Vec<Balances>, RejectedLines), Fault> {
        let mut steps = Vec::with_capacity(request.lines.len());
        let mut rejected = Vec::new();
        // The last step of each stock. If each line started from the stored balances, two could take the same units.
        let mut last_steps = BTreeMap::new();
        for (index, line) in request.lines.iter().enumerate() {
            let last_step = last_steps.entry(&line.name);
            let before = match &last_step {
                Entry::Occupied(step) => Some(steps[*step.get()]),
                Entry::Vacant(_) => self.balances(&line.name, request.account.as_ref())?,
            };
            let movement = if request.hold_seconds.is_some() { Movement::Hold } else { Movement::Trade(line.side) };
            match before
                .ok_or(Rejection::StockNotFound)
                .and_then(|before: Balances| before.check(line).map(|()| before))
            {
                Ok(before) => {
                    *last_step.or_default() = steps.len();
                    steps.push(before.moved(movement, line.quantity));
                }
                // The client learns of all failing lines at once. Later lines are decided as if this one were missing.
                Err(rejection) => rejected.push((index, rejection)),
            }
        }
        Ok((steps, RejectedLines(rejected)))
    }

    /// Stores the balances after a line, and its order if the basket is confirmed.
    fn put_line(&mut self, basket: &mut Basket, index: usize, after: Balances) {
        self.put_balances(after, basket.account.as_ref());
        if basket.state == BasketState::Confirmed {
            let PricedLine { side, quantity, price, .. } = basket.lines[index];
            let account = basket.account.clone();
            let reference = basket.reference.clone();
            let order = self.next_order(&basket.key, &after.stock, side, quantity);
            basket.first_order.get_or_insert(order.number);
            self.put_order(&Order { price, account, reference, basket: Some(basket.id), ..order });
        }
    }

    pub(super) fn settle(&mut self, request: &Settlement) -> Result<Decision, Failure> {
        if request.lines == 0 {
            // The client has guessed the id. If the basket exists by now, queues have counted none of its lines.
            return Err(Rejection::BasketNotFound.into());
        }
        let mut basket: Basket = self.row(&rows::numbered(BASKET, request.id))?.ok_or(Rejection::BasketNotFound)?;
        check_owner(&request.actor, &request.key, (&basket.key, basket.account.as_ref()), Rejection::BasketNotFound)?;
        let wanted = match request.action {
            Settle::Confirm => BasketState::Confirmed,
            Settle::Cancel => BasketState::Cancelled,
        };
        if self.state.holds.is_expired(basket.id, self.time) {
            // The deadline counts, not the sweep. This is the only rejection that changes something: if the hold stayed
            // open, a leader with a slower clock could confirm it after its client was told that it has expired.
            self.end_hold(&mut basket, BasketState::Expired)?;
        } else if basket.state == BasketState::Held {
            self.end_hold(&mut basket, wanted)?;
        }
        match basket.state {
            // Also for a second request with another key, such as a payment notification that arrives twice.
            state if state == wanted => Ok(Decision::Basket(Box::new(basket))),
            BasketState::Confirmed => Err(Rejection::BasketConfirmed.into()),
            BasketState::Cancelled => Err(Rejection::BasketCancelled.into()),
            BasketState::Expired => Err(Rejection::HoldExpired.into()),
            BasketState::Held => unreachable!("the hold has ended above"),
        }
    }

    /// Ends some of the holds that have expired at the time of the entry, the earliest first.
    pub(super) fn sweep(&mut self, now: Timestamp) -> Result<(), Fault> {
        let mut lines = 0;
        while lines < EXPIRED_LINES_MAX
            && let Some(id) = self.state.holds.next_expired(now)
        {
            let basket = self.row(&rows::numbered(BASKET, id))?;
            let mut basket = basket.ok_or_else(|| Fault::damaged(format!("the hold {id} has no basket")))?;
            self.end_hold(&mut basket, BasketState::Expired)?;
            lines += basket.lines.len();
        }
        Ok(())
    }

    /// The only way in which a basket changes. No rule is asked, so only the store can fail.
    fn end_hold(&mut self, basket: &mut Basket, state: BasketState) -> Result<(), Fault> {
        basket.state = state;
        let movement = if state == BasketState::Confirmed { Movement::Confirm } else { Movement::Release };
        for index in 0..basket.lines.len() {
            let PricedLine { name, quantity, .. } = basket.lines[index];
            let before =
                self.balances(&name, basket.account.as_ref())?.expect("the record of a stock is never deleted");
            self.put_line(basket, index, before.moved(movement, quantity));
        }
        self.state.holds.remove(basket.id);
        self.changes.rows.insert(rows::numbered(HOLD, basket.id), None);
        self.put_row(rows::numbered(BASKET, basket.id), basket);
        Ok(())
    }

    pub(super) fn return_order(&mut self, key: &IdempotencyKey, request: &Return) -> Result<Decision, Failure> {
        let bought = self.order(request.number)?.ok_or(Rejection::OrderNotFound)?;
        check_owner(&request.actor, key, (&bought.key, bought.account.as_ref()), Rejection::OrderNotFound)?;
        if bought.side != Side::Buy {
            return Err(Rejection::NotABuy.into());
        }
        // Orders never change, so the sum of the returns has its own row.
        let returned_key = rows::numbered(RETURNED, bought.number);
        let returned: u64 = self.row(&returned_key)?.unwrap_or(0);
        let available = bought.quantity.get() - returned;
        let quantity = request.quantity.or(Quantity::new(available).ok());
        let quantity =
            quantity.filter(|wanted| wanted.get() <= available).ok_or(Rejection::ReturnLimit { available })?;
        let before = self.balances(&bought.name, bought.account.as_ref())?.ok_or(Rejection::StockNotFound)?;
        before.check_take_back(quantity.get())?;

        let after = before.moved(Movement::Trade(Side::Sell), quantity);
        self.put_balances(after, bought.account.as_ref());
        self.put_row(returned_key, &(returned + quantity.get()));
        let Order { number, price, account, reference, .. } = bought;
        let order = self.next_order(key, &after.stock, Side::Sell, quantity);
        Ok(self.put_order(&Order { price, account, reference, returns: Some(number), ..order }))
    }
}

/// Whether the sender of the request with `key` may change what was made with the key and the account in `owner`.
fn check_owner(
    actor: &Actor,
    key: &IdempotencyKey,
    owner: (&IdempotencyKey, Option<&AccountId>),
    not_found: Rejection,
) -> Result<(), Rejection> {
    let (owner_key, owner_account) = owner;
    match actor {
        Actor::Admin => Ok(()),
        Actor::Bound(account) if owner_account != Some(account) => Err(not_found),
        Actor::Bound(_) | Actor::Token if owner_key.scope() == key.scope() => Ok(()),
        Actor::Bound(_) | Actor::Token => Err(Rejection::OtherToken),
    }
}
