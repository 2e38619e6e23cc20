//! The tables and statements for each workload.

use crate::plan::{Load, Tickets};

/// Creates the tables.
pub fn schema(load: Load) -> &'static str {
    match load {
        Load::Market { .. } | Load::Batches => include_str!("../../sql/market.sql"),
        Load::Sale(_) => include_str!("../../sql/sale.sql"),
    }
}

/// Returns `t` if the stocks match the orders.
pub fn consistency(load: Load) -> &'static str {
    match load {
        Load::Market { .. } | Load::Batches => include_str!("../../sql/market-consistency.sql"),
        Load::Sale(_) => include_str!("../../sql/sale-consistency.sql"),
    }
}

/// The scripts for pgbench, each with its weight.
pub fn scripts(load: Load) -> Vec<(String, u32)> {
    match load {
        Load::Batches => Vec::new(),
        Load::Market { stocks, trades_percent } => {
            let script = |statement| format!("\\set stock random(0, {})\n{statement}", stocks - 1);
            vec![
                (script(include_str!("../../sql/market-trade.sql")), trades_percent),
                (script(include_str!("../../sql/market-lookup.sql")), 100 - trades_percent),
            ]
        }
        Load::Sale(Tickets::Plenty) => vec![(include_str!("../../sql/sale-open.sql").into(), 1)],
        Load::Sale(Tickets::SoldOut) => vec![(include_str!("../../sql/sale-sold-out.sql").into(), 1)],
    }
}
