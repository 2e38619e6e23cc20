//! Measures the selected rows, each on a new cluster.

use std::{env, fs::File};

use anyhow::{Context, Result, ensure};
use bazaar_runtime::process::output::print_line;

use crate::{
    args::Args,
    bazaar::Bazaar,
    load,
    measure::{
        machine,
        repeat::{Timing, repeat},
        usage::settle,
        zones,
    },
    plan::{Load, Row, rows, select},
    postgres::Postgres,
    report::{document::Document, point::Point, progress::report, table},
};

/// Measures the selected rows, then prints and writes the results, even after a failure.
pub async fn run(args: Args) -> Result<()> {
    let rows = select(rows(), &args.only)?;
    // The figures of a quick run do not matter, so it needs neither a disk nor an idle machine.
    let _lock = if args.quick {
        None
    } else {
        machine::require_disk()?;
        Some(lock()?)
    };
    let timing = if args.quick { Timing::QUICK } else { Timing::FULL };
    let mut document = Document::new(timing)?;
    let _zones = args.zones.then(zones::enter).transpose()?;
    if args.zones {
        document.notes.push(format!(
            "simulated: each fsync and each round trip between servers took {} ms longer",
            zones::DELAY_MS
        ));
    }
    let others: Vec<String> = machine::running_bazaars().iter().map(u32::to_string).collect();
    if !others.is_empty() {
        document.notes.push(format!("other bazaar processes were running: {}", others.join(", ")));
    }
    for row in &rows {
        let result = measure(row, !args.alone && row.load != Load::Batches, &mut document).await;
        document.note_failure(row.name, result);
    }
    print_line(table::show(&document));
    let failures = document.failures.join("; ");
    if let Some(file) = args.out {
        document.write(&file)?;
        report(&format!("written to {}", file.display()));
    }
    ensure!(failures.is_empty(), "{failures}");
    Ok(())
}

/// Measures one row, then checks that the replicas agree and that the stocks match the orders.
async fn measure(row: &Row, with_postgres: bool, document: &mut Document) -> Result<()> {
    report(&format!("starting a new cluster for {}", row.name));
    let bazaar = Bazaar::start(document.timing).await?;
    let term = bazaar.status().await?.term;
    let postgres = if with_postgres { Some(Postgres::start(row.load).await?) } else { None };
    document.add(compare(&bazaar, postgres.as_ref(), row, document.timing).await?);
    ensure!(bazaar.status().await?.term == term, "the load caused an election");
    bazaar.check_consistency().await
}

/// Runs are interleaved, so that background load affects both systems equally.
async fn compare(bazaar: &Bazaar, postgres: Option<&Postgres>, row: &Row, timing: Timing) -> Result<Point> {
    let target = bazaar.target()?;
    let run = async |duration_s| load::run(&target, row.load, row.clients, duration_s).await;
    if let Some(postgres) = postgres {
        postgres.load(row.clients, timing.warm_up_s).await?;
    }
    run(timing.warm_up_s).await?;
    let groups = bazaar.groups().await?;
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    let mut over_http = Vec::new();
    for _ in 0..timing.repeats {
        ours.push(repeat(&groups, run(timing.duration_s)).await?);
        if let Some(postgres) = postgres {
            // Otherwise each system would pay for the other's background work.
            settle(&groups).await?;
            theirs.push(repeat(&postgres.groups(), postgres.load(row.clients, timing.duration_s)).await?);
            settle(&postgres.groups()).await?;
            if let Load::Market { .. } = row.load {
                let target = postgres.target()?;
                let run = load::run(&target, row.load, row.clients, timing.duration_s);
                over_http.push(repeat(&postgres.groups(), run).await?);
                settle(&postgres.groups()).await?;
            }
        }
    }
    let mut point = Point::new(row.name, row.clients, ours);
    if let Some(postgres) = postgres {
        postgres.check_consistency().await?;
        point.postgres = Some(Box::new(Point::new("  PostgreSQL", row.clients, theirs)));
    }
    if !over_http.is_empty() {
        point.postgres_over_http = Some(Box::new(Point::new("  PostgreSQL over HTTP", row.clients, over_http)));
    }
    Ok(point)
}

/// Prevents concurrent measurements. The kernel releases the lock when the process exits.
fn lock() -> Result<File> {
    let path = env::temp_dir().join("bazaar-bench.lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    ensure!(
        file.try_lock().is_ok(),
        "another measurement is running ({} is locked); try again when it finishes",
        path.display()
    );
    Ok(file)
}
