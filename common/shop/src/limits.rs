//! Limits on values and state size.

/// The maximum length of a stock's name.
pub const STOCK_NAME_BYTES_MAX: usize = 64;
/// The maximum length of an account's id.
pub const ACCOUNT_BYTES_MAX: usize = 64;
/// The maximum length of an idempotency key, as a client sends it.
pub const KEY_BYTES_MAX: usize = 255;
/// The maximum number of characters in an order reference.
pub const REFERENCE_CHARS_MAX: usize = 64;
/// The maximum length of a token's name.
pub const TOKEN_NAME_BYTES_MAX: usize = 32;
/// The maximum number of units in one trade, or in one line of a basket.
pub const TRADE_QUANTITY_MAX: u64 = 1_000_000_000;
/// The largest quantity and trade volume of a stock. It is below 2^53, so JSON numbers represent it exactly.
pub const STOCK_QUANTITY_MAX: u64 = 1_000_000_000_000_000;
/// The highest price per unit. Every price up to it is exact as a JSON number with two decimals.
pub const PRICE_CENTS_MAX: u64 = 100_000_000_000;
/// The maximum number of lines in a basket.
pub const BASKET_LINES_MAX: usize = 2_048;
/// The number of lines that a request about an existing basket is assumed to touch, when queues and log entries are
/// sized. For a larger basket, the frontend must send the request again with the real number. All replicas must use the
/// same value: changing it needs a new cluster version.
pub const BASKET_LINES_USUAL: u16 = 64;
/// The maximum duration of a hold or an extension: one week.
pub const HOLD_SECONDS_MAX: u32 = 604_800;
/// The maximum number of open holds in a cluster. It is bounded because replicas keep all deadlines in memory.
pub const HOLDS_MAX: usize = 250_000;
/// The maximum number of stocks in a cluster, including removed ones.
pub const STOCKS_MAX: usize = 200_000;
