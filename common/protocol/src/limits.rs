//! The limits of requests and responses. Each name ends with its unit. [`bazaar_shop::limits`] has those of values.

/// The message of an error.
pub const MESSAGE_BYTES_MAX: usize = 1_000;
/// Trades in one `POST /orders/batch`, and in one log entry.
pub const BATCH_TRADES_MAX: usize = 8_192;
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
/// For requests between processes. Fits an inventory of [`bazaar_shop::limits::STOCKS_MAX`] stocks.
pub const INTERNAL_BODY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The body of a request may take as long as it needs at this rate, which is 128 kbit/s.
pub const BODY_BYTES_PER_SECOND_MIN: usize = 16_000;
