//! Populates the fake leader directly with a realistic amount of data.

use bazaar_shop::{
    AccountId, Cents, IdempotencyKey, KeyScope, Quantity, Side, Stock, StockName, Trade,
    basket::{Basket, BasketState, PricedLine},
    feed::{EventType, OtherEvent, Progress, UnitChange},
};

use super::{World, order_time};

fn account(id: &str) -> Option<AccountId> {
    Some(AccountId::new(id).unwrap())
}

/// A name that sorts in numeric order.
pub(crate) fn numbered_name(number: usize) -> StockName {
    StockName::new(&format!("S{number:06}")).unwrap()
}

impl World {
    /// Adds a sale of one unit, as if it had come through another frontend.
    pub(crate) fn add_order(&mut self, name: &str, owner: &str) {
        let key = IdempotencyKey::new(&format!("order-{}", self.orders.len() + 1)).unwrap();
        let trade = Trade::new(key, name.parse().unwrap(), Side::Sell, Quantity::new(1).unwrap());
        self.decide(&Trade { account: account(owner), ..trade });
    }

    /// Adds the event for a new hold on `stocks` distinct stocks.
    pub(crate) fn add_hold_event(&mut self, owner: &str, stocks: usize) {
        self.other_events.push(OtherEvent {
            progress: Progress { events: self.end().events + 1, ..self.end() },
            kind: EventType::HoldMade,
            time: order_time(),
            token: None,
            reference: None,
            account: account(owner),
            basket: Some(1),
            expires: Some(order_time()),
            stock: None,
            changes: (0..stocks)
                .map(|number| UnitChange { name: numbered_name(number), on_hand: 0, held: 1 })
                .collect(),
        });
    }

    /// Adds `orders` orders across two stocks and two accounts, interleaved with other events so that order numbers
    /// differ from event numbers.
    pub(crate) fn add_history(&mut self, orders: usize) {
        for number in 0..orders {
            let owner = if number % 4 == 0 { "bob" } else { "alice" };
            if number % 7 == 0 {
                self.add_hold_event(owner, 1);
            }
            self.add_order(if number % 3 == 0 { "GameStart" } else { "BoarCo" }, owner);
        }
    }

    /// Adds an open hold created by `token`.
    pub(crate) fn add_hold(&mut self, token: &str, owner: &str, lines: usize) {
        let id = self.holds.len() as u64 + 1;
        let line = |number| PricedLine {
            name: numbered_name(number),
            side: Side::Buy,
            quantity: Quantity::new(1).unwrap(),
            price: Cents::new(100).unwrap(),
            has_own_price: false,
        };
        self.holds.push(Basket {
            id,
            key: IdempotencyKey::new(&format!("hold-{id}")).unwrap().scoped(Some(&KeyScope::new(token).unwrap())),
            state: BasketState::Held,
            version: 1,
            lines: (0..lines).map(line).collect(),
            account: account(owner),
            reference: None,
            time: order_time(),
            expires: Some(order_time()),
            first_order: None,
        });
    }

    /// Lists the stocks with the first `count` numbered names.
    pub(crate) fn add_stocks(&mut self, count: usize) {
        let stock = |number| Stock::new(numbered_name(number), Cents::new(100).unwrap(), number as u64);
        self.stocks.extend((0..count).map(stock).map(|stock| (stock.name, stock)));
    }

    /// Commits a log entry that sets a stock to this value.
    pub(crate) fn change_stock(&mut self, stock: Stock) {
        self.log_index += 1;
        self.stocks.insert(stock.name, stock);
        self.changes.insert(self.log_index, stock);
    }
}
