//! The rows that can be measured.

use anyhow::{Result, ensure};

/// The number of stocks of a cluster, which are named `S0` and so on. `sql/market.sql` has the same number.
pub const STOCKS: usize = 10_000;

#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub name: &'static str,
    pub clients: u64,
    pub load: Load,
}

/// What the clients send.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Load {
    /// Lookups and trades of single stocks, chosen from this many.
    Market { stocks: usize, trades_percent: u32 },
    /// Large batches of trades, which PostgreSQL does not get.
    Batches,
    /// Buyers hold one ticket of the same stock, which has a limit per account, and confirm it. That counts as one
    /// operation, and so does a hold that is rejected because none is left.
    Sale(Tickets),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Tickets {
    Plenty,
    SoldOut,
}

/// All rows in the order of measurement. `docs/internals/performance.md` shows each of them.
pub fn rows() -> Vec<Row> {
    let market = |stocks, trades_percent| Load::Market { stocks, trades_percent };
    let rows = [
        ("hot-trades-1", 1, market(10, 100)),
        ("hot-mixed-1", 1, market(10, 33)),
        ("hot-mixed-5", 5, market(10, 33)),
        ("wide-trades-64", 64, market(STOCKS, 100)),
        ("wide-mixed-64", 64, market(STOCKS, 33)),
        ("batches", 4, Load::Batches),
        ("sale-open", 256, Load::Sale(Tickets::Plenty)),
        ("sale-sold-out", 256, Load::Sale(Tickets::SoldOut)),
    ];
    rows.map(|(name, clients, load)| Row { name, clients, load }).into()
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
        assert_eq!(names(&["hot-mixed", "batches"]).unwrap(), ["hot-mixed-1", "hot-mixed-5", "batches"]);
        assert_eq!(names(&["hot-trades-1"]).unwrap(), ["hot-trades-1"]);
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_all_rows() {
        let error = names(&["hot-trade"]).unwrap_err().to_string();
        assert!(error.contains("'hot-trade'") && error.contains("hot-trades-1"), "{error}");
    }
}
