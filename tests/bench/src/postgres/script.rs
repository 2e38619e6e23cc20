//! The tables and the statements for each load.

use crate::plan::{Load, Market, ZIPF_EXPONENT};

/// Creates the tables.
pub fn schema(load: Load) -> &'static str {
    match load {
        Load::Market(_) => include_str!("../../sql/market.sql"),
        Load::Baskets { .. } => include_str!("../../sql/shop.sql"),
        Load::Sale { .. } => include_str!("../../sql/sale.sql"),
    }
}

/// Returns `t` if the stocks match the orders.
pub fn consistency(load: Load) -> &'static str {
    match load {
        Load::Market(_) => include_str!("../../sql/market-consistency.sql"),
        Load::Baskets { .. } => include_str!("../../sql/shop-consistency.sql"),
        Load::Sale { .. } => include_str!("../../sql/sale-consistency.sql"),
    }
}

/// The scripts for pgbench, each with its weight.
pub fn scripts(load: Load) -> Vec<(String, u32)> {
    match load {
        Load::Market(Market { stocks, trades_percent, is_skewed }) => {
            let last = stocks - 1;
            let choice = if is_skewed {
                format!("random_zipfian(0, {last}, {ZIPF_EXPONENT})")
            } else {
                format!("random(0, {last})")
            };
            let script = |statement| format!("\\set stock {choice}\n{statement}");
            vec![
                (script(include_str!("../../sql/market-trade.sql")), trades_percent),
                (script(include_str!("../../sql/market-lookup.sql")), 100 - trades_percent),
            ]
        }
        Load::Sale { is_sold_out: false } => vec![(include_str!("../../sql/sale-open.sql").into(), 1)],
        Load::Sale { is_sold_out: true } => vec![(include_str!("../../sql/sale-sold-out.sql").into(), 1)],
        Load::Baskets { has_accounts: false } => vec![(include_str!("../../sql/shop-baskets.sql").into(), 1)],
        Load::Baskets { has_accounts: true } => vec![(include_str!("../../sql/shop-positions.sql").into(), 1)],
    }
}
