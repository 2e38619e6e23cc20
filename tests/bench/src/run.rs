//! Measures the selected rows, each on a new cluster.

use std::{env, fs::File};

use anyhow::{Context, Result, ensure};
use bazaar_load::Target;
use bazaar_runtime::process::output::print_line;

use crate::{
    args::Args,
    bazaar::Bazaar,
    load,
    measure::{
        load_result::LoadResult,
        machine,
        repeat::{Timing, repeat},
        usage::{Group, settle},
        zones,
    },
    plan::{Condition, Load, Row, select},
    postgres::Postgres,
    report::{document::Document, point::Point, progress::report, table},
};

/// Measures the selected rows, then prints and writes the results, even after a failure.
pub async fn run(args: Args) -> Result<()> {
    let rows = select(&args.only)?;
    // The figures of a quick run do not matter, so it needs neither a disk nor an idle machine.
    let _lock = if args.quick {
        None
    } else {
        machine::require_disk()?;
        Some(lock()?)
    };
    let mut document = Document::new(if args.quick { Timing::QUICK } else { Timing::FULL })?;
    let others: Vec<String> = machine::running_bazaars().iter().map(u32::to_string).collect();
    if !others.is_empty() {
        let note = format!("other bazaar processes, which distort the figures, are running: {}", others.join(", "));
        report(&note);
        document.notes.push(note);
    }
    let mut delays = None;
    for row in &rows {
        if row.condition == Condition::Zones && delays.is_none() {
            delays = Some(zones::enter().await);
        }
        // All rows after the first one with delays have them too.
        if let Some(Err(error)) = &delays {
            // Nobody should need root for the rest of the README's table. But a row that was asked for must not vanish.
            let list = if args.only.is_empty() { &mut document.notes } else { &mut document.failures };
            list.push(format!("skipped '{}': {error:#}", row.label));
            continue;
        }
        let result = measure(row, !args.alone && row.load != Load::Batches, &mut document).await;
        document.note_failure(&row.name, result);
    }
    print_line(table::show(&document));
    if let Some(file) = args.out {
        document.write(&file)?;
    }
    ensure!(document.failures.is_empty(), "{}", document.failures.join("; "));
    Ok(())
}

/// Measures one row, then checks that the replicas agree and that the stocks match the orders.
async fn measure(row: &Row, with_postgres: bool, document: &mut Document) -> Result<()> {
    report(&format!("starting a new cluster for {}", row.name));
    let timing = document.timing;
    let bazaar = Bazaar::start(timing).await?;
    let term = bazaar.status().await?.term;
    let postgres = if with_postgres { Some(Postgres::start(row.load).await?) } else { None };
    if row.condition == Condition::Sustained {
        let timing = if timing == Timing::QUICK { timing } else { Timing::SUSTAINED };
        document.add(sustain(&bazaar, postgres.as_ref(), row, timing).await?);
        document.notes.push(bazaar.footprint().await?);
    } else {
        document.add(compare(&bazaar, postgres.as_ref(), row, timing).await?);
    }
    if let Some(postgres) = postgres {
        postgres.check_consistency().await?;
    }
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
    Ok(Point::compared(row, ours, theirs, over_http))
}

/// Loads the service with runs back to back, and then PostgreSQL over HTTP.
async fn sustain(bazaar: &Bazaar, postgres: Option<&Postgres>, row: &Row, timing: Timing) -> Result<Point> {
    let run_all = async |system: &str, target: Target, groups: Vec<Group>| {
        load::run(&target, row.load, row.clients, timing.warm_up_s).await?;
        let mut runs = Vec::new();
        for number in 1..=timing.repeats {
            let run = repeat(&groups, load::run(&target, row.load, row.clients, timing.duration_s)).await?;
            let LoadResult { rate_per_s, p99_ms, max_ms, .. } = run.result;
            report(&format!("{system}, run {number}: {rate_per_s:.0}/s, p99 {p99_ms:.1} ms, slowest {max_ms:.0} ms"));
            runs.push(run);
        }
        settle(&groups).await?;
        anyhow::Ok(runs)
    };
    let ours = run_all("stock bazaar", bazaar.target()?, bazaar.groups().await?).await?;
    let over_http = match postgres {
        Some(postgres) => run_all("PostgreSQL", postgres.target()?, postgres.groups()).await?,
        None => Vec::new(),
    };
    Ok(Point::compared(row, ours, Vec::new(), over_http))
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
