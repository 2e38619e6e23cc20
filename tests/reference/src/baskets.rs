//! Baskets, holds and returns.

use std::{cmp::Reverse, collections::BTreeMap};

use bazaar_shop::{
    AccountId, Cents, IdempotencyKey, Order, Outcome, Quantity, Rejection, Side, StockName, Timestamp,
    basket::{Basket, BasketState, PricedLine, RejectedLines},
    feed::{Event, EventType, OtherEvent, UnitChange},
    limits::BASKET_LINES_MAX,
    operation::{Actor, BasketAction, BasketRequest, Line, NewBasket, Return, ReturnedLine},
    order::Decision,
};

use crate::{
    Model, signed,
    stock::{Number, to_u64},
};

/// A hold has expired if it was created more than this long after the entry's time.
const SKEW_MS_MAX: u64 = 60_000;
/// A sweep stops expiring holds after this many lines.
const SWEPT_LINES_MAX: usize = 512;

fn can_see(actor: &Actor, account: Option<&AccountId>) -> bool {
    !matches!(actor, Actor::Bound(own) if Some(own) != account)
}

fn check_token(actor: &Actor, key: &IdempotencyKey, made_with: &IdempotencyKey) -> Result<(), Rejection> {
    if *actor == Actor::Admin || key.scope() == made_with.scope() { Ok(()) } else { Err(Rejection::OtherToken) }
}

/// What these lines buy of a stock, minus what they sell.
fn units_of(lines: &[PricedLine], name: StockName) -> Number {
    lines.iter().filter(|line| line.name == name).map(|line| signed(line.side, line.quantity)).sum()
}

fn quantity(units: Number) -> Quantity {
    Quantity::new(to_u64(units)).expect("a part of a line")
}

/// The units of a hold that are still to be shared among its new lines, each with its price.
type Unused = Vec<(PricedLine, Number)>;

/// Fills the rest of `line` from the unused units for which `price_of` has a price.
fn take(
    unused: &mut Unused,
    line: &Line,
    parts: &mut Vec<PricedLine>,
    price_of: impl Fn(&PricedLine) -> Option<Cents>,
) {
    for (old, left) in unused.iter_mut().filter(|(old, _)| old.name == line.name) {
        let units = (*left).min(signed(Side::Buy, line.quantity) - units_of(parts, line.name));
        if let Some(price) = price_of(old).filter(|_| units > 0) {
            *left -= units;
            parts.push(PricedLine { quantity: quantity(units), price, has_own_price: line.price.is_some(), ..*old });
        }
    }
}

impl Model {
    pub(crate) fn basket(&mut self, request: &NewBasket) -> Decision {
        let NewBasket { key, account, reference, hold_seconds, .. } = request.clone();
        let mut lines = Vec::new();
        let mut failing = Vec::new();
        for (index, line) in request.lines.iter().enumerate() {
            match self.check(line, account.as_ref(), units_of(&lines, line.name)) {
                Ok(line) => lines.push(line),
                Err(rejection) => failing.push((index, rejection)),
            }
        }
        if !failing.is_empty() {
            return Decision::BasketRejected(RejectedLines(failing));
        }
        let id = self.baskets.len() as u64 + 1;
        let expires = hold_seconds.map(|seconds| self.deadline(seconds));
        let state = if expires.is_some() { BasketState::Held } else { BasketState::Confirmed };
        self.baskets.push(Basket {
            id,
            key,
            state,
            version: 1,
            lines,
            account,
            reference,
            time: self.time,
            expires,
            first_order: None,
        });
        self.enter(Some(&request.key), id, state);
        Decision::Basket(Box::new(self.baskets[id as usize - 1].clone()))
    }

    fn deadline(&self, seconds: u32) -> Timestamp {
        Timestamp::from_millis(self.now() + 1_000 * u64::from(seconds))
    }

    /// Sets a basket's initial or final state.
    fn enter(&mut self, key: Option<&IdempotencyKey>, id: u64, state: BasketState) {
        let first_order = (state == BasketState::Confirmed).then_some(self.orders.len() as u64 + 1);
        let basket = Basket { state, first_order, ..self.baskets[id as usize - 1].clone() };
        for line in &basket.lines {
            if state == BasketState::Confirmed {
                let account = basket.account.clone();
                let reference = basket.reference.clone();
                let order = self.fill(&basket.key, *line);
                self.record(Order { account, reference, basket: Some(id), ..order });
            } else {
                self.stock_mut(line.name).version += 1;
            }
        }
        match state {
            _ if basket.expires.is_none() => {}
            BasketState::Held => self.reserve(EventType::HoldMade, key, &basket, &[], &basket.lines),
            BasketState::Confirmed => self.reserve(EventType::HoldConfirmed, key, &basket, &basket.lines, &[]),
            BasketState::Cancelled => self.reserve(EventType::HoldCancelled, key, &basket, &basket.lines, &[]),
            BasketState::Expired => self.reserve(EventType::HoldExpired, key, &basket, &basket.lines, &[]),
            BasketState::Other(_) => unreachable!("only clients see this state"),
        }
        self.baskets[id as usize - 1] = basket;
    }

    /// Holds the lines `after` in place of `before`, and adds the event.
    fn reserve(
        &mut self,
        kind: EventType,
        key: Option<&IdempotencyKey>,
        basket: &Basket,
        before: &[PricedLine],
        after: &[PricedLine],
    ) {
        let added = |line: &PricedLine| (line.name, units_of(after, line.name) - units_of(before, line.name));
        let mut changes = Vec::new();
        for (name, held) in before.iter().chain(after).map(added).collect::<BTreeMap<_, _>>() {
            self.stock_mut(name).held += held;
            if held != 0 {
                changes.push(UnitChange { name, on_hand: 0, held: held as i64 });
            }
        }
        let Basket { id, account, reference, expires, .. } = basket.clone();
        let event = OtherEvent { basket: Some(id), account, reference, expires, ..self.next_event(kind, key, changes) };
        self.events.push(Event::Other(Box::new(event)));
    }

    fn deadline_set_at(&self, hold: &Basket) -> Timestamp {
        *self.renewed.get(&hold.id).unwrap_or(&hold.time)
    }

    fn has_expired(&self, hold: &Basket) -> bool {
        hold.expires <= Some(self.time) || self.deadline_set_at(hold).millis() > self.now() + SKEW_MS_MAX
    }

    pub(crate) fn sweep(&mut self) {
        // The order matters only if one sweep cannot end them all: by deadline up to the first live hold, and then the
        // newest first.
        let mut holds: Vec<_> = self.holds().cloned().collect();
        holds.sort_by_key(|hold| (hold.expires, hold.id));
        let first_live = holds.iter().take_while(|hold| self.has_expired(hold)).count();
        holds[first_live..].sort_by_key(|hold| Reverse((self.deadline_set_at(hold), hold.id)));
        let mut lines = 0;
        for hold in holds {
            if lines < SWEPT_LINES_MAX && self.has_expired(&hold) {
                self.enter(None, hold.id, BasketState::Expired);
                lines += hold.lines.len();
            }
        }
    }

    pub(crate) fn on_basket(&mut self, request: &BasketRequest) -> Result<Decision, Rejection> {
        let BasketRequest { key, id, action, actor, lines } = request;
        let basket = self.baskets.iter().find(|basket| basket.id == *id);
        let basket = basket.ok_or(Rejection::BasketNotFound)?.clone();
        if basket.lines.len() > usize::from(lines.unwrap_or(0)).max(64) {
            return Ok(Decision::RetryWithLineCount { lines: basket.lines.len() as u16 });
        }
        if !can_see(actor, basket.account.as_ref()) {
            return Err(Rejection::BasketNotFound);
        }
        check_token(actor, key, &basket.key)?;
        if let BasketAction::Confirm { version: Some(_) } = action {
            check_token(&Actor::Token, key, &basket.key).map_err(|_| Rejection::VersionOfOtherToken)?;
        }
        let mut failing = Vec::new();
        match (basket.state, action) {
            (BasketState::Held, _) if self.has_expired(&basket) => {
                self.enter(None, *id, BasketState::Expired);
                return Err(Rejection::HoldExpired);
            }
            (BasketState::Confirmed, BasketAction::Confirm { version: Some(_) }) => {
                return Err(Rejection::BasketConfirmed);
            }
            (BasketState::Held, BasketAction::Confirm { version: Some(version) }) if *version != basket.version => {
                return Err(Rejection::BasketChanged);
            }
            (BasketState::Held, BasketAction::Confirm { version: None }) if self.is_strict && basket.version != 1 => {
                return Err(Rejection::BasketChanged);
            }
            (BasketState::Held, BasketAction::Confirm { .. }) => failing = self.confirm(key, &basket),
            (BasketState::Held, BasketAction::Cancel) => self.enter(Some(key), *id, BasketState::Cancelled),
            (BasketState::Held, BasketAction::Change { lines, hold_seconds }) => {
                failing = self.change(key, basket, lines.as_deref(), *hold_seconds)?;
            }
            (BasketState::Held, BasketAction::Return { .. }) => return Err(Rejection::ReturnLimit { available: 0 }),
            (BasketState::Confirmed, BasketAction::Return { lines, restock }) => {
                return self.give_back_lines(key, &basket, lines.as_deref(), *restock);
            }
            (BasketState::Confirmed, BasketAction::Confirm { .. }) | (BasketState::Cancelled, BasketAction::Cancel) => {
            }
            (BasketState::Confirmed, _) => return Err(Rejection::BasketConfirmed),
            (BasketState::Cancelled, _) => return Err(Rejection::BasketCancelled),
            (BasketState::Other(_), _) => unreachable!("only clients see this state"),
            (BasketState::Expired, _) => return Err(Rejection::HoldExpired),
        }
        if !failing.is_empty() {
            return Ok(Decision::BasketRejected(RejectedLines(failing)));
        }
        Ok(Decision::Basket(Box::new(self.baskets[*id as usize - 1].clone())))
    }

    /// Returns the lines whose units do not exist.
    fn confirm(&mut self, key: &IdempotencyKey, basket: &Basket) -> Vec<(usize, Rejection)> {
        let failing = self.missing_lines(basket);
        if failing.is_empty() {
            self.enter(Some(key), basket.id, BasketState::Confirmed);
        }
        failing
    }

    fn missing_lines(&self, basket: &Basket) -> Vec<(usize, Rejection)> {
        let mut taken = Vec::new();
        let mut failing = Vec::new();
        for (index, line) in basket.lines.iter().enumerate() {
            let available = to_u64(self.stocks[&line.name].on_hand - units_of(&taken, line.name));
            if line.quantity.get() > available {
                failing.push((index, Rejection::InsufficientQuantity { available }));
            } else {
                taken.push(*line);
            }
        }
        failing.into_iter().take(64).collect()
    }

    /// Returns the lines that fail.
    fn change(
        &mut self,
        key: &IdempotencyKey,
        before: Basket,
        wanted: Option<&[Line]>,
        seconds: Option<u32>,
    ) -> Result<Vec<(usize, Rejection)>, Rejection> {
        let mut after =
            Basket { expires: seconds.map(|seconds| self.deadline(seconds)).or(before.expires), ..before.clone() };
        if let Some(wanted) = wanted {
            let mut unused: Unused = before.lines.iter().map(|line| (*line, line.quantity.get().into())).collect();
            let mut kept = vec![Vec::new(); wanted.len()];
            for (line, parts) in wanted.iter().zip(&mut kept).filter(|(line, _)| line.price.is_none()) {
                take(&mut unused, line, parts, |old| Some(old.price).filter(|_| !old.has_own_price));
            }
            for (line, parts) in wanted.iter().zip(&mut kept) {
                take(&mut unused, line, parts, |old| line.price.or(Some(self.stocks[&old.name].price)));
            }
            let mut existing = Vec::new();
            let mut added = Vec::new();
            let mut failing = Vec::new();
            after.lines.clear();
            for (index, (line, parts)) in wanted.iter().zip(kept).enumerate() {
                match self.changed_line(&before, line, parts, &mut existing, &mut added) {
                    Ok(lines) => after.lines.extend(lines),
                    Err(rejection) => failing.push((index, rejection)),
                }
            }
            if !failing.is_empty() {
                return Ok(failing);
            }
            if after.lines.len() > BASKET_LINES_MAX {
                return Err(Rejection::TooManyLines);
            }
            for line in unused.iter().filter(|(_, left)| *left > 0).map(|(line, _)| line).chain(&added) {
                self.stock_mut(line.name).version += 1;
            }
            let offer = |hold: &Basket| Vec::from_iter(hold.lines.iter().map(|it| (it.name, it.quantity, it.price)));
            after.version += u64::from(offer(&after) != offer(&before));
        } else if let failing @ [_, ..] = &self.missing_lines(&before)[..] {
            return Ok(failing.to_vec());
        }
        if seconds.is_some() {
            self.renewed.insert(before.id, self.time);
        }
        self.reserve(EventType::HoldChanged, Some(key), &after, &before.lines, &after.lines);
        self.baskets[before.id as usize - 1] = after;
        Ok(Vec::new())
    }

    /// The result of a requested line that keeps these `parts`. Extends the kept units that are known to be
    /// `existing`, and the `added` units.
    fn changed_line(
        &self,
        hold: &Basket,
        line: &Line,
        mut parts: Vec<PricedLine>,
        existing: &mut Vec<PricedLine>,
        added: &mut Vec<PricedLine>,
    ) -> Result<Vec<PricedLine>, Rejection> {
        if let Some(&PricedLine { price, .. }) =
            parts.iter().find(|part| line.limit_price.is_some_and(|limit| part.price > limit))
        {
            return Err(Rejection::PriceLimit { price });
        }
        let kept = to_u64(units_of(&parts, line.name));
        if kept > 0 {
            let available = to_u64(self.stocks[&line.name].on_hand - units_of(existing, line.name));
            if kept > available {
                return Err(Rejection::InsufficientQuantity { available });
            }
            existing.extend(&parts);
        }
        if let Ok(quantity) = Quantity::new(line.quantity.get() - kept) {
            let new = self.check(&Line { quantity, ..*line }, hold.account.as_ref(), units_of(added, line.name));
            let new = new.map_err(|mut rejection| {
                if let Rejection::InsufficientQuantity { available } | Rejection::AccountLimit { available } =
                    &mut rejection
                {
                    *available += kept;
                }
                rejection
            })?;
            added.push(new);
            parts.push(new);
        }
        let joined = |same: &[PricedLine]| PricedLine { quantity: quantity(units_of(same, line.name)), ..same[0] };
        Ok(parts.chunk_by(|one, other| one.price == other.price).map(joined).collect())
    }

    pub(crate) fn give_back(&mut self, request: &Return) -> Result<Decision, Rejection> {
        let Return { key, number, quantity, restock, actor } = request;
        let bought = self.orders.iter().find(|order| order.number == *number && can_see(actor, order.account.as_ref()));
        let bought = bought.ok_or(Rejection::OrderNotFound)?.clone();
        check_token(actor, key, &bought.key)?;
        let line = self.returnable(&bought, *quantity)?;
        self.check_owned(&bought, line, 0)?;
        Ok(self.refund(key, bought, line, *restock))
    }

    fn give_back_lines(
        &mut self,
        key: &IdempotencyKey,
        basket: &Basket,
        wanted: Option<&[ReturnedLine]>,
        restock: bool,
    ) -> Result<Decision, Rejection> {
        let orders: Vec<Order> = self.orders.iter().filter(|order| order.basket == Some(basket.id)).cloned().collect();
        let wanted: Vec<_> = match wanted {
            Some(lines) => lines.iter().map(|line| (line.index, Some(line.quantity))).collect(),
            None => (0..orders.len())
                .filter(|index| self.returnable(&orders[*index], None).is_ok())
                .map(|index| (index, None))
                .collect(),
        };
        let mut lines = Vec::new();
        let mut failing = Vec::new();
        for &(index, quantity) in &wanted {
            let line = orders.get(index).ok_or(Rejection::OrderNotFound).and_then(|bought| {
                let line = self.returnable(bought, quantity)?;
                self.check_owned(bought, line, units_of(&lines, line.name)).map(|()| line)
            });
            match line {
                Ok(line) => lines.push(line),
                Err(rejection) => failing.push((index, rejection)),
            }
        }
        if !failing.is_empty() {
            return Ok(Decision::BasketRejected(RejectedLines(failing)));
        }
        if lines.is_empty() {
            return Err(Rejection::ReturnLimit { available: 0 });
        }
        let first = self.orders.len() as u64 + 1;
        for ((index, _), line) in wanted.iter().zip(&lines) {
            self.refund(key, orders[*index].clone(), *line, restock);
        }
        let total_cents =
            lines.iter().map(|line| signed(line.side, line.quantity) * Number::from(line.price.get())).sum();
        Ok(Decision::Fresh(Outcome::Returned { first, count: lines.len() as u64, total_cents }))
    }

    /// The sell that returns this much of an order, or else all that is left.
    fn returnable(&self, bought: &Order, wanted: Option<Quantity>) -> Result<PricedLine, Rejection> {
        if bought.side == Side::Sell {
            return Err(Rejection::NotABuy);
        }
        let available = bought.quantity.get() - self.returned(bought.number);
        let units = wanted.map_or(available, Quantity::get);
        if !(1..=available).contains(&units) {
            return Err(Rejection::ReturnLimit { available });
        }
        Ok(PricedLine {
            name: bought.name,
            side: Side::Sell,
            quantity: quantity(units.into()),
            price: bought.price,
            has_own_price: false,
        })
    }

    fn check_owned(&self, bought: &Order, line: PricedLine, earlier: Number) -> Result<(), Rejection> {
        let position = bought.account.as_ref().map(|account| self.position(account, line.name));
        self.stocks[&line.name].check_account(signed(line.side, line.quantity), position, earlier)
    }

    fn refund(&mut self, key: &IdempotencyKey, bought: Order, line: PricedLine, restock: bool) -> Decision {
        let units = Number::from(line.quantity.get());
        let restock = restock && self.stocks[&line.name].has_room_for(units);
        let order = self.fill(key, line);
        if !restock {
            self.stock_mut(line.name).on_hand -= units;
        }
        let Order { number, account, reference, .. } = bought;
        self.record(Order { account, reference, returns: Some(number), restock, ..order })
    }
}
