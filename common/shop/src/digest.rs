//! The hashes that processes use to compare their data: a chain over all orders, and a checksum of all stocks.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::inventory::Stock;

/// The size of the stack buffer in which a digest and an order are hashed together. It fits an order with a typical
/// key; larger orders take a slower path.
const CHAINED_BYTES: usize = 256;

/// A hash over all orders up to some number. Replicas with equal digests at the same number have the same orders.
///
/// `digest(n) = BLAKE3(digest(n - 1) || order n)`, with 32 zero bytes at number 0.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Extends the digest with an encoded order.
    #[must_use]
    pub fn extended_by_record(&self, record: &[u8]) -> Self {
        // Hash this digest followed by the record. Both are first copied into one buffer, because that is faster than
        // hashing them in two parts. A record too long for the buffer takes the slow path, with the same result.
        let mut message = [0; CHAINED_BYTES];
        let length = self.0.len() + record.len();
        if length > message.len() {
            return Self(*blake3::Hasher::new().update(&self.0).update(record).finalize().as_bytes());
        }
        message[..self.0.len()].copy_from_slice(&self.0);
        message[self.0.len()..length].copy_from_slice(record);
        Self(*blake3::hash(&message[..length]).as_bytes())
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A checksum of all stocks, which the leader uses to verify the catalog's copy. It detects accidental corruption, not
/// tampering.
///
/// It is the sum of per-stock hashes, so an update takes constant time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StocksChecksum(u64);

impl StocksChecksum {
    /// Computes the checksum of these stocks. Their order does not matter.
    pub fn of<'a>(stocks: impl IntoIterator<Item = &'a Stock>) -> Self {
        Self(stocks.into_iter().map(hash_stock).fold(0, u64::wrapping_add))
    }

    /// Updates the checksum for a stock that changed from `before` to `after`. For a new stock, `before` is `None`.
    pub fn replace(&mut self, before: Option<&Stock>, after: &Stock) {
        self.0 = self.0.wrapping_sub(before.map_or(0, hash_stock)).wrapping_add(hash_stock(after));
    }
}

/// Hashes all fields of a stock. It avoids the `Hash` trait, whose results may differ between machines and between
/// Rust versions.
fn hash_stock(stock: &Stock) -> u64 {
    let Stock {
        name,
        price,
        on_hand,
        trade_volume,
        version,
        max_quantity,
        is_removed,
        held,
        sellers,
        max_per_account,
        is_open,
        counted_version,
    } = stock;
    let numbers = [
        price.get(),
        *on_hand,
        *trade_volume,
        *version,
        max_quantity.unwrap_or(u64::MAX),
        u64::from(*is_removed),
        *held,
        *sellers as u64,
        max_per_account.unwrap_or(u64::MAX),
        u64::from(*is_open),
        *counted_version,
    ];
    // `mix` adds one word to the hash. The multiplication (Fibonacci hashing) spreads each bit into the higher bits,
    // and the rotation moves those down again, so that every bit of the word affects the whole hash.
    let mix = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let of_name = name.as_bytes().iter().map(|byte| u64::from(*byte)).fold(0, mix);
    numbers.into_iter().fold(of_name, mix)
}
