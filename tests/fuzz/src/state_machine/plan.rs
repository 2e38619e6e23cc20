//! Turns the input into the steps of a run. It uses few keys and stocks, so that they repeat, and quantities near their
//! limits.

use arbitrary::{Result, Unstructured};
use bazaar_order_raft::raft::types::{Entry, LogCommand};
use bazaar_shop::{
    Cents, Command, IdempotencyKey, Listing, ListingChange, Quantity, Side, StockName, Trade,
    limits::{PRICE_CENTS_MAX, STOCK_QUANTITY_MAX, TRADE_QUANTITY_MAX},
};
use openraft::EntryPayload;

use super::shop::Shop;
use crate::{log_id, members};

const STEPS_MAX: usize = 64;
/// Items in a small command.
const ITEMS_MAX: usize = 6;
/// Trades in a large command. A few such commands reach the order number at which a digest is stored.
const LARGE_COMMAND_TRADES: usize = 400;
const LARGE_COMMANDS_MAX: usize = 3;
/// Large commands are slow, so only runs that start with this byte have them.
const LARGE_COMMANDS_BYTE: u8 = 255;
/// Runs that start with this byte get their commands from [`Shop`].
const SHOP_BYTE: u8 = 251;
/// Keys of small commands.
const KEYS: usize = 24;
const NAMES: [&str; 4] = ["A", "B", "A.B_C-1234567890123456789012345", "NONE"];

#[derive(Debug, Clone)]
pub(super) enum Payload {
    Blank,
    Members,
    Command(Command),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Role {
    Leader,
    Follower,
}

#[derive(Debug)]
pub(super) enum Step {
    Entry(Payload),
    /// The follower applies this many entries as one batch.
    Follow(usize),
    /// The leader builds a snapshot.
    Build,
    /// The follower installs the newest snapshot, if it is ahead of the follower.
    Install,
    Restart(Role),
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
}

impl Plan {
    pub(super) fn read(u: &mut Unstructured<'_>) -> Result<Self> {
        let mut steps = Vec::new();
        let mut large = 0;
        let kind = u.arbitrary::<u8>()?;
        let mut shop = Shop::default();
        let large_max = if kind == LARGE_COMMANDS_BYTE { LARGE_COMMANDS_MAX } else { 0 };
        while !u.is_empty() && steps.len() < STEPS_MAX {
            let step = match u.int_in_range(0..=15)? {
                0 => Step::Build,
                1 => Step::Install,
                2 => Step::Restart(Role::Leader),
                3 => Step::Restart(Role::Follower),
                4 | 5 => Step::Follow(u.int_in_range(1..=8)?),
                6 => Step::Entry(Payload::Blank),
                7 => Step::Entry(Payload::Members),
                _ if kind == SHOP_BYTE => Step::Entry(Payload::Command(shop.command(u)?)),
                8 if large < large_max => {
                    large += 1;
                    Step::Entry(Payload::Command(large_command(large, stock(u)?)))
                }
                8..=10 => Step::Entry(Payload::Command(Command::new(several(u, listing)?))),
                _ => Step::Entry(Payload::Command(Command::new(several(u, trade)?))),
            };
            steps.push(step);
        }
        Ok(Self { steps })
    }
}

/// The entry at a log index. Every 16 entries the term changes.
pub(super) fn entry(index: usize, payload: Payload) -> Entry {
    let index = index as u64;
    let payload = match payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Members => EntryPayload::Membership(members()),
        Payload::Command(command) => EntryPayload::Normal(LogCommand::encode(&command)),
    };
    Entry { log_id: log_id(1 + index / 16, index), payload }
}

/// The keys of small commands.
pub(super) fn keys() -> impl Iterator<Item = IdempotencyKey> {
    (0..KEYS).map(numbered)
}

fn numbered(number: usize) -> IdempotencyKey {
    let text = if number + 1 == KEYS {
        // The maximum length.
        "k".repeat(255)
    } else if number.is_multiple_of(2) {
        format!("k{number}")
    } else {
        // These start like a UUIDv7, and several have the same timestamp.
        format!("{:08}-0000-7{number}", number % 3)
    };
    text.parse().expect("a valid key")
}

fn key(u: &mut Unstructured<'_>) -> Result<IdempotencyKey> {
    Ok(numbered(u.int_in_range(0..=KEYS - 1)?))
}

fn stock(u: &mut Unstructured<'_>) -> Result<StockName> {
    Ok(u.choose(&NAMES)?.parse().expect("a valid name"))
}

fn several<T>(u: &mut Unstructured<'_>, mut one: impl FnMut(&mut Unstructured<'_>) -> Result<T>) -> Result<Vec<T>> {
    let items = u.int_in_range(0..=ITEMS_MAX)?;
    (0..items).map(|_| one(u)).collect()
}

/// A small number, a number near one of `bounds`, or any number.
fn number(u: &mut Unstructured<'_>, bounds: &[u64]) -> Result<u64> {
    Ok(match u.int_in_range(0..=3)? {
        0 => u.choose(bounds)?.saturating_sub(u.int_in_range(0..=2)?),
        1 => u.choose(bounds)?.saturating_add(u.int_in_range(0..=2)?),
        2 => u.arbitrary()?,
        _ => u.int_in_range(0..=200)?,
    })
}

fn trade(u: &mut Unstructured<'_>) -> Result<Trade> {
    let quantity = number(u, &[1, TRADE_QUANTITY_MAX])?.clamp(1, TRADE_QUANTITY_MAX);
    let quantity = Quantity::new(quantity).expect("clamped");
    let side = if u.arbitrary()? { Side::Buy } else { Side::Sell };
    Ok(Trade::new(key(u)?, stock(u)?, side, quantity))
}

fn listing(u: &mut Unstructured<'_>) -> Result<Listing> {
    let bounds = [0, TRADE_QUANTITY_MAX, STOCK_QUANTITY_MAX, u64::MAX];
    let price = |u: &mut Unstructured<'_>| -> Result<Cents> {
        Ok(Cents::new(number(u, &[0, PRICE_CENTS_MAX])?.min(PRICE_CENTS_MAX)).expect("not above the maximum price"))
    };
    let change = match u.int_in_range(0..=3)? {
        0 => {
            let max_quantity = if u.arbitrary()? { Some(number(u, &bounds)?) } else { None };
            ListingChange::List {
                price: price(u)?,
                quantity: number(u, &bounds)?,
                max_quantity,
                sellers: bazaar_shop::Sellers::Anyone,
                max_per_account: None,
            }
        }
        1 => ListingChange::Reprice { price: price(u)? },
        2 => ListingChange::Restock { quantity: number(u, &bounds)? },
        _ => ListingChange::Remove,
    };
    Ok(Listing { key: key(u)?, name: stock(u)?, change, reference: None })
}

/// Alternating sells and buys with new keys.
fn large_command(round: usize, name: StockName) -> Command {
    let trade = |number: usize| {
        Trade::new(
            format!("many-{round}-{number}").parse().expect("a valid key"),
            name,
            if number.is_multiple_of(2) { Side::Sell } else { Side::Buy },
            Quantity::new(1).expect("positive"),
        )
    };
    Command::new((0..LARGE_COMMAND_TRADES).map(trade).collect())
}

/// Each seed lists a stock and trades it. Together they use every kind of step.
pub(crate) fn command_seeds() -> Vec<Vec<u8>> {
    let list = [9, 1, 0, 0, 3, 100, 3, 200, 0, 0];
    let buy = [12, 1, 3, 5, 1, 1, 0];
    let sell = [12, 1, 3, 5, 0, 2, 0];
    let remove = [9, 1, 3, 6, 0];
    let list_again = [9, 1, 0, 0, 3, 100, 3, 50, 7, 0];
    let runs: [&[&[u8]]; 6] = [
        &[&[0], &list, &buy, &sell, &buy],
        &[&[0], &list, &buy, &[0, 1], &sell, &[2, 3]],
        &[&[0], &[7, 6], &list, &[4, 2], &buy, &[3, 5, 1]],
        &[&[LARGE_COMMANDS_BYTE], &list, &[8, 0], &[8, 0], &[0, 1], &[8, 0], &[2, 3]],
        &[&[0], &list, &buy, &buy, &[0], &sell, &[4, 1, 1], &[3]],
        &[&[0], &list, &sell, &remove, &[3], &list_again, &buy],
    ];
    let every_byte = [&[0][..], &list, &buy, &(0..=255).collect::<Vec<_>>()].concat();
    runs.iter().map(|steps| steps.concat()).chain([every_byte, shop_seed(0)]).collect()
}

/// Pseudorandom bytes for a run with baskets.
pub(super) fn shop_seed(seed: u32) -> Vec<u8> {
    let mut bytes = vec![SHOP_BYTE; 1_000];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes[1..]);
    bytes
}
