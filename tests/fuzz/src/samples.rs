//! Valid values for seeds and tests.

use std::collections::BTreeMap;

use bazaar_order_raft::raft::types::{Entry, LogCommand, LogId, Member, RaftId, TypeConfig};
use bazaar_shop::{
    AccountId, Cents, Command, IdempotencyKey, Listing, ListingChange, Operation, Quantity, Reference, Sellers, Side,
    Stock, StockName, Timestamp, Trade,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, QuantityChange, Return, Update},
};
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

fn trade(number: u64) -> Trade {
    let side = if number.is_multiple_of(2) { Side::Buy } else { Side::Sell };
    let quantity = Quantity::new(3).expect("positive");
    Trade::new(key(&format!("k-{number}")), name("GameStart"), side, quantity)
}

fn listing(change: ListingChange) -> Listing {
    Listing { key: key("listing"), name: name("GameStart"), change, reference: None }
}

fn changes() -> [ListingChange; 7] {
    [
        ListingChange::list(price(), 100),
        ListingChange::List {
            price: price(),
            quantity: 100,
            max_quantity: Some(200),
            sellers: Sellers::Anyone,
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

fn account() -> AccountId {
    AccountId::new("ann@example.org").expect("an account")
}

fn shop_operations() -> Vec<Operation> {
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
            action: BasketAction::Confirm { version: Some(1) },
            actor,
            lines: None,
        }),
        Operation::Return(Return { key: key("return"), number: 1, quantity: None, restock: true, actor: Actor::Token }),
    ]
}

fn commands() -> Vec<Command> {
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

/// The inverse of [`super::selected`].
pub(crate) fn with_selector(selector: usize, bytes: &[u8]) -> Vec<u8> {
    let selector = u8::try_from(selector).expect("there are fewer than 256 kinds");
    [&[selector][..], bytes].concat()
}
