//! Runs each cell of the matrix on a new cluster, and checks safety, speed, status and recovery.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bazaar_server::process::output::print_line;
use tokio::time::sleep;

use super::{
    Options,
    cell::{Cell, FAULTS},
    status_sentence,
};
use crate::{
    Cluster, Name,
    chaos::{Chaos, Check},
    traffic::{
        Traffic,
        speed::{Rates, SETTLED_MAX},
    },
    wait::WAIT_MAX,
};

/// A cell mostly waits, so two cores can run this many.
const JOBS: u8 = 4;
const STATUS_EVERY: Duration = Duration::from_secs(1);
/// Steady clients send up to 50 requests per second. Half of a much lower rate would be too easy to keep.
const BASELINE_PER_S_MIN: f64 = 25.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// Clients of healthy parts lost more than half of their rate.
    Slow,
    /// The status did not name the faulty part.
    Unnamed,
    /// The cluster did not become healthy and fast again.
    Stuck,
    /// A guarantee was broken, or a process crashed.
    Unsafe,
    /// The cell could not be run.
    Error,
}

#[derive(Debug, Default)]
struct Outcome {
    /// The share of the rate that was kept, with marks.
    summary: String,
    failures: Vec<Failure>,
    details: Vec<String>,
}

impl Outcome {
    fn add_error(&mut self, error: &anyhow::Error) {
        self.failures.push(match Check::of(error) {
            Some(Check::Recovery) => Failure::Stuck,
            Some(_) => Failure::Unsafe,
            None => Failure::Error,
        });
        self.details.push(format!("{error:#}"));
    }

    /// Whether a busy machine could explain all failures.
    fn may_be_noise(&self) -> bool {
        matches!(self.failures[..], [Failure::Slow | Failure::Error])
    }

    fn text(&self) -> String {
        let failures = self.failures.iter().map(|failure| format!(" **{failure:?}**").to_lowercase());
        format!("{}{}", self.summary, failures.collect::<String>()).trim().to_owned()
    }
}

/// Prints a line for each cell, and then the matrix in Markdown. Fails if a cell has failed.
pub fn run(options: &Options) -> Result<()> {
    let results = options.run_selected(Cell::all(), JOBS, async |name, cell| {
        let first = attempt(options, name, cell).await;
        if !first.may_be_noise() {
            return first;
        }
        let mut second = attempt(options, name, cell).await;
        second.summary.push_str(" (repeated)");
        second
    })?;
    print_line(format_args!("\n| link | {} |\n|---|---|---|---|---|---|", FAULTS.map(|(name, _)| name).join(" | ")));
    for row in results.chunk_by(|(one, _), (other, _)| one.row == other.row) {
        let texts = FAULTS.map(|(_, fault)| {
            row.iter().find(|(cell, _)| cell.fault == fault).map(|(_, outcome)| outcome.text()).unwrap_or_default()
        });
        print_line(format_args!("| {} | {} |", row[0].0.row, texts.join(" | ")));
    }
    let failed = results.iter().filter(|(_, outcome)| !outcome.failures.is_empty()).count();
    ensure!(failed == 0, "{failed} of {} cells failed; their lines above name the logs", results.len());
    print_line(format_args!("\nall {} cells passed", results.len()));
    Ok(())
}

async fn attempt(options: &Options, name: &str, cell: &Cell) -> Outcome {
    let started = Instant::now();
    let mut outcome = Outcome::default();
    match start(options).await {
        Ok(mut chaos) => {
            if let Err(error) = judge(&mut chaos, cell, &mut outcome).await {
                outcome.add_error(&error);
            }
            if !outcome.failures.is_empty() {
                outcome.details.push(chaos.keep_folder());
            }
        }
        Err(error) => outcome.add_error(&error),
    }
    let details = outcome.details.join("\n    ");
    print_line(format_args!("{name}: {} in {:.0?}\n    {details}", outcome.text(), started.elapsed()));
    outcome
}

async fn start(options: &Options) -> Result<Chaos> {
    let mut cluster = options.prepare("")?;
    cluster.launch_all().await?;
    let traffic = Traffic::steady(&cluster);
    Ok(Chaos::with_traffic(cluster, traffic, 0))
}

async fn judge(chaos: &mut Chaos, cell: &Cell, outcome: &mut Outcome) -> Result<()> {
    let cluster = &chaos.cluster;
    let traffic = &chaos.traffic;
    let network = cluster.network()?;
    traffic.wait_trades().await?;
    wait_healthy(cluster).await.context("before the fault")?;
    let before = traffic.fail_fast(baseline(traffic)).await?;

    let faulty = cell.inject(cluster).await?;
    let deadline = Instant::now() + SETTLED_MAX;
    let speed = traffic.speed_during_fault(&before, &faulty).await?;
    let affected = network.link_counts().affected;
    outcome.summary = format!("{:.0} %", speed.share * 100.0);
    outcome.details.push(format!("{faulty:?}: {affected} packets affected; {speed}"));
    if !speed.is_enough() {
        outcome.failures.push(Failure::Slow);
    }
    if affected == 0 {
        // The link carries too little for this fault to matter, so no process can have noticed it.
        outcome.summary.push_str(" (idle)");
    } else if cell.is_internal() {
        check_status(cluster, &faulty, deadline, outcome).await?;
    }

    network.heal()?;
    let healed = Instant::now();
    let recovered = async {
        wait_healthy(cluster).await?;
        let speed = traffic.speed_after_fault(&before).await?;
        ensure!(speed.is_enough(), "only {speed} after the fault");
        Ok(())
    };
    let recovered = traffic.fail_fast(async { recovered.await.context(Check::Recovery) }).await;
    chaos.check_all_running()?;
    recovered?;
    outcome.details.push(format!("healthy and fast again after {:.1?}", healed.elapsed()));
    chaos.finish().await
}

/// Measures the rates before the fault. Waits for a better moment while the machine is too busy.
async fn baseline(traffic: &Traffic) -> Result<Rates> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let rates = traffic.rates().await;
        if rates.lowest() >= BASELINE_PER_S_MIN {
            return Ok(rates);
        }
        ensure!(Instant::now() < deadline, "only {:.0} requests/s before the fault; lower --jobs", rates.lowest());
    }
}

async fn wait_healthy(cluster: &Cluster) -> Result<()> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let sentence = status_sentence(cluster).await?;
        if sentence.starts_with("Healthy") {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "not healthy within {WAIT_MAX:?}: {sentence}");
        sleep(STATUS_EVERY).await;
    }
}

/// Asks for the status until it names one of the faulty parts. It asks at least twice, to meet both phases of a flapping link.
async fn check_status(cluster: &Cluster, faulty: &[Name], deadline: Instant, outcome: &mut Outcome) -> Result<()> {
    let network = cluster.network()?;
    let label = |name: &Name| match name {
        Name::Frontend(_) => format!("frontend {}:", network.address(Cluster::host(*name))),
        Name::Replica(_) | Name::Catalog => name.to_string(),
    };
    for asked in 1.. {
        let sentence = status_sentence(cluster).await?;
        let is_named = faulty.iter().any(|name| blames(&sentence, &label(name)));
        if is_named || (asked >= 2 && Instant::now() >= deadline) {
            outcome.failures.extend((!is_named).then_some(Failure::Unnamed));
            outcome.details.push(sentence);
            break;
        }
        sleep(STATUS_EVERY).await;
    }
    Ok(())
}

/// Whether a sentence of the status names a part in a problem or a remark. Every sentence names the leader, which does not count.
fn blames(sentence: &str, part: &str) -> bool {
    sentence.replacen(&format!("{part} leads"), "", 1).contains(part)
}

#[cfg(test)]
mod tests {
    use super::blames;

    #[test]
    fn naming_the_leader_does_not_blame_it() {
        let sentence = "Degraded: replica 1 leads term 2; cannot lose another replica; replica 3 is down";
        assert!(blames(sentence, "replica 3") && !blames(sentence, "replica 1") && !blames(sentence, "catalog"));
    }
}
