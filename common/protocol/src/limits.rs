//! Request and response limits. [`bazaar_shop::limits`] has the limits on individual values.

/// Error messages longer than this are truncated.
pub const MESSAGE_BYTES_MAX: usize = 1_000;
/// The maximum number of trades in one `POST /orders/batch`, and in one log entry.
pub const BATCH_TRADES_MAX: usize = 8_192;
/// The maximum number of orders in one page.
pub const PAGE_ORDERS_MAX: usize = 1_000;
/// The maximum number of orders that all queries in one request to the leader may return together.
pub const READS_ORDERS_MAX: usize = 1_024;
/// The default page size for orders.
pub const PAGE_ORDERS_DEFAULT: usize = 100;
/// The maximum number of stocks in one page.
pub const PAGE_STOCKS_MAX: usize = 1_000;
/// The default page size for stocks.
pub const PAGE_STOCKS_DEFAULT: usize = 100;
pub const TRADE_BODY_BYTES_MAX: usize = 16 * 1024;
/// The largest body of `POST /orders/batch`. It fits a batch in which every trade has the longest key, name and
/// account.
pub const BATCH_BODY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The largest basket body. It fits one in which every line has the longest name, even with indentation.
pub const BASKET_BODY_BYTES_MAX: usize = 1024 * 1024;
/// The largest request between processes. It fits an inventory of [`bazaar_shop::limits::STOCKS_MAX`] stocks.
pub const INTERNAL_BODY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The minimum upload rate for a large request body to avoid a timeout: 128 kbit/s.
pub const BODY_BYTES_PER_SECOND_MIN: usize = 16_000;
/// The maximum number of changes in one `POST /admin/stocks/batch`.
pub const BATCH_LISTINGS_MAX: usize = 1_000;
/// The largest body of that request. It fits a batch in which every change has the longest values.
pub const LISTINGS_BODY_BYTES_MAX: usize = 2 * 1024 * 1024;
