//! `bazaar tour`: a tutorial that explains Raft by causing faults in the user's running cluster.
//!
//! Terms, votes and commits are hard to learn from a description. The tour shows them in real logs, with commands that
//! the user can repeat afterwards. It also tests what it claims: each claim is a *promise*, which the tour checks and
//! lists as passed or failed at the end.
//!
//! # How the parts work together
//!
//! | chapter | file |
//! |---|---|
//! | 1. Make a trade, 2. Find the trade in the log | `chapters.rs` |
//! | 3. Kill the leader, 4. Restart the killed replica | `chapters.rs` |
//! | 5. Cut the network | `partition.rs` |
//! | 6. Lose the majority | `quorum.rs` |
//! | 7. Check all data | `chapters.rs` |
//!
//! Each chapter is a method of `Tour`. This file has what the chapters share. `Tour::bazaar` starts this program again
//! as a child process, so the user sees the real output of each command. `console.rs` prints the text and waits for
//! Enter.
//!
//! If `bazaar cluster` has started the replicas, the tour kills, isolates and restores them through a `FaultGuard`. In
//! any other cluster, it asks the user to kill and start them, and skips chapter 5. With `--yes` there is no user to
//! ask, so it then skips the chapters 3 to 6.
//!
//! # Invariants
//!
//! - The tour restores every replica that it has killed or isolated itself, also after an error or Ctrl-C.
//! - No promise depends on the text that a command prints. The tour decides from exit codes and from its own requests.
//! - Every order that is acknowledged during the tour is remembered, and the last chapter looks for all of them.
//! - A broken promise does not end the tour, but makes the command fail at the end.
//!
//! # Example
//!
//! Chapter 1 shows that a retry is safe. It runs the same command twice:
//!
//! ```text
//! $ bazaar buy demo-3fa91c 3 --key tour-12
//!   order 1: bought 3 demo-3fa91c at 1.00, key tour-12
//! $ bazaar buy demo-3fa91c 3 --key tour-12
//!   order 1: bought 3 demo-3fa91c at 1.00, key tour-12 (used before; this is the order from then)
//! ```
//!
//! Then it sends the trade a third time itself. The promise "a retry does not trade twice" passes if that response is
//! marked as a replay and has the same order number.
//!
//! # Where to begin
//!
//! Read `Tour::chapters` in this file, and then `make_a_trade` in `chapters.rs`.

mod chapters;
mod console;
mod partition;
mod quorum;

use std::{
    io::{IsTerminal, stdin},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{
    ReplicaId,
    status::events::{EventDetails, RaftEvent},
    text::shell_word,
};
use bazaar_shop::{IdempotencyKey, StockName};
use clap::Args;
use console::Console;
use futures::future::join_all;
use serde::Serialize;
use tokio::{process::Command, time::sleep};

use super::stocks::{Policy, StockArgs};
use crate::{
    api::admin::{Replica, must_be_permitted, wait_healthy},
    context::Context,
    load::record::Record,
    local_cluster::{LocalArgs, LocalCluster, Name, Verb, command_line, fault_guard::FaultGuard},
    location::CONFIG_DEFAULT,
    output::{
        Report,
        exit::{CliError, Exit},
        terminal::interruptible,
        verdicts::{Row, rows_text},
    },
};

/// The tour needs this many replicas, because a smaller cluster does not survive the loss of one.
const REPLICAS_MIN: usize = 3;
/// How long to wait until the user has killed or started a replica.
const USER_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const EXAMPLES: &str = "\
Examples:
  bazaar tour
  bazaar tour --yes
  bazaar tour --yes --data /tmp/my-cluster --config my-cluster.toml

The tour adds a stock of its own, trades it, and removes it at the end. Its orders stay, like all orders.

It also kills and isolates replicas. It restores them, also after Ctrl-C. If the cluster was not started with
'bazaar cluster start', it tells you which replicas to kill and to start, and waits until you have done so; with --yes, it
skips these chapters. With --output json, the text of the tour goes to standard error.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct TourArgs {
    /// Do not wait for Enter before each chapter.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    stocks: StockArgs,
    #[command(flatten)]
    pub(crate) cluster: LocalArgs,
}

/// The state of a running tour, which its chapters share.
struct Tour<'a> {
    context: &'a Context,
    /// Kills, isolates and restores replicas. `None` if `bazaar cluster` did not start the replicas, so that the user
    /// has to kill and start them.
    guard: Option<&'a FaultGuard>,
    replicas: Vec<Replica>,
    console: Console,
    /// The stock to trade.
    stock: StockName,
    /// All orders that were acknowledged during the tour. The last chapter checks that they still exist.
    acknowledged: Vec<Record>,
    promises: Vec<Row>,
}

/// Runs `bazaar tour`, and prints which promises the cluster has kept. Fails if the cluster has broken one.
pub async fn run(context: &Context, args: TourArgs) -> Result<()> {
    let start = Instant::now();
    if !args.yes && !stdin().is_terminal() {
        bail!(CliError::new(Exit::Usage, "standard input is not a terminal; add --yes to run the tour without pauses"));
    }
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    let count = replicas.len();
    ensure!(count >= REPLICAS_MIN, "the tour needs {REPLICAS_MIN} replicas, but the configuration has {count}");
    let guard = local_cluster(context, &args.cluster, &replicas).await?.map(FaultGuard::new);
    context.printer.wait_for("a healthy cluster", wait_healthy(&replicas)).await?;
    let tour = async |stocks: Vec<StockName>| {
        let mut tour = Tour {
            context,
            guard: guard.as_ref(),
            replicas,
            console: Console { printer: context.printer, pauses: !args.yes },
            stock: stocks[0],
            acknowledged: Vec::new(),
            promises: Vec::new(),
        };
        match &guard {
            Some(guard) => guard.protect(tour.chapters()).await?,
            None => interruptible(tour.chapters()).await?,
        }
        tour.console.text("== Results");
        Ok(tour.promises)
    };
    // There is no second frontend (`None`), and the first request is not retried (`Duration::ZERO`).
    let promises = args.stocks.run(context, Policy::Own, None, Duration::ZERO, tour).await?;
    let ok = promises.iter().all(|row| row.passed);
    context.printer.print(&TourReport { promises, ok, elapsed_s: start.elapsed().as_secs_f64() });
    ensure!(ok, "some promises were broken; see the rows marked FAIL");
    Ok(())
}

/// The result of a tour: one row for each promise that it has checked.
#[derive(Debug, Serialize)]
struct TourReport {
    promises: Vec<Row>,
    /// Whether all promises were kept.
    ok: bool,
    elapsed_s: f64,
}

impl Report for TourReport {
    fn to_text(&self, colour: bool) -> String {
        format!("{}\n\nThe tour took {:.0} s.", rows_text("PROMISE", &self.promises, colour), self.elapsed_s)
    }
}

impl Tour<'_> {
    /// Runs the chapters in order. The chapters that kill replicas are skipped if neither the tour nor a user can kill
    /// them.
    async fn chapters(&mut self) -> Result<()> {
        self.console.text(
            "This tour shows how the replicas of your cluster agree on orders with Raft, and survive faults.\n\
             It runs the commands after each '$', and indents what they print.",
        );
        let log_end = self.log_end().await?;
        let key = key_after(log_end);
        let number = self.make_a_trade(&key).await?;
        self.find_it_in_the_log(number, &key, log_end).await?;
        if self.guard.is_some() || self.console.pauses {
            let killed = self.kill_the_leader().await?;
            self.restart_the_replica(killed).await?;
            self.cut_the_network().await?;
            self.lose_the_majority().await?;
        } else {
            self.console.text(
                "== 3 to 6 of 7: skipped\n\
                 In these chapters, replicas are killed. The tour can do that only if 'bazaar cluster' started them.\n\
                 Without --yes, it asks you to do it.",
            );
        }
        self.check_all_data().await
    }

    /// Notes whether the cluster has kept a promise, for the table at the end of the tour. `details` says what was
    /// observed.
    fn promise(&mut self, name: &str, passed: bool, details: String) {
        self.promises.push(Row { name: name.to_owned(), passed, details });
    }

    /// The command line that a user would type to run `bazaar` with these arguments on this cluster. It has `--config`
    /// and `--url` only if they differ from their defaults.
    fn command_line(&self, arguments: &[&str]) -> String {
        let config = self.context.config_path();
        let mut words = vec!["bazaar".to_owned()];
        if config != Path::new(CONFIG_DEFAULT) {
            words.extend(["--config".to_owned(), shell_word(&config.to_string_lossy())]);
        }
        if !self.context.is_default_url {
            words.extend(["--url".to_owned(), shell_word(self.context.frontend.url())]);
        }
        words.extend(arguments.iter().map(|word| shell_word(word)));
        words.join(" ")
    }

    /// Runs `bazaar` with these arguments as a child process, and prints the command line and the output. Returns the
    /// exit code, or -1 if a signal ended the child.
    async fn bazaar(&self, arguments: &[&str]) -> Result<i32> {
        self.console.command(&self.command_line(arguments));
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let colour = if self.context.printer.colour { "always" } else { "never" };
        let output = Command::new(program)
            .args(["--url", self.context.frontend.url(), "--output", "table", "--color", colour, "--config"])
            .arg(self.context.config_path())
            .args(arguments)
            .envs(self.context.frontend.access().variables())
            // Ctrl-C must only reach the tour itself, which then restores the cluster.
            .process_group(0)
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot run this program again")?;
        for text in [output.stdout, output.stderr] {
            self.console.output(&String::from_utf8_lossy(&text));
        }
        let code = output.status.code().unwrap_or(-1);
        if code != 0 {
            self.console.output(&format!("(exit code {code})"));
        }
        Ok(code)
    }

    /// Runs and prints a `bazaar` command, and fails unless its exit code is 0.
    async fn successful_bazaar(&self, arguments: &[&str]) -> Result<()> {
        let code = self.bazaar(arguments).await?;
        ensure!(code == 0, "'{}' failed with exit code {code}", self.command_line(arguments));
        Ok(())
    }

    /// Runs `bazaar log` to show up to `limit` log entries of replica `id`, beginning with the entry at index `first`.
    async fn show_log(&self, id: ReplicaId, first: u64, limit: u64) -> Result<()> {
        let [id, after, limit] = [id, first.saturating_sub(1), limit].map(|number| number.to_string());
        self.bazaar(&["log", "--node", &id, "--after", &after, "--limit", &limit]).await.map(drop)
    }

    /// Prints the Raft events for which `is_wanted` returns true, in the order of their terms. Replicas that do not
    /// answer are left out.
    async fn show_events(&self, is_wanted: impl Fn(ReplicaId, &RaftEvent) -> bool) {
        let mut events = Vec::new();
        for view in join_all(self.replicas.iter().map(Replica::raft)).await.into_iter().flatten() {
            let wanted = view.events.into_iter().filter(|event| is_wanted(view.id, event));
            events.extend(wanted.map(|event| (view.id, event)));
        }
        // Within a term, candidacies come first and the election comes last. Sorting by time alone could put a vote
        // before the candidacy, because a candidate notes that event only when its disk has stored its own vote.
        events.sort_by_key(|(_, event)| {
            let is_candidacy = event.details == EventDetails::StoodForElection;
            (event.term, !is_candidacy, event.is_election(), event.unix_ms)
        });
        self.console.text("Events from /admin/raft:");
        for (id, event) in events {
            self.console.output(&format!("term {}, replica {id}: {}", event.term, event.what));
        }
    }

    /// Prints how the replicas lost the leader of `old_term`, and the candidacies, votes and elections of all later
    /// terms.
    async fn show_elections(&self, old_term: u64) {
        self.show_events(|_, event| match event.details {
            EventDetails::LeaderLost { .. } => event.term >= old_term,
            EventDetails::Voted { term, .. } | EventDetails::VoteRefused { term, .. } => term > old_term,
            EventDetails::StoodForElection | EventDetails::Elected => event.term > old_term,
            _ => false,
        })
        .await;
    }

    /// Finds the client for replica `id`. Fails if the configuration has no such replica.
    fn replica(&self, id: ReplicaId) -> Result<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id).with_context(|| format!("unknown replica {id}"))
    }

    /// Kills a replica and prints the command for that. If the tour cannot kill the replica, it asks the user to.
    async fn kill(&self, id: ReplicaId) -> Result<()> {
        // Without a guard, ask the user to kill the replica. `false` means that the replica should stop running.
        let Some(guard) = &self.guard else { return self.wait_for_user(id, false).await };
        self.console.command(&command_line(Verb::Kill, Name::Replica(id)));
        self.console.output(&guard.inject(id, Verb::Kill).await?);
        Ok(())
    }

    /// Restarts a killed replica and prints the command for that. If the tour cannot start the replica, it asks the
    /// user to.
    async fn restart(&self, id: ReplicaId) -> Result<()> {
        // Without a guard, ask the user to start the replica. `true` means that the replica should run.
        let Some(guard) = &self.guard else { return self.wait_for_user(id, true).await };
        self.console.command(&command_line(Verb::Restart, Name::Replica(id)));
        self.console.output(&guard.restore(id).await?);
        Ok(())
    }

    /// Asks the user to start a replica if `should_run` is true, and to kill it otherwise. Waits until a health check
    /// shows that the user has done so, and fails after [`USER_TIMEOUT`].
    async fn wait_for_user(&self, id: ReplicaId, should_run: bool) -> Result<()> {
        // Choose the verb for each tool. With systemd the user must use `stop`, because systemd would restart a killed
        // process at once.
        let (compose, systemd) = if should_run { ("start", "start") } else { ("kill", "stop") };
        self.console.text(&format!(
            "Now {compose} replica {id} in another terminal. With Docker Compose:\n\
             $ docker compose {compose} order-{id}\n\
             With systemd:\n\
             $ sudo systemctl {systemd} bazaar-order-raft@{id}"
        ));
        let replica = self.replica(id)?;
        let deadline = Instant::now() + USER_TIMEOUT;
        while replica.health().await.is_ok() != should_run {
            if Instant::now() >= deadline {
                let state = if should_run { "does not answer" } else { "still answers" };
                let minutes = USER_TIMEOUT.as_secs() / 60;
                let message =
                    format!("replica {id} {state} after {minutes} minutes; start all replicas, and the tour again");
                bail!(CliError::new(Exit::Unavailable, message));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.console.output(&format!("replica {id} {}", if should_run { "answers" } else { "is down" }));
        Ok(())
    }
}

/// The arguments of `bazaar buy`. A stock whose name begins with a hyphen would be taken for a flag, so such a name
/// comes after `--`, which ends the flags.
fn buy_arguments<'a>(stock: &'a StockName, quantity: &'a str, key: &'a IdempotencyKey) -> Vec<&'a str> {
    let stock = stock.as_str();
    if stock.starts_with('-') {
        vec!["buy", "--key", key.as_str(), "--", stock, quantity]
    } else {
        vec!["buy", stock, quantity, "--key", key.as_str()]
    }
}

/// The arguments of `bazaar query`. A name that begins with a hyphen comes after `--`, so that it is not taken for a
/// flag.
fn query_arguments(stock: &StockName) -> Vec<&str> {
    let stock = stock.as_str();
    if stock.starts_with('-') { vec!["query", "--", stock] } else { vec!["query", stock] }
}

/// An idempotency key for the next trade, made from the index of the last log entry. The key is short enough to read,
/// and no earlier tour has used it, because each trade makes the log longer.
fn key_after(log_end: u64) -> IdempotencyKey {
    IdempotencyKey::new(&format!("tour-{log_end}")).expect("short ASCII text")
}

/// Opens the cluster that `bazaar cluster` has started in the data directory. Returns `None` if the replicas were
/// started in another way, for example by Docker or systemd. Fails if no replica runs at all, or if only some replicas
/// of the local cluster run.
async fn local_cluster(context: &Context, args: &LocalArgs, replicas: &[Replica]) -> Result<Option<LocalCluster>> {
    let opened = args.open(context);
    let is_local = |replica: &Replica| match &opened {
        Ok(cluster) => cluster.runs(Name::Replica(replica.id)).unwrap_or(false),
        Err(_) => false,
    };
    let healths = join_all(replicas.iter().map(Replica::health)).await;
    must_be_permitted(&healths)?;
    let runs_elsewhere = !replicas.iter().any(is_local) && healths.iter().any(Result::is_ok);
    if runs_elsewhere {
        return Ok(None);
    }
    // If no replica runs at all, one of the next two errors tells the user how to start a cluster.
    let cluster = opened?;
    cluster.must_run_all(replicas)?;
    Ok(Some(cluster))
}
