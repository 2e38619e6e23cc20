//! Measures the service, then PostgreSQL, then etcd, one at a time.

use std::{env, fs::File};

use anyhow::{Context, Result, ensure};
use bazaar_service::process::output::print_line;

use crate::{
    args::Args,
    bazaar::CACHE_STOCKS,
    measure::{machine, repeat::Timing},
    peers::{measure_etcd, measure_postgres},
    plan::{Row, Work, rows, select},
    report::{document::Document, progress::report, table},
    service::measure_service,
    shop::measure_shop,
};

/// Measures the selected rows, then prints and writes the results, even after a failure.
pub async fn run(args: Args) -> Result<()> {
    let rows = select(rows(args.peers), &args.only)?;
    // The figures of a quick run do not matter, so it needs neither a disk nor an idle machine.
    let _lock = if args.quick {
        None
    } else {
        machine::require_disk()?;
        Some(lock()?)
    };
    let timing = match (args.soak, args.quick) {
        (Some(_), _) => Timing::SOAK,
        (None, true) => Timing::QUICK,
        (None, false) => Timing::FULL,
    };
    let mut document = Document::new(timing)?;
    document.notes = notes(&args);
    measure(&args, &rows, &mut document).await;
    print_line(table::show(&document));
    let failures = document.failures.join("; ");
    if let Some(file) = args.out {
        document.write(&file)?;
        report(&format!("written to {}", file.display()));
    }
    ensure!(failures.is_empty(), "{failures}");
    Ok(())
}

/// If one system fails, the others are still measured.
async fn measure(args: &Args, rows: &[Row], document: &mut Document) {
    let select = |is: fn(&Work) -> bool| rows.iter().filter(|row| is(&row.work)).collect::<Vec<_>>();
    let service = select(|work| matches!(work, Work::Bazaar(_)));
    let postgres = select(|work| matches!(work, Work::Postgres(_)));
    let etcd = select(|work| matches!(work, Work::Etcd(_)));
    if !service.is_empty() {
        let result = measure_service(args, &service, document).await;
        note_failure(document, "the service", result);
    }
    for row in rows {
        if let Work::Shop(shop) = row.work
            && args.soak.is_none()
        {
            let result = measure_shop(row, shop, document).await;
            note_failure(document, &row.name, result);
        }
    }
    if !postgres.is_empty() {
        let result = measure_postgres(&postgres, document).await;
        note_failure(document, "PostgreSQL", result);
    }
    if !etcd.is_empty() {
        let result = measure_etcd(&etcd, document).await;
        note_failure(document, "etcd", result);
    }
}

fn note_failure(document: &mut Document, system: &str, result: Result<()>) {
    if let Err(error) = result {
        document.failures.push(format!("{system}: {error:#}"));
    }
}

fn notes(args: &Args) -> Vec<String> {
    let mut notes = vec![
        "load generators run on the same machine; each client waits for an answer before it sends again".to_owned(),
        format!("ten stocks, which all fit into the cache ({CACHE_STOCKS}); all other settings are the defaults"),
        "the shop rows have 4,000 stocks instead; there, the service uses TLS and a token".to_owned(),
    ];
    if args.peers {
        notes.push("the bazaar checks for reused idempotency keys; PostgreSQL only for baskets, and etcd never".into());
        notes.push("TigerBeetle is not measured, because Debian has no package for it".into());
    }
    let others = machine::running_bazaars();
    if !others.is_empty() {
        let pids: Vec<String> = others.iter().map(u32::to_string).collect();
        notes.push(format!("other bazaar processes were running: {}", pids.join(", ")));
    }
    notes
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
