//! A simple model of the state machine, with which the oracle and the fuzzer compare the real one. It shares the
//! types with it, but no rules. It stores no positions and no returned quantities, but adds up the orders and holds.
//!
//! It knows only the newest cluster version, and no limits on the numbers of stocks and holds.

mod stock;

use std::{cmp::Reverse, collections::BTreeMap};

use bazaar_domain::{
    AccountId, Command, IdempotencyKey, Operation, Order, Outcome, Quantity, Rejection, Sellers, Side, StockChange,
    StockName, Timestamp, Trade,
    basket::{Basket, BasketState, PricedLine, RejectedLines},
    digest::Digest,
    inventory::{AccountPosition, StockRecord},
    operation::{Actor, Line, NewBasket, Return, Settle, Settlement},
    order::{Decision, StoredOutcome},
};

use self::stock::{ModelStock, Number, to_u64};

/// A hold has expired if it was made more than this after the time of the entry.
const SKEW_MS_MAX: u64 = 60_000;
/// A sweep ends no further hold after this many lines.
const SWEPT_LINES_MAX: usize = 512;

/// The expected result of an entry.
#[derive(Debug, Default)]
pub struct Expected {
    pub decisions: Vec<Decision>,
    /// One for each changed stock, in name order.
    pub changes: Vec<StockChange>,
}

#[derive(Debug, Default)]
pub struct Model {
    stocks: BTreeMap<StockName, ModelStock>,
    /// The first operation with each key, its log index and its outcome.
    decided: BTreeMap<IdempotencyKey, (Operation, u64, Outcome)>,
    pub orders: Vec<Order>,
    pub baskets: Vec<Basket>,
    /// The digest after each order.
    digests: Vec<Digest>,
    /// The log index and the time of the current entry.
    index: u64,
    time: Timestamp,
}

/// The units that a buy adds to a position; negative for a sell.
fn signed(side: Side, quantity: Quantity) -> Number {
    Number::from(quantity.get()) * if side == Side::Buy { 1 } else { -1 }
}

/// Whether the client sent the same request. The frontend adds the actor.
fn is_retry(first: &Operation, second: &Operation) -> bool {
    match (first, second) {
        (Operation::Settle(a), Operation::Settle(b)) => (a.id, a.action) == (b.id, b.action),
        (Operation::Return(a), Operation::Return(b)) => (a.number, a.quantity) == (b.number, b.quantity),
        _ => as_sent(first) == as_sent(second),
    }
}

/// Without the account that a token has supplied.
fn as_sent(operation: &Operation) -> Operation {
    let mut sent = operation.clone();
    if let Operation::Trade(Trade { account, is_account_implied, .. })
    | Operation::Basket(NewBasket { account, is_account_implied, .. }) = &mut sent
        && std::mem::take(is_account_implied)
    {
        *account = None;
    }
    sent
}

fn can_see(actor: &Actor, account: Option<&AccountId>) -> bool {
    !matches!(actor, Actor::Bound(own) if Some(own) != account)
}

fn check_token(actor: &Actor, key: &IdempotencyKey, made_with: &IdempotencyKey) -> Result<(), Rejection> {
    if *actor == Actor::Admin || key.scope() == made_with.scope() { Ok(()) } else { Err(Rejection::OtherToken) }
}

impl Model {
    pub fn apply(&mut self, index: u64, command: &Command) -> Expected {
        self.index = index;
        self.time = command.time;
        let before = self.stocks.clone();
        if command.operations.is_empty() {
            self.sweep();
        }
        let decisions = command.operations.iter().map(|operation| self.decide(operation)).collect();
        let changes = self.stocks.iter().filter_map(|(name, stock)| {
            let previous_version = before.get(name).map(|stock| stock.version);
            (previous_version != Some(stock.version))
                .then(|| StockChange { previous_version, stock: stock.to_record(*name).stock })
        });
        Expected { decisions, changes: changes.collect() }
    }

    fn decide(&mut self, operation: &Operation) -> Decision {
        if let Some((first, _, outcome)) = self.decided.get(operation.key()) {
            return if is_retry(first, operation) { Decision::Replayed(*outcome) } else { Decision::KeyReused };
        }
        let result = match operation {
            Operation::Trade(trade) => self.trade(trade),
            Operation::Listing(listing) => {
                stock::changed(self.stocks.get(&listing.name), &listing.change).map(|stock| {
                    self.stocks.insert(listing.name, stock);
                    Decision::Fresh(Outcome::Listed { stock_version: stock.version })
                })
            }
            Operation::Basket(basket) => Ok(self.basket(basket)),
            Operation::Settle(settlement) => self.settle(settlement),
            Operation::Return(request) => self.give_back(request),
        };
        let decision = result.unwrap_or_else(|rejection| Decision::Fresh(Outcome::Rejected(rejection)));
        let outcome = decision.outcome().expect("the key is new");
        self.decided.insert(operation.key().clone(), (operation.clone(), self.index, outcome));
        decision
    }

    fn now(&self) -> u64 {
        self.time.millis()
    }

    fn listed(&self, name: StockName) -> Result<&ModelStock, Rejection> {
        self.stocks.get(&name).filter(|stock| !stock.is_removed).ok_or(Rejection::StockNotFound)
    }

    fn stock_mut(&mut self, name: StockName) -> &mut ModelStock {
        self.stocks.get_mut(&name).expect("the stock was checked")
    }

    /// `earlier` is what the earlier lines of the same basket have bought of this stock, minus what they have sold.
    fn check(&self, line: &Line, account: Option<&AccountId>, earlier: Number) -> Result<PricedLine, Rejection> {
        let Line { name, side, quantity, limit_price } = *line;
        let stock = self.listed(name)?;
        let price = stock.price;
        let limit = limit_price.unwrap_or(stock.price);
        if account.is_none() && (stock.sellers == Sellers::Owners || stock.max_per_account.is_some()) {
            return Err(Rejection::AccountRequired);
        }
        match side {
            Side::Buy if price > limit => return Err(Rejection::PriceLimit { price }),
            Side::Sell if price < limit => return Err(Rejection::PriceLimit { price }),
            Side::Sell if stock.sellers == Sellers::Nobody => return Err(Rejection::SellingDisabled),
            _ => {}
        }
        stock.check_units(signed(side, quantity), account.map(|account| self.position(account, name)), earlier)?;
        Ok(PricedLine { name, side, quantity, price })
    }

    /// Changes the stock, and returns the order for [`Self::record`].
    fn fill(&mut self, key: &IdempotencyKey, line: PricedLine) -> Order {
        let PricedLine { name, side, quantity, price } = line;
        let stock = self.stock_mut(name);
        stock.bought += signed(side, quantity);
        stock.volume += Number::from(quantity.get());
        stock.version += 1;
        let stock_version = stock.version;
        let number = self.orders.len() as u64 + 1;
        let key = key.clone();
        let log_index = self.index;
        let time = self.time;
        Order {
            number,
            key,
            name,
            side,
            quantity,
            price,
            stock_version,
            log_index,
            time,
            reference: None,
            account: None,
            basket: None,
            returns: None,
        }
    }

    fn record(&mut self, order: Order) -> Decision {
        let Order { number, stock_version, price, time, .. } = order;
        self.digests.push(self.digest().extended(&order));
        self.orders.push(order);
        Decision::Ordered { number, stock_version, price, time }
    }

    fn trade(&mut self, trade: &Trade) -> Result<Decision, Rejection> {
        let Trade { key, name, side, quantity, limit_price, stock_version, reference, account, .. } = trade.clone();
        self.listed(name)?.check_version(stock_version)?;
        let line = self.check(&Line { name, side, quantity, limit_price }, account.as_ref(), 0)?;
        let order = self.fill(&key, line);
        Ok(self.record(Order { reference, account, ..order }))
    }

    fn basket(&mut self, request: &NewBasket) -> Decision {
        let NewBasket { key, account, reference, hold_seconds, .. } = request.clone();
        let mut lines = Vec::<PricedLine>::new();
        let mut failing = Vec::new();
        for (index, line) in request.lines.iter().enumerate() {
            let earlier = lines.iter().filter(|earlier| earlier.name == line.name);
            match self.check(line, account.as_ref(), earlier.map(|line| signed(line.side, line.quantity)).sum()) {
                Ok(line) => lines.push(line),
                Err(rejection) => failing.push((index, rejection)),
            }
        }
        if !failing.is_empty() {
            return Decision::BasketRejected(RejectedLines(failing));
        }
        let id = self.baskets.len() as u64 + 1;
        let time = Timestamp::from_millis(self.now());
        let expires = hold_seconds.map(|seconds| Timestamp::from_millis(self.now() + 1_000 * u64::from(seconds)));
        let state = if expires.is_some() { BasketState::Held } else { BasketState::Confirmed };
        self.baskets.push(Basket { id, key, state, lines, account, reference, time, expires, first_order: None });
        self.enter(id, state);
        Decision::Basket(Box::new(self.baskets[id as usize - 1].clone()))
    }

    /// Gives a basket its first state or its final one.
    fn enter(&mut self, id: u64, state: BasketState) {
        let first_order = (state == BasketState::Confirmed).then_some(self.orders.len() as u64 + 1);
        let basket = Basket { state, first_order, ..self.baskets[id as usize - 1].clone() };
        for line in &basket.lines {
            let units = Number::from(line.quantity.get());
            if basket.expires.is_some() {
                self.stock_mut(line.name).held += if state == BasketState::Held { units } else { -units };
            }
            if state == BasketState::Confirmed {
                let account = basket.account.clone();
                let reference = basket.reference.clone();
                let order = self.fill(&basket.key, *line);
                self.record(Order { account, reference, basket: Some(id), ..order });
            } else {
                self.stock_mut(line.name).version += 1;
            }
        }
        self.baskets[id as usize - 1] = basket;
    }

    fn has_expired(&self, hold: &Basket) -> bool {
        hold.expires <= Some(self.time) || hold.time.millis() > self.now() + SKEW_MS_MAX
    }

    fn sweep(&mut self) {
        // The order matters only if one sweep cannot end them all: by deadline up to the first live hold, and then the
        // newest first.
        let mut holds: Vec<_> = self.holds().cloned().collect();
        holds.sort_by_key(|hold| (hold.expires, hold.id));
        let first_live = holds.iter().take_while(|hold| self.has_expired(hold)).count();
        holds[first_live..].sort_by_key(|hold| Reverse((hold.time, hold.id)));
        let mut lines = 0;
        for hold in holds {
            if lines < SWEPT_LINES_MAX && self.has_expired(&hold) {
                self.enter(hold.id, BasketState::Expired);
                lines += hold.lines.len();
            }
        }
    }

    fn settle(&mut self, request: &Settlement) -> Result<Decision, Rejection> {
        let Settlement { key, id, action, actor, lines } = request;
        let basket = self.baskets.iter().find(|basket| basket.id == *id && can_see(actor, basket.account.as_ref()));
        // Without lines, the basket did not exist yet when the frontend looked for it.
        let basket = basket.filter(|_| *lines > 0).ok_or(Rejection::BasketNotFound)?;
        check_token(actor, key, &basket.key)?;
        match (basket.state, action) {
            (BasketState::Held, _) if self.has_expired(basket) => {
                self.enter(*id, BasketState::Expired);
                return Err(Rejection::HoldExpired);
            }
            (BasketState::Held, Settle::Confirm) => self.enter(*id, BasketState::Confirmed),
            (BasketState::Held, Settle::Cancel) => self.enter(*id, BasketState::Cancelled),
            (BasketState::Confirmed, Settle::Confirm) | (BasketState::Cancelled, Settle::Cancel) => {}
            (BasketState::Confirmed, Settle::Cancel) => return Err(Rejection::BasketConfirmed),
            (BasketState::Cancelled, Settle::Confirm) => return Err(Rejection::BasketCancelled),
            (BasketState::Expired, _) => return Err(Rejection::HoldExpired),
        }
        Ok(Decision::Basket(Box::new(self.baskets[*id as usize - 1].clone())))
    }

    fn give_back(&mut self, request: &Return) -> Result<Decision, Rejection> {
        let Return { key, number, quantity, actor } = request;
        let bought = self.orders.iter().find(|order| order.number == *number && can_see(actor, order.account.as_ref()));
        let bought = bought.ok_or(Rejection::OrderNotFound)?.clone();
        check_token(actor, key, &bought.key)?;
        if bought.side == Side::Sell {
            return Err(Rejection::NotABuy);
        }
        let with_returns = self.orders.iter().filter(|order| order.number == *number || order.returns == Some(*number));
        let available = to_u64(with_returns.map(|order| signed(order.side, order.quantity)).sum());
        let units = quantity.map_or(available, Quantity::get);
        if !(1..=available).contains(&units) {
            return Err(Rejection::ReturnLimit { available });
        }
        let Order { name, price, account, reference, .. } = bought;
        let position = account.as_ref().map(|account| self.position(account, name));
        self.listed(name)?.check_units(-Number::from(units), position, 0)?;
        let quantity = Quantity::new(units).expect("a part of an order");
        let order = self.fill(key, PricedLine { name, side: Side::Sell, quantity, price });
        Ok(self.record(Order { account, reference, returns: Some(*number), ..order }))
    }

    /// The open holds, by id.
    pub fn holds(&self) -> impl Iterator<Item = &Basket> {
        self.baskets.iter().filter(|basket| basket.state == BasketState::Held)
    }

    pub fn position(&self, account: &AccountId, name: StockName) -> AccountPosition {
        let orders = self.orders.iter().filter(|order| order.account.as_ref() == Some(account) && order.name == name);
        let owned: Number = orders.map(|order| signed(order.side, order.quantity)).sum();
        let lines = self.holds().filter(|hold| hold.account.as_ref() == Some(account)).flat_map(|hold| &hold.lines);
        let held = lines.filter(|line| line.name == name).map(|line| line.quantity.get()).sum();
        AccountPosition { quantity: owned.try_into().expect("a test has few orders"), held }
    }

    pub fn digest(&self) -> Digest {
        self.digests.last().copied().unwrap_or_default()
    }

    /// The digest over the orders up to this number, if there are so many.
    pub fn digest_at(&self, number: usize) -> Option<Digest> {
        match number.checked_sub(1) {
            None => Some(Digest::default()),
            Some(before) => self.digests.get(before).copied(),
        }
    }

    pub fn inventory(&self) -> Vec<StockRecord> {
        self.stocks.iter().map(|(name, stock)| stock.to_record(*name)).collect()
    }

    pub fn outcomes(&self) -> impl Iterator<Item = (IdempotencyKey, StoredOutcome)> {
        self.decided.iter().map(|(key, (operation, log_index, outcome))| {
            let fingerprint = operation.fingerprint();
            (key.clone(), StoredOutcome { fingerprint, log_index: *log_index, outcome: *outcome })
        })
    }
}
