//! Measures PostgreSQL and etcd for comparison.

use anyhow::Result;

use crate::{
    etcd::members::Etcd,
    measure::repeat::repeats,
    plan::{Row, Work},
    postgres::{
        Postgres, Script,
        script::{CONSISTENCY, SHOP_CONSISTENCY, SHOP_SCHEMA},
    },
    report::{document::Document, point::Point, progress::report},
};

pub async fn measure_postgres(wanted: &[&Row], document: &mut Document) -> Result<()> {
    report("starting PostgreSQL: a primary and two standbys");
    let postgres = Postgres::start().await?;
    let version = postgres.version().await?;
    document.notes.push(format!(
        "PostgreSQL {version}: a commit is acknowledged when the primary and one of two standbys have synced it"
    ));
    let groups = postgres.groups();
    for row in wanted {
        let Work::Postgres(script) = row.work else { continue };
        let is_shop = matches!(script, Script::Baskets | Script::Positions);
        if is_shop {
            // The service also starts each of these rows without orders.
            postgres.sql(SHOP_SCHEMA).await?;
        }
        let load = async |duration_s| postgres.load(script, row.clients, duration_s).await;
        let repeats = repeats(&groups, document.timing, load).await?;
        document.add(Point::new(&row.name, row.clients, repeats).without_written_bytes());
        if is_shop {
            postgres.check_consistency(SHOP_CONSISTENCY).await?;
        }
    }
    postgres.check_consistency(CONSISTENCY).await
}

pub async fn measure_etcd(wanted: &[&Row], document: &mut Document) -> Result<()> {
    report("starting etcd: three members");
    let etcd = Etcd::start().await?;
    document.notes.push(format!("{}: default settings; clients connect to the leader", etcd.version().await?));
    let groups = etcd.groups();
    for row in wanted {
        let Work::Etcd(kind) = row.work else { continue };
        let load = async |duration_s| etcd.load(kind, row.clients, duration_s).await;
        let repeats = repeats(&groups, document.timing, load).await?;
        document.add(Point::new(&row.name, row.clients, repeats));
    }
    Ok(())
}
