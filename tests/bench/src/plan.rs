//! The rows that can be measured.

use anyhow::{Result, ensure};

use crate::measure::zones::DELAY_MS;

/// The number of stocks of a cluster, which are named `S0` and so on. `sql/market.sql` has the same number.
pub const STOCKS: usize = 10_000;

/// The rows of the README's table, which are measured by default.
const README_ROWS: [&str; 5] = ["hot-trades-1", "hot-mixed-5", "wide-trades-64", "wide-mixed-64", "zones-hot-trades-1"];

/// One workload under one condition.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    /// The name for `--only`.
    pub name: String,
    /// The name in the README and in the docs.
    pub label: String,
    pub clients: u64,
    pub load: Load,
    pub condition: Condition,
}

/// How a row is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Short, interleaved runs.
    Local,
    /// Each system has the machine for many minutes without a break, so it cannot put off its background work.
    Sustained,
    /// Like `Local`, with the delays of [`crate::measure::zones`].
    Zones,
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

/// All rows in the order of measurement. Those with delays come last, because nothing removes the delays again.
pub fn rows() -> Vec<Row> {
    let market = |stocks, trades_percent| Load::Market { stocks, trades_percent };
    let local = [
        ("hot-trades-1", "1 client, trades", 1, market(10, 100)),
        ("hot-mixed-1", "1 client, mixed", 1, market(10, 33)),
        ("hot-mixed-5", "5 clients, mixed", 5, market(10, 33)),
        ("wide-trades-64", "64 clients, trades", 64, market(STOCKS, 100)),
        ("wide-mixed-64", "64 clients, mixed", 64, market(STOCKS, 33)),
        ("batches", "4 clients, batches", 4, Load::Batches),
        ("sale-open", "256 buyers, on sale", 256, Load::Sale(Tickets::Plenty)),
        ("sale-sold-out", "256 buyers, sold out", 256, Load::Sale(Tickets::SoldOut)),
    ];
    let local = local.map(|(name, label, clients, load)| Row {
        name: name.into(),
        label: label.into(),
        clients,
        load,
        condition: Condition::Local,
    });
    let long = Row {
        name: "long".into(),
        label: "64 clients, sustained".into(),
        clients: 64,
        load: market(1_000, 80),
        condition: Condition::Sustained,
    };
    let with_delays = local.iter().filter(|row| row.load != Load::Batches).map(|row| Row {
        name: format!("zones-{}", row.name),
        label: format!("{}, {DELAY_MS} ms delays", row.label),
        condition: Condition::Zones,
        ..*row
    });
    local.iter().cloned().chain([long]).chain(with_delays).collect()
}

/// Selects the rows with these names or prefixes. `all` selects every row. Without names, selects the README's rows.
pub fn select(only: &[String]) -> Result<Vec<Row>> {
    let matches = |wanted: &str, name: &str| {
        ["all", name].contains(&wanted) || name.strip_prefix(wanted).is_some_and(|rest| rest.starts_with('-'))
    };
    let only: Vec<&str> = if only.is_empty() { README_ROWS.into() } else { only.iter().map(String::as_str).collect() };
    let mut rows = rows();
    let names: Vec<&str> = rows.iter().map(|row| row.name.as_str()).collect();
    for wanted in &only {
        let known = names.iter().any(|name| matches(wanted, name));
        ensure!(known, "unknown row '{wanted}'; expected one of: {}, all", names.join(", "));
    }
    rows.retain(|row| only.iter().any(|wanted| matches(wanted, &row.name)));
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(only: &[&str]) -> Result<Vec<String>> {
        let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
        Ok(select(&only)?.into_iter().map(|row| row.name).collect())
    }

    #[test]
    fn a_prefix_selects_all_its_rows_and_a_full_name_one() {
        assert_eq!(names(&["hot-mixed", "batches"]).unwrap(), ["hot-mixed-1", "hot-mixed-5", "batches"]);
        assert_eq!(names(&["hot-trades-1"]).unwrap(), ["hot-trades-1"]);
    }

    #[test]
    fn the_table_of_the_readme_has_the_default_rows() {
        let lines = include_str!("../../../README.md").lines().skip_while(|line| !line.starts_with("| workload"));
        let shown: Vec<&str> = lines.skip(2).map_while(|line| line.split('|').nth(1)).map(str::trim).collect();
        let measured: Vec<String> = select(&[]).unwrap().into_iter().map(|row| row.label).collect();
        assert_eq!(shown, measured);
    }

    #[test]
    fn no_row_without_delays_follows_one_with_them() {
        let all = select(&["all".into()]).unwrap();
        assert_eq!(all, rows());
        assert!(all.is_sorted_by_key(|row| row.condition == Condition::Zones));
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_all_rows() {
        let error = names(&["hot-trade"]).unwrap_err().to_string();
        assert!(error.contains("'hot-trade'") && error.contains("hot-trades-1"), "{error}");
    }
}
