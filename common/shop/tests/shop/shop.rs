//! A small shop in memory, with a clock that the test sets.

use bazaar_shop::{
    Cents, Command, IdempotencyKey, KeyScope, Listing, ListingChange, Operation, Order, Outcome, Quantity, Rejection,
    Sellers,
    Side::{self, Buy},
    StockName, Timestamp, Trade,
    apply::{Store, memory::MemoryShop, rows},
    basket::{Basket, RejectedLines},
    inventory::AccountPosition,
    limits::BASKET_LINES_MAX,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, Return, Update},
    order::Decision,
};

pub(crate) const YEAR_MS: u64 = 365 * 86_400_000;
pub(crate) const CONFIRM: BasketAction = BasketAction::Confirm { version: None };

pub(crate) fn name(text: &str) -> StockName {
    text.parse().unwrap()
}

pub(crate) fn key(text: &str) -> IdempotencyKey {
    text.parse().unwrap()
}

pub(crate) fn trade(key_text: &str, stock: &str, side: Side, quantity: u64) -> Trade {
    Trade::new(key(key_text), name(stock), side, Quantity::new(quantity).unwrap())
}

/// 100 of A and 50 of B at 15.99, at most 200 of each. Requests are those of the account `ann`, each with a new key.
pub(crate) struct Shop {
    pub(crate) memory: MemoryShop,
    pub(crate) now_ms: u64,
    pub(crate) token: &'static str,
    pub(crate) actor: Actor,
    entries: u64,
}

impl Shop {
    pub(crate) fn new() -> Self {
        let mut shop = Self {
            memory: MemoryShop::default(),
            now_ms: 50 * YEAR_MS,
            token: "till",
            actor: Actor::Token,
            entries: 0,
        };
        for (stock, quantity) in [("A", 100), ("B", 50)] {
            let price = Cents::new(1_599).unwrap();
            let change = ListingChange::List {
                price,
                quantity,
                max_quantity: Some(200),
                sellers: Sellers::Anyone,
                max_per_account: None,
            };
            shop.run(Listing::new(shop.key(), name(stock), change).into()).unwrap();
        }
        shop
    }

    /// The key of the next request.
    pub(crate) fn key(&self) -> IdempotencyKey {
        key(&self.entries.to_string()).scoped(KeyScope::new(self.token).ok().as_ref())
    }

    pub(crate) fn apply(&mut self, operations: Vec<Operation>) -> Vec<Decision> {
        self.entries += 1;
        self.memory.apply(&Command { time: Timestamp::from_millis(self.now_ms), ..Command::new(operations) }).unwrap()
    }

    pub(crate) fn run(&mut self, operation: Operation) -> Result<Outcome, Rejection> {
        match self.apply(vec![operation])[0].outcome().unwrap() {
            Outcome::Rejected(rejection) => Err(rejection),
            outcome => Ok(outcome),
        }
    }

    pub(crate) fn basket(
        &mut self,
        lines: &[(&str, Side, u64)],
        hold_seconds: Option<u32>,
    ) -> Result<Outcome, Rejection> {
        let lines = lines.iter().map(|&(stock, side, quantity)| trade("k", stock, side, quantity).line()).collect();
        self.run(Operation::Basket(NewBasket {
            key: self.key(),
            lines,
            account: "ann".parse().ok(),
            is_account_implied: false,
            reference: None,
            hold_seconds,
        }))
    }

    /// Holds units of A for ten seconds.
    pub(crate) fn hold(&mut self, quantity: u64) -> u64 {
        match self.basket(&[("A", Buy, quantity)], Some(10)) {
            Ok(Outcome::Basket { id }) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn trade(&mut self, side: Side, quantity: u64) -> Result<Outcome, Rejection> {
        self.run(Trade { key: self.key(), account: "ann".parse().ok(), ..trade("k", "A", side, quantity) }.into())
    }

    pub(crate) fn settle(&mut self, id: u64, action: BasketAction) -> Result<Outcome, Rejection> {
        self.run(Operation::OnBasket(BasketRequest {
            key: self.key(),
            id,
            action,
            actor: self.actor.clone(),
            lines: Some(BASKET_LINES_MAX as u16),
        }))
    }

    /// The quantity 0 returns the rest.
    pub(crate) fn give_back(&mut self, number: u64, quantity: u64) -> Result<Outcome, Rejection> {
        self.run(Operation::Return(Return {
            key: self.key(),
            number,
            quantity: Quantity::new(quantity).ok(),
            restock: true,
            actor: self.actor.clone(),
        }))
    }

    pub(crate) fn change(&mut self, change: ListingChange) -> Result<Outcome, Rejection> {
        self.run(Listing { key: self.key(), name: name("A"), change, reference: None }.into())
    }

    pub(crate) fn update(&mut self, update: Update) -> Result<Outcome, Rejection> {
        self.change(ListingChange::Update(update))
    }

    pub(crate) fn read(&self, id: u64) -> Basket {
        self.memory.store.row(&rows::numbered(rows::BASKET, id)).unwrap().unwrap()
    }

    pub(crate) fn order(&self, number: u64) -> Order {
        self.memory.store.order(number).unwrap().unwrap()
    }

    pub(crate) fn rejected_lines(&self, key: &IdempotencyKey) -> Vec<(usize, Rejection)> {
        let RejectedLines(lines) = self.memory.store.row(&rows::rejected(key)).unwrap().unwrap();
        lines
    }

    /// Of A: available, held, and owned by `ann`.
    pub(crate) fn units(&self) -> (u64, u64, i64) {
        let stock = self.memory.state.stocks[&name("A")];
        let row = rows::position(&"ann".parse().unwrap(), &stock.name);
        let position: AccountPosition = self.memory.store.row(&row).unwrap().unwrap_or_default();
        assert_eq!(position.held, stock.held);
        (stock.quantity(), stock.held, position.quantity)
    }
}
