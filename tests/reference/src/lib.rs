//! A simple model of the state machine, with which the oracle and the fuzzer compare the real one. It shares the
//! types with it, but no rules. It stores no positions and no returned quantities, but adds up the orders and holds.
//!
//! It knows no limits on the numbers of stocks and holds.

mod baskets;
mod stock;

use std::collections::BTreeMap;

use bazaar_shop::{
    AccountId, Command, IdempotencyKey, Listing, Operation, Order, Outcome, Quantity, Rejection, Sellers, Side, Stock,
    StockChange, StockName, Timestamp, Trade,
    basket::{Basket, BasketState, PricedLine},
    digest::Digest,
    feed::{Event, EventType, OtherEvent, Progress, UnitChange},
    inventory::AccountPosition,
    operation::{Line, NewBasket},
    order::{Decision, StoredOutcome},
};

use self::stock::{ModelStock, Number, to_u64};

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
    pub events: Vec<Event>,
    /// When holds last got a new deadline.
    renewed: BTreeMap<u64, Timestamp>,
    /// The digest after each order.
    digests: Vec<Digest>,
    /// The log index and the time of the current entry.
    index: u64,
    time: Timestamp,
    /// Whether an entry has had cluster version 2 or later.
    is_strict: bool,
}

/// The units that a buy adds to a position; negative for a sell.
fn signed(side: Side, quantity: Quantity) -> Number {
    Number::from(quantity.get()) * if side == Side::Buy { 1 } else { -1 }
}

/// Whether the client sent the same request. The frontend adds the actor.
fn is_retry(first: &Operation, second: &Operation) -> bool {
    match (first, second) {
        (Operation::OnBasket(a), Operation::OnBasket(b)) => (a.id, &a.action) == (b.id, &b.action),
        (Operation::Return(a), Operation::Return(b)) => {
            (a.number, a.quantity, a.restock) == (b.number, b.quantity, b.restock)
        }
        _ => as_sent(first) == as_sent(second),
    }
}

/// Ignores the account supplied by a token, and the spelling of the side.
fn as_sent(operation: &Operation) -> Operation {
    let mut sent = operation.clone();
    if let Operation::Trade(Trade { account, is_account_implied, .. })
    | Operation::Basket(NewBasket { account, is_account_implied, .. }) = &mut sent
        && std::mem::take(is_account_implied)
    {
        *account = None;
    }
    if let Operation::Trade(trade) = &mut sent {
        trade.legacy_side = None;
    }
    sent
}

impl Model {
    pub fn apply(&mut self, index: u64, command: &Command) -> Expected {
        self.index = index;
        self.time = command.time;
        self.is_strict |= command.version >= 2;
        let before = self.stocks.clone();
        if command.operations.is_empty() {
            self.sweep();
        }
        let decisions = command.operations.iter().map(|operation| self.decide(operation)).collect();
        let changes = self.stocks.iter().filter_map(|(name, stock)| {
            let previous_version = before.get(name).map(|stock| stock.version);
            (previous_version != Some(stock.version))
                .then(|| StockChange { previous_version, stock: stock.to_stock(*name) })
        });
        Expected { decisions, changes: changes.collect() }
    }

    fn decide(&mut self, operation: &Operation) -> Decision {
        if let Some((first, _, outcome)) = self.decided.get(operation.key()) {
            return if is_retry(first, operation) { Decision::Replayed(*outcome) } else { Decision::KeyReused };
        }
        let result = match operation {
            Operation::Trade(trade) => self.trade(trade),
            Operation::Listing(listing) => self.listing(listing),
            Operation::Basket(basket) => Ok(self.basket(basket)),
            Operation::OnBasket(request) => self.on_basket(request),
            Operation::Return(request) => self.give_back(request),
        };
        let decision = result.unwrap_or_else(|rejection| Decision::Fresh(Outcome::Rejected(rejection)));
        if let Some(outcome) = decision.outcome() {
            self.decided.insert(operation.key().clone(), (operation.clone(), self.index, outcome));
        }
        decision
    }

    fn listing(&mut self, Listing { key, name, change, reference }: &Listing) -> Result<Decision, Rejection> {
        let after = stock::changed(self.stocks.get(name), change, self.is_strict)?;
        let added = after.on_hand - self.stocks.insert(*name, after).map_or(0, |before| before.on_hand);
        let changes = vec![UnitChange { name: *name, on_hand: added as i64, held: 0 }];
        let event = self.next_event(EventType::StockChanged, Some(key), changes);
        let event = OtherEvent { reference: reference.clone(), stock: Some(after.to_stock(*name)), ..event };
        self.events.push(Event::Other(Box::new(event)));
        let shortfall = to_u64((after.held - after.on_hand).max(0));
        Ok(Decision::Fresh(Outcome::Listed { stock_version: after.version, shortfall }))
    }

    fn next_event(&self, kind: EventType, key: Option<&IdempotencyKey>, changes: Vec<UnitChange>) -> OtherEvent {
        OtherEvent {
            progress: Progress { events: self.events.len() as u64 + 1, orders: self.orders.len() as u64 },
            kind,
            time: self.time,
            token: key.and_then(|key| key.scope()).map(str::to_owned),
            reference: None,
            account: None,
            basket: None,
            expires: None,
            stock: None,
            changes,
        }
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
        let Line { name, side, quantity, limit_price, price } = *line;
        let stock = self.listed(name)?;
        let price = price.unwrap_or(stock.price);
        let limit = limit_price.unwrap_or(price);
        if !stock.is_open {
            return Err(Rejection::StockClosed);
        }
        if account.is_none() && (stock.sellers == Sellers::Owners || stock.max_per_account.is_some()) {
            return Err(Rejection::AccountRequired);
        }
        match side {
            Side::Buy if price > limit => return Err(Rejection::PriceLimit { price }),
            Side::Sell if price < limit => return Err(Rejection::PriceLimit { price }),
            Side::Sell if stock.sellers == Sellers::Nobody => return Err(Rejection::SellingDisabled),
            _ => {}
        }
        stock.check_account(signed(side, quantity), account.map(|account| self.position(account, name)), earlier)?;
        stock.check_shelf(signed(side, quantity), earlier)?;
        Ok(PricedLine { name, side, quantity, price, has_own_price: line.price.is_some() })
    }

    /// Changes the stock, and returns the order for [`Self::record`].
    fn fill(&mut self, key: &IdempotencyKey, line: PricedLine) -> Order {
        let PricedLine { name, side, quantity, price, .. } = line;
        let stock = self.stock_mut(name);
        stock.on_hand -= signed(side, quantity);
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
            legacy_side: None,
            quantity,
            price,
            stock_version,
            log_index,
            time,
            reference: None,
            account: None,
            basket: None,
            returns: None,
            restock: true,
            other_events: (self.events.len() - self.orders.len()) as u64,
        }
    }

    fn record(&mut self, order: Order) -> Decision {
        let Order { number, stock_version, price, time, .. } = order;
        self.digests.push(self.digest().extended_by_record(&bazaar_shop::codec::encode(&order)));
        self.events.push(Event::Order(order.clone()));
        self.orders.push(order);
        Decision::Ordered { number, stock_version, price, time }
    }

    fn trade(&mut self, trade: &Trade) -> Result<Decision, Rejection> {
        let Trade { key, name, stock_version, reference, account, legacy_side, .. } = trade.clone();
        self.listed(name)?.check_version(stock_version)?;
        let line = self.check(&trade.line(), account.as_ref(), 0)?;
        let order = self.fill(&key, line);
        Ok(self.record(Order { reference, account, legacy_side, ..order }))
    }

    /// How much of this order has been returned.
    pub fn returned(&self, number: u64) -> u64 {
        let later = &self.orders[number as usize..];
        later.iter().filter(|order| order.returns == Some(number)).map(|order| order.quantity.get()).sum()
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

    /// The digest over the orders up to this number, if there are that many.
    pub fn digest_at(&self, number: usize) -> Option<Digest> {
        match number.checked_sub(1) {
            None => Some(Digest::default()),
            Some(before) => self.digests.get(before).copied(),
        }
    }

    pub fn inventory(&self) -> Vec<Stock> {
        self.stocks.iter().map(|(name, stock)| stock.to_stock(*name)).collect()
    }

    pub fn outcomes(&self) -> impl Iterator<Item = (IdempotencyKey, StoredOutcome)> {
        self.decided.iter().map(|(key, (operation, log_index, outcome))| {
            let fingerprint = operation.fingerprint();
            (key.clone(), StoredOutcome { fingerprint, log_index: *log_index, outcome: *outcome })
        })
    }
}
