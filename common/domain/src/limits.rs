//! The limits of the system. Each name ends with its unit.

pub const STOCK_NAME_BYTES_MAX: usize = 64;
pub const ACCOUNT_BYTES_MAX: usize = 64;
pub const KEY_BYTES_MAX: usize = 255;
/// Characters in the reference of an order.
pub const REFERENCE_CHARS_MAX: usize = 64;
/// The message of an error.
pub const MESSAGE_BYTES_MAX: usize = 1_000;
pub const TOKEN_NAME_BYTES_MAX: usize = 32;
pub const TRADE_QUANTITY_MAX: u64 = 1_000_000_000;
/// Limits a stock's quantity and its trade volume. JSON numbers below 2^53 are exact.
pub const STOCK_QUANTITY_MAX: u64 = 1_000_000_000_000_000;
/// Exact as a JSON number with two decimals.
pub const PRICE_CENTS_MAX: u64 = 100_000_000_000;
/// Trades in one `POST /orders/batch`, and in one log entry.
pub const BATCH_TRADES_MAX: usize = 8_192;
pub const BASKET_LINES_MAX: usize = 2_048;
/// A request about a basket counts as this many lines, until the leader says that the basket has more. All replicas must
/// use the same number: changing it needs a new cluster version.
pub const BASKET_LINES_USUAL: u16 = 64;
/// A week.
pub const HOLD_SECONDS_MAX: u32 = 604_800;
/// Open holds in a cluster. Replicas keep their deadlines in memory, and their lines on disk.
pub const HOLDS_MAX: usize = 250_000;
pub const PAGE_ORDERS_MAX: usize = 1_000;
/// Orders that all reads of one internal request may return together.
pub const READS_ORDERS_MAX: usize = 1_024;
pub const PAGE_ORDERS_DEFAULT: usize = 100;
pub const PAGE_STOCKS_MAX: usize = 1_000;
pub const PAGE_STOCKS_DEFAULT: usize = 100;
pub const TRADE_BODY_BYTES_MAX: usize = 16 * 1024;
/// Fits a `POST /orders/batch` in which every trade has the longest key, name and account.
pub const BATCH_BODY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Fits a basket in which every line has the longest name, also with indentation.
pub const BASKET_BODY_BYTES_MAX: usize = 1024 * 1024;
/// For requests between processes. Fits an inventory of [`STOCKS_MAX`] stocks.
pub const INTERNAL_BODY_BYTES_MAX: usize = 32 * 1024 * 1024;
pub const STOCKS_MAX: usize = 200_000;
/// The body of a request may take as long as it needs at this rate, which is 128 kbit/s.
pub const BODY_BYTES_PER_SECOND_MIN: usize = 16_000;
