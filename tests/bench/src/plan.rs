//! The rows that can be measured.

use anyhow::{Result, ensure};

/// The stocks of a cluster, named `S0` and so on. `sql/market.sql` has the same number.
pub const MARKET_STOCKS: usize = 10_000;
/// As in a small online shop. `sql/shop*.sql` have the same number.
pub const SHOP_STOCKS: usize = 4_000;
pub const BASKET_LINES: usize = 15;
/// The stock of rank k is chosen in proportion to 1 / k to this power. pgbench accepts nothing closer to 1.
pub const ZIPF_EXPONENT: f64 = 1.001;

#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub name: &'static str,
    pub clients: u64,
    pub work: Work,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Work {
    /// A rate that is compared with PostgreSQL's. `goal` is a multiple of that.
    Rate { load: Load, goal: Option<f64> },
    /// The rate of trades in large batches.
    Batches,
    /// Holds with this many lines that expire together. Making them may take `prepare_s`.
    Expiry { lines: usize, prepare_s: u64 },
    /// The memory of replicas with many accounts.
    Accounts,
    /// The time for a page of orders, in a small and in a large store.
    Pages,
}

/// What the clients send, to the service and to PostgreSQL alike.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Load {
    Market(Market),
    Baskets {
        has_accounts: bool,
    },
    /// Buyers hold one ticket of the same stock, which has a limit per account, and confirm it. That counts as one
    /// operation, and so does a hold that is rejected because none is left.
    Sale {
        is_sold_out: bool,
    },
}

/// Lookups and trades of single stocks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Market {
    /// How many of the stocks the clients choose from.
    pub stocks: usize,
    /// The share of trades among the requests.
    pub trades_percent: u32,
    /// Whether the popularity of the stocks follows Zipf's law. Otherwise all are equally popular.
    pub is_skewed: bool,
}

/// All rows in the order of measurement.
pub fn rows() -> Vec<Row> {
    let market = |stocks, trades_percent, is_skewed, goal| Work::Rate {
        load: Load::Market(Market { stocks, trades_percent, is_skewed }),
        goal,
    };
    let baskets = |has_accounts| Work::Rate { load: Load::Baskets { has_accounts }, goal: Some(3.0) };
    let sale = |is_sold_out| Work::Rate { load: Load::Sale { is_sold_out }, goal: Some(5.0) };
    let rows = [
        ("hot-trades-1", 1, market(10, 100, false, Some(1.0))),
        ("hot-mixed-1", 1, market(10, 33, false, Some(1.0))),
        ("hot-mixed-5", 5, market(10, 33, false, Some(1.0))),
        ("hot-trades-64", 64, market(10, 100, false, Some(7.0))),
        ("wide-trades-64", 64, market(MARKET_STOCKS, 100, false, Some(2.0))),
        ("wide-mixed-64", 64, market(MARKET_STOCKS, 33, false, Some(2.0))),
        ("wide-lookups-64", 64, market(MARKET_STOCKS, 5, false, Some(2.0))),
        ("zipf-mixed-64", 64, market(MARKET_STOCKS, 33, true, None)),
        ("batches", 4, Work::Batches),
        ("sale-open", 256, sale(false)),
        ("sale-sold-out", 256, sale(true)),
        ("shop-baskets", 64, baskets(false)),
        ("shop-positions", 64, baskets(true)),
        ("shop-expiry-small", 64, Work::Expiry { lines: 1, prepare_s: 40 }),
        ("shop-expiry-large", 64, Work::Expiry { lines: BASKET_LINES, prepare_s: 150 }),
        ("shop-accounts", 4, Work::Accounts),
        ("shop-pages", 4, Work::Pages),
    ];
    rows.map(|(name, clients, work)| Row { name, clients, work }).into()
}

/// Selects the rows with these names or prefixes, or all rows if `only` is empty.
pub fn select(rows: Vec<Row>, only: &[String]) -> Result<Vec<Row>> {
    let matches = |wanted: &str, name: &str| {
        name == wanted || name.strip_prefix(wanted).is_some_and(|rest| rest.starts_with('-'))
    };
    for wanted in only {
        let names: Vec<&str> = rows.iter().map(|row| row.name).collect();
        let known = names.iter().any(|name| matches(wanted, name));
        ensure!(known, "unknown row '{wanted}'; expected one of: {}", names.join(", "));
    }
    let selected =
        rows.into_iter().filter(|row| only.is_empty() || only.iter().any(|wanted| matches(wanted, row.name)));
    Ok(selected.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(only: &[&str]) -> Result<Vec<&'static str>> {
        let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
        Ok(select(rows(), &only)?.into_iter().map(|row| row.name).collect())
    }

    #[test]
    fn a_prefix_selects_all_its_rows_and_a_full_name_one() {
        assert_eq!(names(&["hot-mixed", "zipf"]).unwrap(), ["hot-mixed-1", "hot-mixed-5", "zipf-mixed-64"]);
        assert_eq!(names(&["hot-trades-1"]).unwrap(), ["hot-trades-1"]);
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_all_rows() {
        let error = names(&["hot-trade"]).unwrap_err().to_string();
        assert!(error.contains("'hot-trade'") && error.contains("hot-trades-64"), "{error}");
    }
}
