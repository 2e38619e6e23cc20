//! The keys of the column family [`super::store::ROWS`]. Their first byte says what kind of row they name.
//!
//! Numbers are big-endian, so that they sort by value. A zero byte ends a name, because no name contains one.

use crate::{AccountId, IdempotencyKey, StockName};

/// Basket id -> [`crate::basket::Basket`].
pub const BASKET: u8 = b'b';
/// Event number -> [`crate::feed::OtherEvent`].
pub const EVENT: u8 = b'e';
/// Basket id -> [`super::holds::Hold`], while the basket is held.
pub const HOLD: u8 = b'h';
/// Idempotency key -> [`crate::basket::RejectedLines`].
pub const REJECTED: u8 = b'j';
/// Basket id -> the number of its lines, if it has more than usual.
pub const LINE_COUNT: u8 = b'l';
/// Account, stock -> [`crate::inventory::AccountPosition`], unless it is all zero.
pub const POSITION: u8 = b'p';
/// Order number -> the quantity that has been returned, unless it is zero.
pub const RETURNED: u8 = b'r';
/// A time in milliseconds -> the number of an event that has the latest time so far, and is followed by an older one.
pub const TIME_PEAK: u8 = b't';
/// The rows of [`super::index`]. Unlike all others, they differ between replicas. They sort last.
pub const INDEX: u8 = b'x';

pub fn numbered(kind: u8, number: u64) -> Vec<u8> {
    [&[kind][..], &number.to_be_bytes()].concat()
}

pub fn rejected(key: &IdempotencyKey) -> Vec<u8> {
    [&[REJECTED][..], &key.hashed()].concat()
}

/// What the keys of all positions of an account begin with.
pub fn positions_of(account: &AccountId) -> Vec<u8> {
    [&[POSITION], account.as_str().as_bytes(), &[0]].concat()
}

pub fn position(account: &AccountId, name: &StockName) -> Vec<u8> {
    [&[POSITION], account.as_str().as_bytes(), &[0], name.as_bytes()].concat()
}
