//! Verifies baskets, holds, returns and positions against the orders, for `bazaar check`.
//!
//! Every `Subject`, such as the held quantity of a stock, has a stored value, and a value that other rows imply. The
//! two must be equal. Keeping both for millions of accounts would take too much memory. So a first pass hashes each
//! subject to one of a fixed number of buckets, and adds the difference of its values, times a random factor, to that
//! bucket. Only if a bucket is not zero does a second pass collect its subjects to identify the mismatches. Both passes
//! read one snapshot of the database, while apply continues.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
};

use bazaar_protocol::api::admin::Finding;
use bazaar_shop::{
    Order, Side, StockName,
    apply::{
        holds::Hold,
        rows::{self, BASKET, HOLD, POSITION, RETURNED},
    },
    basket::{Basket, BasketState, PricedLine},
    codec::{self, DecodeError},
    inventory::{AccountPosition, Stock},
};
use rocksdb::{IteratorMode, PrefixRange, ReadOptions, Snapshot};

use super::{
    families::{ORDERS, ROWS, STOCKS},
    order_rows::OrderRow,
    store::StateDb,
};
use crate::raft::fault::Fault;

const BASKETS: &str = "baskets are complete and consecutive";
const HOLDS: &str = "held = sum of the open holds";
const RETURNS: &str = "returns are within their order, at its price";
const POSITIONS: &str = "positions match orders and holds";

/// The base-2 logarithm of the number of buckets per invariant in the first pass.
const BUCKET_BITS: u32 = 14;
/// For each invariant, the second pass examines at most this many of the buckets that show a difference.
pub(super) const SEARCHED_BUCKETS_MAX: usize = 10;

/// One fact that is stored in a row and can also be derived from other rows. Its value is a quantity, or a hash of the
/// fields that must be equal.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Subject {
    Line { basket: u64, order: u64 },
    Hold { basket: u64 },
    Held(StockName),
    Return { order: u64 },
    Returned { order: u64 },
    ReturnLimit { order: u64 },
    Position { key: Vec<u8>, field: &'static str },
}

impl Subject {
    /// The name of the invariant that is violated if this subject's two values differ.
    fn invariant(&self) -> &'static str {
        match self {
            Self::Line { .. } => BASKETS,
            Self::Hold { .. } | Self::Held(_) => HOLDS,
            Self::Return { .. } | Self::Returned { .. } | Self::ReturnLimit { .. } => RETURNS,
            Self::Position { .. } => POSITIONS,
        }
    }

    /// The message for a subject whose stored value differs from the value that other rows imply.
    fn problem(&self, stored: i128, implied: i128) -> String {
        match self {
            Self::Line { basket, order } => format!("order {order} does not match basket {basket}"),
            Self::Hold { basket } => format!("basket {basket} does not match the list of open holds"),
            Self::Held(name) => format!("{name}: {stored} are held, but its open holds add up to {implied}"),
            Self::Return { order } => format!("order {order} does not match the buy that it returns"),
            Self::Returned { order } => format!("order {order}: {stored} count as returned, expected {implied}"),
            Self::ReturnLimit { order } => format!("order {order}: {stored} of {implied} units were returned"),
            Self::Position { key, field } => {
                let owner = String::from_utf8_lossy(&key[1..]).replace('\0', ", stock ");
                format!("account {owner}: {field} is {stored}, expected {implied}")
            }
        }
    }
}

/// Returns one finding for each invariant. Reads all orders, baskets and positions, and blocks.
pub fn verify(db: &StateDb) -> Result<Vec<Finding>, Fault> {
    let pass = Pass { db, snapshot: db.db().snapshot(), hasher: RandomState::new() };
    let bucket = |hash: u64| (hash >> (u64::BITS - BUCKET_BITS)) as usize;
    let mut sums = BTreeMap::new();
    let counts = pass.run(|subject, stored, implied| {
        let hash = pass.hasher.hash_one(&subject);
        let sum = &mut sums.entry(subject.invariant()).or_insert_with(|| vec![0_u64; 1 << BUCKET_BITS])[bucket(hash)];
        // `hash | 1` is the subject's random factor. It is odd, because an odd factor never turns a difference into
        // zero, even when the product wraps.
        *sum = sum.wrapping_add((hash | 1).wrapping_mul((stored - implied) as u64));
    })?;
    // A bucket with a non-zero sum contains an inconsistent subject. The second pass adds up the stored and the implied
    // value of each subject in such buckets.
    let wrong = sums.values().flat_map(|sums| (0..sums.len()).filter(|at| sums[*at] != 0).take(SEARCHED_BUCKETS_MAX));
    let wrong: BTreeSet<usize> = wrong.collect();
    let mut values: BTreeMap<Subject, (i128, i128)> = BTreeMap::new();
    if !wrong.is_empty() {
        pass.run(|subject, stored, implied| {
            if wrong.contains(&bucket(pass.hasher.hash_one(&subject))) {
                let sums = values.entry(subject).or_default();
                *sums = (sums.0 + stored, sums.1 + implied);
            }
        })?;
    }
    values.retain(|_, (stored, implied)| stored != implied);
    let findings = counts.map(|(invariant, checked)| {
        let wrong = values.iter().filter(|(subject, _)| subject.invariant() == invariant);
        let problems = wrong.map(|(subject, (stored, implied))| subject.problem(*stored, *implied)).collect();
        Finding { invariant: invariant.into(), checked, problems }
    });
    Ok(findings.into())
}

/// Reads all rows that the invariants cover, from one snapshot of the database.
struct Pass<'a> {
    db: &'a StateDb,
    snapshot: Snapshot<'a>,
    hasher: RandomState,
}

impl Pass<'_> {
    /// Reads all rows once. For each subject that a row affects, calls `add(subject, stored, implied)` with the row's
    /// share of the two values. Returns how many rows were checked for each invariant.
    fn run(&self, mut add: impl FnMut(Subject, i128, i128)) -> Result<[(&'static str, u64); 4], Fault> {
        // The empty prefix `&[]` selects all rows of a column family.
        self.scan(ORDERS, &[], codec::decode, |_, row: OrderRow| {
            row.iter().try_for_each(|record| self.order(&self.db.decoded(ORDERS, codec::decode(record))?, &mut add))
        })?;
        self.scan(STOCKS, &[], bazaar_shop::codec::decode, |_, stock: Stock| {
            add(Subject::Held(stock.name), stock.held.into(), 0);
            Ok(())
        })?;
        let baskets = self.scan(ROWS, &[BASKET], codec::decode, |_, basket| {
            self.basket(&basket, &mut add);
            Ok(())
        })?;
        let holds = self.scan(ROWS, &[HOLD], codec::decode, |_, Hold { id, expires, account, token, .. }| {
            add(Subject::Hold { basket: id }, self.hasher.hash_one((Some(expires), account, token)).into(), 0);
            Ok(())
        })?;
        let returns = self.scan(ROWS, &[RETURNED], codec::decode, |key, returned: u64| {
            let order = key.last_chunk().map_or(0, |number| u64::from_be_bytes(*number));
            let bought = self.db.order(order)?.map_or(0, |order| order.quantity.get());
            add(Subject::Returned { order }, returned.into(), 0);
            add(Subject::ReturnLimit { order }, returned.into(), returned.min(bought).into());
            Ok(())
        })?;
        let positions = self.scan(ROWS, &[POSITION], codec::decode, |key, AccountPosition { quantity, held }| {
            add(Subject::Position { key: key.into(), field: "quantity" }, quantity.into(), 0);
            add(Subject::Position { key: key.into(), field: "held" }, held.into(), 0);
            Ok(())
        })?;
        Ok([(BASKETS, baskets), (HOLDS, holds), (RETURNS, returns), (POSITIONS, positions)])
    }

    /// Calls `add` with what one order contributes to its account's position, to its basket, and to the buy that it
    /// returns.
    fn order(&self, order: &Order, add: &mut impl FnMut(Subject, i128, i128)) -> Result<(), Fault> {
        let Order { number, key, name, side, quantity, price, account, .. } = order;
        let units = i128::from(quantity.get());
        if let Some(account) = account {
            let position = Subject::Position { key: rows::position(account, name), field: "quantity" };
            add(position, 0, if *side == Side::Buy { units } else { -units });
        }
        if let Some(basket) = order.basket {
            let hash = self.hasher.hash_one((name, side, quantity, price, account, key));
            add(Subject::Line { basket, order: *number }, hash.into(), 0);
        }
        if let Some(returned) = order.returns {
            // Orders never change, so this read needs no snapshot.
            let fits = self.db.order(returned)?.is_some_and(|buy| {
                (buy.side, *side, buy.name, buy.price, &buy.account) == (Side::Buy, Side::Sell, *name, *price, account)
            });
            // The two values are equal (1 and 1) only if the return matches the buy that it references.
            add(Subject::Return { order: *number }, 1, fits.into());
            add(Subject::Returned { order: returned }, 0, units);
        }
        Ok(())
    }

    /// Calls `add` with what one basket implies: its orders if it is confirmed, or its hold and held quantities if it
    /// is held.
    fn basket(&self, basket: &Basket, add: &mut impl FnMut(Subject, i128, i128)) {
        let Basket { id, key, state, lines, account, expires, first_order, .. } = basket;
        match state {
            BasketState::Confirmed => {
                for (order, PricedLine { name, side, quantity, price, .. }) in (first_order.unwrap_or(0)..).zip(lines) {
                    let hash = self.hasher.hash_one((name, side, quantity, price, account, key));
                    add(Subject::Line { basket: *id, order }, 0, hash.into());
                }
            }
            BasketState::Held => {
                add(Subject::Hold { basket: *id }, 0, self.hasher.hash_one((expires, account, key.scope())).into());
                for PricedLine { name, quantity, .. } in lines {
                    let units = quantity.get().into();
                    add(Subject::Held(*name), 0, units);
                    if let Some(account) = account {
                        add(Subject::Position { key: rows::position(account, name), field: "held" }, 0, units);
                    }
                }
            }
            // A cancelled or expired basket implies no orders and no hold. So an order or a hold that references such a
            // basket shows up as a difference.
            BasketState::Cancelled | BasketState::Expired | BasketState::Other(_) => {}
        }
    }

    /// Visits the rows whose keys start with `prefix`, and returns their number.
    fn scan<T>(
        &self,
        family: &str,
        prefix: &[u8],
        decode: fn(&[u8]) -> Result<T, DecodeError>,
        mut visit: impl FnMut(&[u8], T) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        let mut options = ReadOptions::default();
        // Keep these rows out of RocksDB's cache, where they would evict data that trades need.
        options.fill_cache(false);
        options.set_iterate_range(PrefixRange(prefix));
        self.snapshot.iterator_cf_opt(self.db.family(family), options, IteratorMode::Start).try_fold(0, |count, row| {
            let (key, record) = row.map_err(|error| self.db.failed(family, &error))?;
            visit(&key, self.db.decoded(family, decode(&record))?)?;
            Ok(count + 1)
        })
    }
}
