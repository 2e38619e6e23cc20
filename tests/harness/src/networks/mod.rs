//! Clusters on slow and faulty networks, with TLS and tokens (docs/internals/networks.md).

pub mod catch_up;
pub mod cell;
mod etcd;
pub mod matrix;
mod probe;
pub mod table;

use std::{path::PathBuf, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use crate::{
    Cluster, Name,
    faults::{network::Direction, shaper::LinkFault},
    process::interrupted,
};

/// Prepares a cluster with two frontends, TLS and tokens, each process on its own host. `programs` is the folder of another
/// version.
pub fn prepare(programs: Option<PathBuf>, extra_config: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(extra_config)?.with_product_timeouts()?.with_frontends(2);
    cluster.programs = programs;
    cluster.create_network()?;
    cluster.enable_tls_and_tokens()?;
    Ok(cluster)
}

/// The next of the three replicas, in a circle.
pub fn next(replica: u64) -> u64 {
    replica % 3 + 1
}

/// Three machines. The first has this replica, the catalog and frontend 2; the second has frontend 1.
pub fn three_machines(first: u64) -> [Vec<Name>; 3] {
    [
        vec![Name::Replica(first), Name::Catalog, Name::Frontend(2)],
        vec![Name::Replica(next(first)), Name::Frontend(1)],
        vec![Name::Replica(next(next(first)))],
    ]
}

/// Two machines: one with this process, and one with all others.
pub fn alone(cluster: &Cluster, name: Name) -> [Vec<Name>; 2] {
    [vec![name], cluster.names().filter(|other| *other != name).collect()]
}

/// Delays all packets between processes on different machines by half of the round trip.
pub fn separate(cluster: &Cluster, machines: &[Vec<Name>], round_trip_ms: u64) -> Result<()> {
    let delay = LinkFault::Delayed(Duration::from_millis(round_trip_ms) / 2);
    for place in 1..machines.len() {
        cluster.network()?.disturb(&machines[place], Direction::Both, &machines[..place].concat(), delay)?;
    }
    Ok(())
}

/// The line of `bazaar status` that gives the state with its reasons.
async fn status_sentence(cluster: &Cluster) -> Result<String> {
    let status = cluster.status().await?;
    let has_state = |line: &&str| ["Healthy", "Degraded", "Unavailable"].iter().any(|state| line.starts_with(state));
    Ok(status.lines().find(has_state).with_context(|| format!("the status has no state:\n{status}"))?.to_owned())
}

/// How to run the matrix or the table.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only the cells or rows whose names match one of these patterns, separated by commas. `*` matches any text.
    #[arg(long, value_delimiter = ',', requires = "mode")]
    only: Vec<String>,
    /// Clusters that run at the same time [default: 4 for the matrix, 1 for the table].
    #[arg(long, requires = "mode", value_parser = clap::value_parser!(u8).range(1..))]
    jobs: Option<u8>,
    /// Folder with the programs to test [default: that of this program].
    #[arg(long, value_parser = |folder: &str| std::fs::canonicalize(folder))]
    pub programs: Option<PathBuf>,
}

impl Options {
    fn prepare(&self, extra_config: &str) -> Result<Cluster> {
        prepare(self.programs.clone(), extra_config)
    }

    /// Runs the selected cases, and returns them in their order with their results. Fails if it is interrupted.
    fn run_selected<C: Send, R: Send>(
        &self,
        cases: Vec<(String, C)>,
        default_jobs: u8,
        run: impl AsyncFn(&str, &C) -> R + Sync,
    ) -> Result<Vec<(C, R)>> {
        let names: Vec<&str> = cases.iter().map(|(name, _)| name.as_str()).collect();
        for pattern in &self.only {
            let is_known = names.iter().any(|name| matches(pattern, name));
            ensure!(is_known, "--only: nothing matches '{pattern}'; expected one of: {}", names.join(", "));
        }
        crate::hide_details();
        let is_selected = |name: &str| self.only.is_empty() || self.only.iter().any(|pattern| matches(pattern, name));
        let queue = Mutex::new(cases.into_iter().filter(|(name, _)| is_selected(name)).enumerate());
        let results = Mutex::new(std::collections::BTreeMap::new());
        let work = async || {
            loop {
                let Some((place, (name, case))) = queue.lock().next() else { return };
                let result = run(&name, &case).await;
                results.lock().insert(place, (case, result));
            }
        };
        // Commands that change the network block. So each job has a thread for them, and another one for its clients.
        let job = || {
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?.block_on(async {
                tokio::select! {
                    biased;
                    result = interrupted() => result,
                    () = work() => Ok(()),
                }
            })
        };
        thread::scope(|scope| {
            let jobs: Vec<_> = (0..self.jobs.unwrap_or(default_jobs)).map(|_| scope.spawn(job)).collect();
            jobs.into_iter().try_for_each(|job| job.join().ok().context("a job panicked")?)
        })?;
        Ok(results.into_inner().into_values().collect())
    }
}

/// Whether an ASCII name matches a pattern in which `*` stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == name };
    name.starts_with(start) && (start.len()..=name.len()).any(|from| matches(rest, &name[from..]))
}
