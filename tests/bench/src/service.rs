//! Measures the service.

use anyhow::{Result, bail, ensure};
use bazaar_tests::cluster::STOCKS;

use crate::{
    args::Args,
    bazaar::{Bazaar, Load, bare::Bare},
    measure::{
        machine,
        repeat::{Timing, repeat, repeats},
    },
    plan::{BARE, LOOKUPS, Row, Work},
    report::{document::Document, point::Point, progress::report},
};

/// Orders that the store must have before reads are measured.
const READABLE_ORDERS_MIN: u64 = 100_000;
const READABLE_ORDERS_QUICK_MIN: u64 = 1_000;
/// With less free space, a soak ends early.
const FREE_BYTES_MIN: u64 = 2 << 30;

pub async fn measure_service(args: &Args, wanted: &[&Row], document: &mut Document) -> Result<()> {
    report("starting a new cluster");
    let bazaar = Bazaar::start().await?;
    if args.orders > 0 {
        report(&format!("adding {} orders", args.orders));
        document.orders_at_start = bazaar.fill(args.orders).await?;
    }
    if let Some(minutes) = args.soak {
        soak(&bazaar, minutes, document).await?;
    } else {
        for row in wanted {
            measure_row(&bazaar, row, document).await?;
        }
    }
    bazaar.check_consistency().await
}

/// Trades for a long time. A row for each minute shows whether the service becomes slower or larger.
async fn soak(bazaar: &Bazaar, minutes: u64, document: &mut Document) -> Result<()> {
    let load = Load { kind: "trade", connections: 64, batch_size: None };
    let first = bazaar.status().await?;
    for minute in 1..=minutes {
        let row = Row { name: format!("minute-{minute}"), clients: load.connections, work: Work::Bazaar(load) };
        measure_row(bazaar, &row, document).await?;
        let free = machine::free_bytes()?;
        ensure!(free > FREE_BYTES_MIN, "stopped after {minute} minutes: the disk has only {} MiB left", free >> 20);
    }
    let last = bazaar.status().await?;
    document.notes.push(format!("{} orders, {} elections", last.orders - first.orders, last.term - first.term));
    Ok(())
}

async fn measure_row(bazaar: &Bazaar, row: &Row, document: &mut Document) -> Result<()> {
    let Work::Bazaar(load) = row.work else { bail!("row {} does not measure the service", row.name) };
    let timing = document.timing;
    let term = bazaar.status().await?.term;
    if load.kind == "order" {
        bazaar.fill(if timing == Timing::QUICK { READABLE_ORDERS_QUICK_MIN } else { READABLE_ORDERS_MIN }).await?;
    }
    if row.name == LOOKUPS {
        lookups(&Bazaar::start_secure(STOCKS.len()).await?, load, row, document).await?;
    } else {
        let groups = bazaar.groups().await?;
        let stages = bazaar.stages().await?;
        let repeats = repeats(&groups, timing, async |duration_s| bazaar.load(load, duration_s, None).await).await?;
        let mut point = Point::new(&row.name, row.clients, repeats).with_memory(&groups)?;
        // After an election, the two readings are from different leaders.
        if load.kind == "trade" && bazaar.status().await?.term == term {
            point.stages_us = bazaar.stages().await?.means_us_since(&stages);
        }
        if load.kind == "trade" {
            point.sent_bytes = Some(bazaar.trade_bytes().await?);
        }
        document.add(point);
    }
    if bazaar.status().await?.term != term {
        document
            .notes
            .push(format!("the leader changed during {}, so its figures for leader and followers are mixed", row.name));
    }
    Ok(())
}

/// Alternates between the frontend and the bare server, so that other load on the machine affects both.
async fn lookups(bazaar: &Bazaar, load: Load, row: &Row, document: &mut Document) -> Result<()> {
    let timing = document.timing;
    let bare = Bare::start(bazaar).await?;
    let url = bare.url();
    let (frontend_groups, bare_groups) = (bazaar.groups().await?, bare.groups());
    let (mut frontend_repeats, mut bare_repeats) = (Vec::new(), Vec::new());
    bazaar.load(load, timing.warm_up_s, None).await?;
    bazaar.load(load, timing.warm_up_s, Some(&url)).await?;
    for _ in 0..timing.repeats {
        frontend_repeats.push(repeat(&frontend_groups, bazaar.load(load, timing.duration_s, None)).await?);
        bare_repeats.push(repeat(&bare_groups, bazaar.load(load, timing.duration_s, Some(&url))).await?);
    }
    document.add(Point::new(&row.name, row.clients, frontend_repeats).with_memory(&frontend_groups)?);
    document.add(Point::new(BARE, row.clients, bare_repeats).with_memory(&bare_groups)?);
    Ok(())
}
