//! The SQL scripts of the clients.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Script {
    /// Update the stock and insert the order, as two statements in one transaction.
    Trade,
    /// The same in one statement.
    Statement,
    /// Only insert the order.
    Insert,
    /// Read an order by its number.
    Read,
    /// Buy a basket of random stocks.
    Baskets,
    /// The same for an account, whose positions change too.
    Positions,
}

/// Creates the tables with ten stocks and some orders.
pub const SCHEMA: &str = include_str!("../../sql/schema.sql");
/// Returns `t` if the stocks match the orders.
pub const CONSISTENCY: &str = include_str!("../../sql/consistency.sql");
/// Creates or replaces the tables and the function for baskets.
pub const SHOP_SCHEMA: &str = include_str!("../../sql/shop.sql");
/// Like [`CONSISTENCY`], for these tables.
pub const SHOP_CONSISTENCY: &str = include_str!("../../sql/shop-consistency.sql");

impl Script {
    pub fn name(self) -> &'static str {
        match self {
            Self::Trade => "trade",
            Self::Statement => "statement",
            Self::Insert => "insert",
            Self::Read => "read",
            Self::Baskets => "shop-baskets",
            Self::Positions => "shop-positions",
        }
    }

    pub fn text(self) -> &'static str {
        match self {
            Self::Trade => include_str!("../../sql/trade.sql"),
            Self::Statement => include_str!("../../sql/statement.sql"),
            Self::Insert => include_str!("../../sql/insert.sql"),
            Self::Read => include_str!("../../sql/read.sql"),
            Self::Baskets => include_str!("../../sql/shop-baskets.sql"),
            Self::Positions => include_str!("../../sql/shop-positions.sql"),
        }
    }
}
