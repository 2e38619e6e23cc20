//! Generates baskets, holds, returns and rule changes, from several tokens and accounts, under a clock that jumps.
//! Most numbers are small, so that operations often succeed and often hit a limit.

use arbitrary::{Result, Unstructured};
use bazaar_reference::Model;
use bazaar_shop::{
    AccountId, Cents, Command, IdempotencyKey, KeyScope, Listing, ListingChange, Operation, Quantity, Reference,
    Sellers, Side, Stock, StockName, Timestamp, Trade,
    limits::{HOLD_SECONDS_MAX, PRICE_CENTS_MAX, STOCK_QUANTITY_MAX, TRADE_QUANTITY_MAX},
    operation::{
        Actor, BasketAction, BasketRequest, Line, NewBasket, QuantityChange, Return, ReturnedLine, Since, Update,
    },
};

use crate::samples::{key, name};

const YEAR_MS: i64 = 365 * 86_400_000;
/// Clock steps, many of them near a deadline or the largest step back that holds survive.
const STEPS_MS: [i64; 12] = [1, 999, 1_000, 1_000, 1_001, -1, -1_000, 60_000, -60_000, -60_001, YEAR_MS, -YEAR_MS];
/// Three such holds are too many for one sweep.
const LARGE_HOLD_LINES: usize = 256;
/// Row keys combine an account and a name. These would collide if the two were not delimited.
const NAMES: [&str; 3] = ["B", "AB", "B:23456789012345678901234567890123456789012345678901234567890123"];
const ACCOUNTS: [&str; 2] = ["a", "aA"];

pub(super) fn accounts() -> [AccountId; 2] {
    ACCOUNTS.map(|id| AccountId::new(id).expect("a valid account"))
}

#[derive(Default)]
pub(super) struct Shop {
    /// Tracks which baskets, orders and versions exist.
    model: Model,
    sent: Vec<Operation>,
    elapsed_ms: i64,
}

impl Shop {
    pub(super) fn command(&mut self, u: &mut Unstructured<'_>) -> Result<Command> {
        self.elapsed_ms += sometimes(u, 3, |u| u.choose(&STEPS_MS).copied())?.unwrap_or(0);
        let first = self.sent.len();
        if first == 0 {
            self.open(u)?;
        }
        // An entry without operations is a sweep.
        for _ in 0..u.int_in_range(0..=4)? {
            let operation = self.operation(u)?;
            self.sent.push(operation);
        }
        let time = Timestamp::from_millis((100 * YEAR_MS + self.elapsed_ms).unsigned_abs());
        let command = Command { time, ..Command::new(self.sent[first..].to_vec()) };
        self.model.apply(0, &command);
        Ok(command)
    }

    fn open(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        for text in NAMES {
            self.sent.push(Listing { key: key(text), name: name(text), change: list(u)?, reference: None }.into());
        }
        if u.ratio(1_u8, 16)? {
            let change = ListingChange::list(price(u)?, STOCK_QUANTITY_MAX);
            self.sent.push(Listing { key: key("large"), name: name("large"), change, reference: None }.into());
            for text in ["large-1", "large-2", "large-3"] {
                let line = Line { name: name("large"), limit_price: None, ..line(u, true)? };
                let lines = vec![line; LARGE_HOLD_LINES];
                let hold_seconds = Some(u.int_in_range(1..=2)?);
                let hold = NewBasket {
                    key: key(text),
                    lines,
                    account: None,
                    is_account_implied: false,
                    reference: None,
                    hold_seconds,
                };
                self.sent.push(Operation::Basket(hold));
            }
        }
        Ok(())
    }

    fn operation(&self, u: &mut Unstructured<'_>) -> Result<Operation> {
        let key = self.key(u)?;
        let account = if u.ratio(1_u8, 6)? { None } else { Some(account(u)?) };
        let is_account_implied = account.is_some() && self.sent.len().is_multiple_of(3);
        let reference = sometimes(u, 4, |_| Ok(Reference::new("cart 17").expect("a valid reference")))?;
        Ok(match u.int_in_range(0..=18)? {
            0 => u.choose(&self.sent)?.clone(),
            1..=3 => {
                let name = name(u.choose(&NAMES)?);
                Listing { key, name, change: self.change(u, name)?, reference }.into()
            }
            4 | 5 => {
                let Line { name, side, quantity, limit_price, price } = line(u, false)?;
                let stock_version = self.version(u, name)?;
                Trade {
                    legacy_side: None,
                    key,
                    name,
                    side,
                    quantity,
                    limit_price,
                    price,
                    stock_version,
                    reference,
                    account,
                    is_account_implied,
                }
                .into()
            }
            6..=10 => {
                let hold_seconds = *u.choose(&[None, None, Some(1), Some(2), Some(HOLD_SECONDS_MAX)])?;
                let lines =
                    (0..u.int_in_range(1..=3)?).map(|_| line(u, hold_seconds.is_some())).collect::<Result<_>>()?;
                Operation::Basket(NewBasket { key, lines, account, is_account_implied, reference, hold_seconds })
            }
            11..=16 => {
                let id = recent(u, self.model.baskets.len())?;
                let lines = *u.choose(&[None, Some(2_048)])?;
                Operation::OnBasket(BasketRequest { key, id, action: action(u)?, actor: actor(u)?, lines })
            }
            _ => {
                let number = recent(u, self.model.orders.len())?;
                Operation::Return(Return {
                    key,
                    number,
                    quantity: sometimes(u, 2, quantity)?,
                    restock: u.ratio(2_u8, 3)?,
                    actor: actor(u)?,
                })
            }
        })
    }

    /// Usually a new key, of one of two tokens or of none.
    fn key(&self, u: &mut Unstructured<'_>) -> Result<IdempotencyKey> {
        if u.ratio(1_u8, 20)? {
            return Ok(u.choose(&self.sent)?.key().clone());
        }
        let token = u.choose(&[None, Some("till"), Some("till"), Some("web")])?;
        let scope = token.map(|token| KeyScope::new(token).expect("a valid name"));
        Ok(key(&format!("s{}", self.sent.len())).scoped(scope.as_ref()))
    }

    /// Sometimes the version from before the entry.
    fn version(&self, u: &mut Unstructured<'_>, name: StockName) -> Result<Option<u64>> {
        sometimes(u, 4, |_| Ok(self.stock(name).map_or(0, |stock| stock.version)))
    }

    fn stock(&self, name: StockName) -> Option<Stock> {
        self.model.inventory().into_iter().find(|stock| stock.name == name)
    }

    fn change(&self, u: &mut Unstructured<'_>, name: StockName) -> Result<ListingChange> {
        Ok(match u.int_in_range(0..=9)? {
            0 => ListingChange::Remove,
            1..=3 => list(u)?,
            4 => ListingChange::Restock { quantity: amount(u, 10)? },
            _ => ListingChange::Update(Update {
                price: sometimes(u, 2, price)?,
                quantity: match u.int_in_range(0..=5)? {
                    0 => Some(QuantityChange::Available(amount(u, 30)?)),
                    2 | 3 => {
                        let age = u.int_in_range(0..=2)?;
                        let since = self
                            .stock(name)
                            .map(|it| Since { version: it.version.saturating_sub(age), on_hand: it.on_hand });
                        Some(QuantityChange::Count {
                            on_hand: amount(u, 8)?,
                            since: sometimes(u, 2, |_| Ok(since))?.flatten(),
                        })
                    }
                    1 => Some(QuantityChange::Lower(amount(u, 5)?)),
                    _ => None,
                },
                max_quantity: sometimes(u, 3, |u| sometimes(u, 2, |u| amount(u, 30)))?,
                sellers: sometimes(u, 3, sellers)?,
                max_per_account: sometimes(u, 3, max_per_account)?,
                open: sometimes(u, 3, |u| u.ratio(2_u8, 3))?,
                version: self.version(u, name)?,
            }),
        })
    }
}

/// A value with probability 1 in `cases`.
fn sometimes<T>(
    u: &mut Unstructured<'_>,
    cases: u8,
    value: impl FnOnce(&mut Unstructured<'_>) -> Result<T>,
) -> Result<Option<T>> {
    u.ratio(1, cases)?.then(|| value(u)).transpose()
}

/// A number up to `usual_max`, or rarely a huge one.
fn amount(u: &mut Unstructured<'_>, usual_max: u8) -> Result<u64> {
    if u.ratio(1_u8, 20)? {
        u.choose(&[TRADE_QUANTITY_MAX, STOCK_QUANTITY_MAX, u64::MAX]).copied()
    } else {
        u.int_in_range(0..=usual_max).map(u64::from)
    }
}

/// One of the last numbers up to `newest`, or the next one, which the same entry may create.
fn recent(u: &mut Unstructured<'_>, newest: usize) -> Result<u64> {
    Ok((newest as u64 + 1).saturating_sub(*u.choose(&[0, 1, 1, 1, 2, 2, 3, 6])?))
}

fn quantity(u: &mut Unstructured<'_>) -> Result<Quantity> {
    Ok(Quantity::new(amount(u, 3)?.clamp(1, TRADE_QUANTITY_MAX)).expect("clamped"))
}

fn price(u: &mut Unstructured<'_>) -> Result<Cents> {
    Ok(Cents::new(amount(u, 3)?.min(PRICE_CENTS_MAX)).expect("clamped"))
}

fn account(u: &mut Unstructured<'_>) -> Result<AccountId> {
    u.choose(&accounts()).cloned()
}

fn actor(u: &mut Unstructured<'_>) -> Result<Actor> {
    let bound = Actor::Bound(account(u)?);
    u.choose(&[Actor::Admin, Actor::Admin, Actor::Token, bound]).cloned()
}

fn action(u: &mut Unstructured<'_>) -> Result<BasketAction> {
    Ok(match u.int_in_range(0..=6)? {
        0 => BasketAction::Confirm { version: None },
        1 => BasketAction::Confirm { version: Some(*u.choose(&[1, 1, 2, 3])?) },
        2 => BasketAction::Cancel,
        3 | 4 => {
            let lines: Vec<Line> = (0..u.int_in_range(0..=3)?).map(|_| line(u, true)).collect::<Result<_>>()?;
            let hold_seconds = if lines.is_empty() { Some(2) } else { sometimes(u, 2, |_| Ok(1))? };
            BasketAction::Change { lines: Some(lines).filter(|lines| !lines.is_empty()), hold_seconds }
        }
        _ => {
            let indexes = *u.choose(&[&[0][..], &[1, 0], &[0, 1, 2]])?;
            let lines = |u: &mut Unstructured<'_>| {
                indexes.iter().map(|index| Ok(ReturnedLine { index: *index, quantity: quantity(u)? })).collect()
            };
            BasketAction::Return { lines: sometimes(u, 2, lines)?, restock: u.ratio(2_u8, 3)? }
        }
    })
}

fn sellers(u: &mut Unstructured<'_>) -> Result<Sellers> {
    u.choose(&[Sellers::Anyone, Sellers::Owners, Sellers::Nobody]).copied()
}

fn max_per_account(u: &mut Unstructured<'_>) -> Result<Option<u64>> {
    sometimes(u, 3, |u| amount(u, 10))
}

fn list(u: &mut Unstructured<'_>) -> Result<ListingChange> {
    let quantity = amount(u, 40)?;
    let max_quantity = sometimes(u, 2, |u| Ok(quantity.saturating_add(amount(u, 2)?)))?;
    Ok(ListingChange::List {
        price: price(u)?,
        quantity,
        max_quantity,
        sellers: sellers(u)?,
        max_per_account: max_per_account(u)?,
    })
}

fn line(u: &mut Unstructured<'_>, is_held: bool) -> Result<Line> {
    let side = if is_held || u.ratio(3_u8, 5)? { Side::Buy } else { Side::Sell };
    Ok(Line {
        name: name(u.choose(&NAMES)?),
        side,
        quantity: quantity(u)?,
        limit_price: sometimes(u, 8, price)?,
        price: sometimes(u, 6, price)?,
    })
}
