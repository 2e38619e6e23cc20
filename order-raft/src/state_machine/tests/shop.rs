//! A small shop on a real database, with a manual clock.

use Side::Buy;
use bazaar_protocol::query::BasketById;
use bazaar_shop::{
    KeyScope,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, Return, Update},
};

use super::*;

/// 100 of A and 50 of B, at most 200 of each. Requests use the account `ann`, each with a new key.
pub(super) struct Shop {
    pub(super) state: Arc<ReplicatedState>,
    directory: tempfile::TempDir,
    pub(super) now_ms: u64,
}

impl Shop {
    pub(super) fn new() -> Self {
        let (directory, state) = open();
        apply(&state, 1, &listed());
        Self { state, directory, now_ms: 1_000_000 }
    }

    pub(super) fn restarted(self) -> Self {
        drop(self.state);
        Self { state: ReplicatedState::open(self.directory.path()).unwrap(), ..self }
    }

    pub(super) fn key(&self) -> IdempotencyKey {
        key(&self.state.applied_index().to_string()).scoped(KeyScope::new("till").ok().as_ref())
    }

    pub(super) fn apply(&self, operations: Vec<Operation>) -> Vec<Decision> {
        let command = Command { time: Timestamp::from_millis(self.now_ms), ..Command::new(operations) };
        apply(&self.state, self.state.applied_index() + 1, &command)
    }

    pub(super) fn run(&self, operation: Operation) -> Result<Outcome, Rejection> {
        match self.apply(vec![operation])[0].outcome().unwrap() {
            Outcome::Rejected(rejection) => Err(rejection),
            outcome => Ok(outcome),
        }
    }

    pub(super) fn basket(&self, lines: &[(&str, Side, u64)], hold_seconds: Option<u32>) -> Result<Outcome, Rejection> {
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
    pub(super) fn hold(&self, quantity: u64) -> u64 {
        match self.basket(&[("A", Buy, quantity)], Some(10)) {
            Ok(Outcome::Basket { id }) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn trade(&self, side: Side, quantity: u64) -> Result<Outcome, Rejection> {
        self.run(Trade { key: self.key(), account: "ann".parse().ok(), ..trade("k", "A", side, quantity) }.into())
    }

    pub(super) fn settle(&self, id: u64, action: BasketAction) -> Result<Outcome, Rejection> {
        self.run(Operation::OnBasket(BasketRequest {
            key: self.key(),
            id,
            action,
            actor: Actor::Token,
            lines: Some(BASKET_LINES_MAX as u16),
        }))
    }

    /// A quantity of 0 returns the rest.
    pub(super) fn give_back(&self, number: u64, quantity: u64) -> Result<Outcome, Rejection> {
        self.run(Operation::Return(Return {
            key: self.key(),
            number,
            quantity: Quantity::new(quantity).ok(),
            restock: true,
            actor: Actor::Token,
        }))
    }

    pub(super) fn update(&self, update: Update) -> Result<Outcome, Rejection> {
        self.run(Listing::new(self.key(), name("A"), ListingChange::Update(update)).into())
    }

    pub(super) fn read(&self, id: u64) -> Basket {
        query(&self.state, BasketById(id)).0.unwrap()
    }

    /// Units of A: available, held, and owned by `ann`.
    pub(super) fn units(&self) -> (u64, u64, i64) {
        let stock = self.state.inventory().unwrap().stocks[0];
        let page = query(&self.state, PositionsOf { account: "ann".parse().unwrap(), after: None, limit: 1 }).0;
        let position = page.items.first().map(|(_, position)| *position).unwrap_or_default();
        assert_eq!(position.held, stock.held);
        (stock.quantity(), stock.held, position.quantity)
    }
}
