//! The keys of *rows*: the stored records that are neither orders, outcomes nor stocks.
//!
//! The first byte of a key identifies the row type. Numbers are big-endian, so that they sort by value. A zero
//! byte ends a name, because no name contains one.

use crate::{AccountId, IdempotencyKey, StockName};

/// Key prefix for rows that map a basket id to its [`crate::basket::Basket`].
pub const BASKET: u8 = b'b';
/// Key prefix for rows that map an event number to its [`crate::feed::OtherEvent`].
pub const EVENT: u8 = b'e';
/// Key prefix for rows that map a basket id to its [`super::holds::Hold`], while the hold is open.
pub const HOLD: u8 = b'h';
/// Key prefix for rows that map the key of a rejected request to its [`crate::basket::RejectedLines`].
pub const REJECTED: u8 = b'j';
/// Key prefix for rows that map a basket id to its line count. Only baskets with more than
/// [`crate::limits::BASKET_LINES_USUAL`] lines have one.
pub const LINE_COUNT: u8 = b'l';
/// Key prefix for rows that map an account and a stock to their [`crate::inventory::AccountPosition`]. An all-zero
/// position has no row.
pub const POSITION: u8 = b'p';
/// Key prefix for rows that map an order number to the units returned so far. An order without returns has no row.
pub const RETURNED: u8 = b'r';
/// Key prefix for rows that mark where event timestamps go backwards. Each maps the highest time so far, in
/// milliseconds, to the number of the last event before the step.
pub const TIME_PEAK: u8 = b't';
/// Key prefix for the rows of a replica's search index, which apply does not write. Unlike all other rows, they differ
/// between replicas. They sort last.
pub const INDEX: u8 = b'x';

/// The key of a row indexed by number. `kind` is one of the prefixes above, such as [`BASKET`].
pub fn numbered(kind: u8, number: u64) -> Vec<u8> {
    [&[kind][..], &number.to_be_bytes()].concat()
}

/// The key of the row that lists the rejected lines of the request with this idempotency key.
pub fn rejected(key: &IdempotencyKey) -> Vec<u8> {
    [&[REJECTED][..], &key.stored().to_bytes()].concat()
}

/// The key prefix shared by an account's positions.
pub fn positions_of(account: &AccountId) -> Vec<u8> {
    [&[POSITION], account.as_str().as_bytes(), &[0]].concat()
}

/// The key of the row with an account's position in the stock `name`.
pub fn position(account: &AccountId, name: &StockName) -> Vec<u8> {
    [&[POSITION], account.as_str().as_bytes(), &[0], name.as_bytes()].concat()
}
