//! The limits of values and of the state. Each name ends with its unit.

pub const STOCK_NAME_BYTES_MAX: usize = 64;
pub const ACCOUNT_BYTES_MAX: usize = 64;
pub const KEY_BYTES_MAX: usize = 255;
/// Characters in the reference of an order.
pub const REFERENCE_CHARS_MAX: usize = 64;
pub const TOKEN_NAME_BYTES_MAX: usize = 32;
pub const TRADE_QUANTITY_MAX: u64 = 1_000_000_000;
/// Limits a stock's quantity and its trade volume. JSON numbers below 2^53 are exact.
pub const STOCK_QUANTITY_MAX: u64 = 1_000_000_000_000_000;
/// Exact as a JSON number with two decimals.
pub const PRICE_CENTS_MAX: u64 = 100_000_000_000;
pub const BASKET_LINES_MAX: usize = 2_048;
/// A request about a basket counts as this many lines, until the leader says that the basket has more. All replicas must
/// use the same number: changing it needs a new cluster version.
pub const BASKET_LINES_USUAL: u16 = 64;
/// A week.
pub const HOLD_SECONDS_MAX: u32 = 604_800;
/// Open holds in a cluster. Replicas keep their deadlines in memory, and their lines on disk.
pub const HOLDS_MAX: usize = 250_000;
pub const STOCKS_MAX: usize = 200_000;
