//! Measures the selected rows, each on a new cluster.

use std::{env, fs::File};

use anyhow::{Context, Result, ensure};
use bazaar_server::process::output::print_line;

use crate::{
    args::Args,
    bazaar::Bazaar,
    market,
    measure::{
        machine,
        repeat::{Timing, repeat},
        usage::settle,
        zones,
    },
    plan::{Load, MARKET_STOCKS, Row, SHOP_STOCKS, Work, rows, select},
    postgres::Postgres,
    report::{
        document::{Document, Figure},
        point::Point,
        progress::report,
        table,
    },
    shop,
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
    let timing = match (args.quick, args.soak) {
        (true, _) => Timing::QUICK,
        (false, Some(_)) => Timing::SOAK,
        (false, None) => Timing::FULL,
    };
    let mut document = Document::new(timing)?;
    let _zones = args.zones.then(zones::enter).transpose()?;
    if args.zones {
        document.notes.push(format!(
            "simulated: each sync and each round trip between servers took {} ms longer",
            zones::DELAY_MS
        ));
    }
    let others: Vec<String> = machine::running_bazaars().iter().map(u32::to_string).collect();
    if !others.is_empty() {
        document.notes.push(format!("other bazaar processes were running: {}", others.join(", ")));
    }
    if let Some(minutes) = args.soak {
        let result = market::soak(minutes, &mut document).await;
        document.note_failure("soak", result);
    } else {
        for row in &rows {
            let result = measure(row, !args.alone, &mut document).await;
            document.note_failure(row.name, result);
        }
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
    let is_market = matches!(row.work, Work::Rate { load: Load::Market(_), .. } | Work::Batches);
    // Baskets never name the last stock of a shop, which is the rare one of `shop::pages`.
    let bazaar = Bazaar::start(if is_market { MARKET_STOCKS } else { SHOP_STOCKS + 1 }).await?;
    let timing = document.timing;
    let size = |full, quick| if timing == Timing::QUICK { quick } else { full };
    let term = bazaar.status().await?.term;
    let mut figures = match row.work {
        Work::Rate { load, goal } => {
            let postgres = if with_postgres { Some(Postgres::start(load).await?) } else { None };
            let point = compare(&bazaar, postgres.as_ref(), row, load, timing).await?;
            document.add(Point { goal, ..point });
            Vec::new()
        }
        Work::Batches => {
            let groups = bazaar.groups().await?;
            let mut runs = Vec::new();
            for _ in 0..timing.repeats {
                runs.push(repeat(&groups, market::batches(&bazaar, row.clients, timing.duration_s)).await?);
            }
            document.add(Point::new(row.name, row.clients, runs).with_memory(&groups)?);
            Vec::new()
        }
        Work::Expiry { lines, prepare_s } => {
            shop::expiry(&bazaar, row.clients, size(100_000, 100), lines, size(prepare_s, 8)).await?
        }
        Work::Accounts => shop::accounts(&bazaar, row.clients, size(1_000_000, 2_000)).await?,
        Work::Pages => shop::pages(&bazaar, row.clients, size(2_000_000, 2_000)).await?,
    };
    let elections = bazaar.status().await?.term - term;
    if elections > 0 || !figures.is_empty() {
        figures.push(Figure::new("elections", elections as f64).at_most(0.0));
        document.figures.insert(row.name.into(), figures);
    }
    bazaar.check_consistency().await
}

/// The systems take turns, so that other load on the machine affects them alike.
async fn compare(bazaar: &Bazaar, postgres: Option<&Postgres>, row: &Row, load: Load, timing: Timing) -> Result<Point> {
    let run = async |duration_s| match load {
        Load::Market(market) => market::load(bazaar, row.clients, market, duration_s).await,
        Load::Sale { is_sold_out } => shop::sale(bazaar, row.clients, is_sold_out, duration_s).await,
        Load::Baskets { has_accounts } => shop::baskets(bazaar, row.clients, has_accounts, duration_s).await,
    };
    if let Some(postgres) = postgres {
        postgres.load(row.clients, timing.warm_up_s).await?;
    }
    run(timing.warm_up_s).await?;
    let groups = bazaar.groups().await?;
    let stages = bazaar.stages().await?;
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
            if let Load::Market(market) = load {
                let run = market::load(postgres, row.clients, market, timing.duration_s);
                over_http.push(repeat(&postgres.groups(), run).await?);
                settle(&postgres.groups()).await?;
            }
        }
    }
    let mut point = Point::new(row.name, row.clients, ours).with_memory(&groups)?;
    point.stages_us = bazaar.stages().await?.means_us_since(&stages);
    if let Some(postgres) = postgres {
        postgres.check_consistency().await?;
        point.postgres = Some(Box::new(Point::new("  PostgreSQL", row.clients, theirs)));
    }
    if !over_http.is_empty() {
        point.postgres_over_http = Some(Box::new(Point::new("  PostgreSQL over HTTP", row.clients, over_http)));
    }
    Ok(point)
}

/// Prevents two measurements at the same time. The kernel releases the lock when the process ends.
fn lock() -> Result<File> {
    let path = env::temp_dir().join("bazaar-bench.lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    ensure!(
        file.try_lock().is_ok(),
        "another measurement is running ({} is locked); try again when it has ended",
        path.display()
    );
    Ok(file)
}
