//! Adds baskets, holds, returns and wrong clocks to a plan. Clients guess the ids and order numbers, since a plan is fixed
//! before its run.

use bazaar_domain::{
    AccountId, Operation, Quantity, Side,
    operation::{Actor, Line, NewBasket, Return, Settle, Settlement},
};
use rand::RngExt;

use super::{CLIENTS_FROM, LOOKED_AFTER_MAX, Script};
use crate::{
    clock::{MILLI, Micros},
    plan::{Action, FaultKind, TICKET, key, name},
};

const YEAR_SECONDS: i64 = 365 * 86_400;
const BASKET_EVERY: Micros = 600 * MILLI;
/// A little longer than a hold lasts.
const SETTLED_AFTER_MAX: Micros = 1_200 * MILLI;

impl Script {
    pub(super) fn add_shopping(&mut self) {
        for (start, count) in (CLIENTS_FROM..self.until).step_by(BASKET_EVERY as usize).zip(1_u64..) {
            let at = start + self.rng.random_range(0..BASKET_EVERY);
            self.basket(at, count);
            for attempt in 0..self.rng.random_range(0..=3) {
                let key = key(&format!("b{count}-{attempt}"));
                let actor = Actor::Admin;
                let id = self.rng.random_range(count.div_ceil(2)..=count);
                let operation = match self.rng.random_range(0..5) {
                    0 | 1 => Operation::Settle(Settlement { key, id, action: Settle::Confirm, actor, lines: 1 }),
                    2 => Operation::Settle(Settlement { key, id, action: Settle::Cancel, actor, lines: 1 }),
                    _ => Operation::Return(Return { key, number: id, quantity: Quantity::new(attempt).ok(), actor }),
                };
                self.ask_within(at, SETTLED_AFTER_MAX, Action::Write(operation));
            }
            if self.rng.random_bool(0.15) {
                let seconds = [-YEAR_SECONDS, -1, 1, YEAR_SECONDS][self.rng.random_range(0..4)];
                self.fault(start, 100..1_000, FaultKind::WrongClock { seconds });
            }
        }
    }

    /// Adds a basket, and a lookup of one of its stocks.
    fn basket(&mut self, at: Micros, count: u64) {
        let hold_seconds = self.rng.random_bool(0.7).then_some(1);
        let names = [self.stock(), name(TICKET), self.stock()];
        let lines = names.map(|name| {
            let side = if hold_seconds.is_some() || self.rng.random_bool(0.6) { Side::Buy } else { Side::Sell };
            let quantity = Quantity::new(self.rng.random_range(1..=3)).expect("a small quantity");
            Line { name, side, quantity, limit_price: None }
        });
        let account = AccountId::new(&format!("a{}", count / 3)).ok();
        let basket =
            NewBasket { key: key(&format!("b{count}")), lines: lines.into(), account, reference: None, hold_seconds };
        self.ask_within(at, MILLI, Action::Write(Operation::Basket(basket)));
        let stock = names[self.rng.random_range(0..names.len())];
        self.ask_within(at, LOOKED_AFTER_MAX, Action::Lookup { stock });
    }

    fn ask_within(&mut self, from: Micros, delay_max: Micros, action: Action) {
        let at = self.rng.random_range(from..from + delay_max).min(self.until - 1);
        self.ask(at, action);
    }
}
