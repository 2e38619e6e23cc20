//! Valid values for seeds and tests.

use std::collections::BTreeMap;

use bazaar_domain::{
    AccountId, Cents, Command, IdempotencyKey, Listing, ListingChange, Operation, Order, Outcome, Quantity, Reference,
    Rejection, Sellers, Side, Stock, StockName, Timestamp, Trade,
    basket::{Basket, BasketState, PricedLine, RejectedLines},
    operation::{Actor, BasketAction, BasketRequest, NewBasket, QuantityChange, Return, Update},
    order::StoredOutcome,
};
use bazaar_order_raft::raft::types::{Entry, LogCommand, LogId, Member, RaftId, TypeConfig};
use openraft::{EntryPayload, Membership};

pub(crate) fn name(text: &str) -> StockName {
    text.parse().expect("a name")
}

pub(crate) fn key(text: &str) -> IdempotencyKey {
    text.parse().expect("a key")
}

fn price() -> Cents {
    Cents::new(1_599).expect("a small price")
}

pub(crate) fn trade(number: u64) -> Trade {
    let side = if number.is_multiple_of(2) { Side::Buy } else { Side::Sell };
    let quantity = Quantity::new(3).expect("positive");
    Trade::new(key(&format!("k-{number}")), name("GameStart"), side, quantity)
}

pub(crate) fn listing(change: ListingChange) -> Listing {
    Listing { key: key("listing"), name: name("GameStart"), change, reference: None }
}

pub(crate) fn changes() -> [ListingChange; 7] {
    [
        ListingChange::list(price(), 100),
        ListingChange::List {
            price: price(),
            quantity: 100,
            max_quantity: Some(200),
            sellers: Default::default(),
            max_per_account: None,
        },
        ListingChange::Reprice { price: price() },
        ListingChange::Restock { quantity: 50 },
        ListingChange::Remove,
        ListingChange::List {
            price: price(),
            quantity: 100,
            max_quantity: None,
            sellers: Sellers::Owners,
            max_per_account: Some(2),
        },
        ListingChange::Update(Update {
            quantity: Some(QuantityChange::Lower(5)),
            max_per_account: Some(None),
            version: Some(2),
            ..Update::default()
        }),
    ]
}

pub(crate) fn account() -> AccountId {
    AccountId::new("ann@example.org").expect("an account")
}

pub(crate) fn shop_operations() -> Vec<Operation> {
    let lines = vec![trade(2).line(); 2];
    let actor = Actor::Bound(account());
    vec![
        Operation::Trade(Trade { account: Some(account()), ..trade(1) }),
        Operation::Basket(NewBasket {
            key: key("hold"),
            lines,
            account: Some(account()),
            is_account_implied: true,
            reference: None,
            hold_seconds: Some(600),
        }),
        Operation::OnBasket(BasketRequest {
            key: key("confirm"),
            id: 1,
            action: BasketAction::Confirm,
            actor,
            lines: 2,
        }),
        Operation::Return(Return { key: key("return"), number: 1, quantity: None, restock: true, actor: Actor::Token }),
    ]
}

pub(crate) fn basket() -> Basket {
    let Order { key, name, side, quantity, price, time: expires, reference, .. } = order();
    let lines = vec![PricedLine { name, side, quantity, price }];
    let time = Timestamp::from_millis(1);
    let state = BasketState::Confirmed;
    let account = Some(account());
    Basket { id: 1, key, state, lines, account, reference, time, expires: Some(expires), first_order: Some(1) }
}

pub(crate) fn rejected_lines() -> RejectedLines {
    RejectedLines(vec![(1, Rejection::AccountLimit { available: 2 })])
}

pub(crate) fn stock_with_rules() -> Stock {
    Stock { held: 2, sellers: Sellers::Owners, max_per_account: Some(2), ..stock() }
}

pub(crate) fn order_with_account() -> Order {
    Order { account: Some(account()), basket: Some(1), returns: Some(1), ..order() }
}

pub(crate) fn commands() -> Vec<Command> {
    let listings = changes().map(listing).to_vec();
    let limited = Trade { limit_price: Some(price()), reference: Reference::new("cart 17").ok(), ..trade(1) };
    vec![
        Command::new(vec![trade(1)]),
        Command::new((1..4).map(trade).chain([limited]).collect()),
        Command::new(listings),
        Command::new(shop_operations()),
    ]
}

pub(crate) fn stock() -> Stock {
    Stock { trade_volume: 3, version: 2, max_quantity: Some(200), ..Stock::new(name("GameStart"), price(), 97) }
}

pub(crate) fn order() -> Order {
    let Trade { key, name, side, quantity, .. } = trade(1);
    let time = Timestamp::from_millis(1_700_000_000_123);
    let reference = Reference::new("cart 17").ok();
    Order {
        number: 1,
        key,
        name,
        side,
        quantity,
        price: price(),
        stock_version: 2,
        log_index: 7,
        time,
        reference,
        account: None,
        basket: None,
        returns: None,
        restock: true,
        other_events: 0,
        returned: 0,
    }
}

pub(crate) fn outcome() -> StoredOutcome {
    let rejected = Outcome::Rejected(Rejection::InsufficientQuantity { available: 2 });
    StoredOutcome { fingerprint: trade(1).fingerprint(), log_index: 7, outcome: rejected }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    openraft::testing::log_id::<TypeConfig>(term, RaftId::initial(1), index)
}

pub(crate) fn member() -> Member {
    Member { peers: "127.0.0.1:16016".into(), service: "127.0.0.1:16006".into(), admin: "127.0.0.1:16026".into() }
}

/// Three voters and a learner.
pub(crate) fn members() -> Membership<RaftId, Member> {
    let voters = [1, 2, 3].map(RaftId::initial);
    let learner = RaftId { replica: 2, incarnation: 0xabcd };
    let members = voters.into_iter().chain([learner]).map(|id| (id, member()));
    Membership::new(vec![voters.into()], members.collect::<BTreeMap<_, _>>()).expect("every voter is a member")
}

/// Entries of every kind.
pub(crate) fn entries() -> Vec<Entry> {
    let of_raft = [EntryPayload::Membership(members()), EntryPayload::Blank];
    let of_clients = commands().into_iter().map(|command| {
        EntryPayload::Normal(LogCommand::encode(&Command { time: Timestamp::from_millis(1), ..command }))
    });
    let payloads = of_raft.into_iter().chain(of_clients);
    payloads.zip(0..).map(|(payload, index)| Entry { log_id: log_id(2, index), payload }).collect()
}

/// The reverse of [`super::selected`].
pub(crate) fn with_selector(selector: usize, bytes: &[u8]) -> Vec<u8> {
    let selector = u8::try_from(selector).expect("there are fewer than 256 kinds");
    [&[selector][..], bytes].concat()
}
