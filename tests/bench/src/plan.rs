//! The rows that can be measured.

use anyhow::{Result, ensure};

use crate::{bazaar::Load, etcd::load::Kind, postgres::Script};

/// Numbers of clients for trades and puts.
const CLIENTS: [u64; 4] = [1, 16, 64, 256];
/// Trades per batch.
const BATCHES: [u64; 4] = [64, 1_000, 4_000, 8_192];
const BATCH_CONNECTIONS: u64 = 4;
/// Clients for all other loads.
const CLIENTS_DEFAULT: u64 = 64;
/// Numbers of clients for baskets. With the smaller one, fewer of PostgreSQL's transactions wait for locks.
const BASKET_CLIENTS: [u64; 2] = [16, 64];
pub const BASKET_LINES: usize = 15;

/// The row of the bare web server, measured together with [`LOOKUPS`].
pub const BARE: &str = "bare-64";
pub const LOOKUPS: &str = "lookups-64";

/// A system and its load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Bazaar(Load),
    Shop(Shop),
    Postgres(Script),
    Etcd(Kind),
}

/// What a shop needs from the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shop {
    /// The rate of baskets.
    Baskets { has_accounts: bool },
    /// Holds with this many lines that expire together. Making them may take `prepare_s`.
    Expiry { lines: usize, prepare_s: u64 },
    /// The memory of replicas with many accounts.
    Accounts,
    /// The time for a page of orders, in a small and in a large store.
    Pages,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub name: String,
    pub clients: u64,
    pub work: Work,
}

/// All rows in the order of measurement.
pub fn rows(peers: bool) -> Vec<Row> {
    let row = |name: &str, clients, work| Row { name: format!("{name}-{clients}"), clients, work };
    let service = |kind, connections| Work::Bazaar(Load { kind, connections, batch_size: None });
    let mut rows: Vec<Row> = CLIENTS.map(|clients| row("trades", clients, service("trade", clients))).into();
    rows.extend(BATCHES.map(|size| {
        let load = Load { kind: "batch", connections: BATCH_CONNECTIONS, batch_size: Some(size) };
        Row { name: format!("batch-{size}"), clients: BATCH_CONNECTIONS, work: Work::Bazaar(load) }
    }));
    rows.extend(
        [("lookups", "lookup"), ("reads", "order"), ("mixed", "mixed")]
            .map(|(name, kind)| row(name, CLIENTS_DEFAULT, service(kind, CLIENTS_DEFAULT))),
    );
    for (name, has_accounts) in [("shop-baskets", false), ("shop-positions", true)] {
        rows.extend(BASKET_CLIENTS.map(|clients| row(name, clients, Work::Shop(Shop::Baskets { has_accounts }))));
    }
    for (name, clients, shop) in [
        ("shop-expiry-small", CLIENTS_DEFAULT, Shop::Expiry { lines: 1, prepare_s: 40 }),
        ("shop-expiry-large", CLIENTS_DEFAULT, Shop::Expiry { lines: BASKET_LINES, prepare_s: 150 }),
        ("shop-accounts", BATCH_CONNECTIONS, Shop::Accounts),
        ("shop-pages", BATCH_CONNECTIONS, Shop::Pages),
    ] {
        rows.push(Row { name: name.into(), clients, work: Work::Shop(shop) });
    }
    if peers {
        for script in [Script::Trade, Script::Statement, Script::Insert] {
            let name = format!("postgres-{}", script.name());
            rows.extend(CLIENTS.map(|clients| row(&name, clients, Work::Postgres(script))));
        }
        rows.push(row("postgres-read", CLIENTS_DEFAULT, Work::Postgres(Script::Read)));
        for script in [Script::Baskets, Script::Positions] {
            let name = format!("postgres-{}", script.name());
            rows.extend(BASKET_CLIENTS.map(|clients| row(&name, clients, Work::Postgres(script))));
        }
        for (name, kind) in [("etcd-put", Kind::Put), ("etcd-trade", Kind::Trade)] {
            rows.extend(CLIENTS.map(|clients| row(name, clients, Work::Etcd(kind))));
        }
    }
    rows
}

/// Selects the rows with these names or prefixes, or all rows if `only` is empty.
pub fn select(rows: Vec<Row>, only: &[String]) -> Result<Vec<Row>> {
    let matches = |wanted: &str, name: &str| {
        name == wanted || name.strip_prefix(wanted).is_some_and(|rest| rest.starts_with('-'))
    };
    for wanted in only {
        let names: Vec<&str> = rows.iter().map(|row| row.name.as_str()).collect();
        let known = names.iter().any(|name| matches(wanted, name));
        ensure!(
            known,
            "unknown row '{wanted}'; expected one of: {} (the rows of PostgreSQL and etcd need --peers)",
            names.join(", ")
        );
    }
    let selected =
        rows.into_iter().filter(|row| only.is_empty() || only.iter().any(|wanted| matches(wanted, &row.name)));
    Ok(selected.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(peers: bool, only: &[&str]) -> Result<Vec<String>> {
        let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
        Ok(select(rows(peers), &only)?.into_iter().map(|row| row.name).collect())
    }

    #[test]
    fn a_prefix_selects_all_its_rows_and_a_full_name_one() {
        assert_eq!(names(false, &["trades"]).unwrap(), ["trades-1", "trades-16", "trades-64", "trades-256"]);
        assert_eq!(names(false, &["trades-1", "reads"]).unwrap(), ["trades-1", "reads-64"]);
        assert_eq!(names(true, &["postgres-read"]).unwrap(), ["postgres-read-64"]);
        assert_eq!(names(true, &["etcd"]).unwrap().len(), 8);
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_all_rows_and_names_peers() {
        let error = names(false, &["trade"]).unwrap_err().to_string();
        assert!(error.contains("'trade'") && error.contains("trades-64") && error.contains("mixed-64"), "{error}");
        assert!(names(false, &["etcd"]).unwrap_err().to_string().contains("--peers"));
    }

    #[test]
    fn row_names_are_unique() {
        let all = names(true, &[]).unwrap();
        assert_eq!(all.iter().collect::<std::collections::BTreeSet<_>>().len(), all.len());
    }
}
