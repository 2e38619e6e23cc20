//! `bazaar tour`: a tutorial that explains Raft by injecting faults into the user's running cluster.
//!
//! Terms, votes and commits are hard to learn from a description. The tour shows them in real logs, with commands that
//! the user can repeat afterwards. It also tests what it claims: each claim is a *guarantee*, which the tour checks and
//! lists as passed or failed at the end.
//!
//! # How the parts work together
//!
//! | chapter | file |
//! |---|---|
//! | 1. Make a trade, 2. Find the trade in the log | `chapters.rs` |
//! | 3. Kill the leader, 4. Restart the killed replica | `chapters.rs` |
//! | 5. Partition the network | `partition.rs` |
//! | 6. Lose the majority | `quorum.rs` |
//! | 7. Check all data | `chapters.rs` |
//!
//! Each chapter is a method of `Tour`. This file has what the chapters share. `Tour::bazaar` starts the CLI again
//! as a child process, so the user sees the real output of each command. `console.rs` prints the text in pages, and
//! waits for Enter.
//!
//! If `bazaar cluster` started the replicas, the tour kills, isolates and restores them through a `FaultGuard`. In any
//! other cluster, it asks the user to kill and start them, and skips chapter 5. With `--yes` there is no user to ask,
//! so it then skips chapters 3 to 6.
//!
//! # Invariants
//!
//! - The tour restores every replica that it killed or isolated, even after an error or Ctrl-C.
//! - No guarantee depends on the text that a command prints. The tour decides from exit codes and from its own
//!   requests.
//! - The tour records every acknowledged order, and the last chapter verifies them all.
//! - A violated guarantee does not end the tour, but makes the command fail at the end.
//!
//! # Example
//!
//! Chapter 1 shows that a retry is safe. It runs the same command twice:
//!
//! ```text
//! $ bazaar buy demo-3fa91c 3 --key tour-12
//!   order 1: bought 3 demo-3fa91c at 1.00, key tour-12
//! $ bazaar buy demo-3fa91c 3 --key tour-12
//!   order 1: bought 3 demo-3fa91c at 1.00, key tour-12 (duplicate key; original order shown)
//! ```
//!
//! Then it sends the trade a third time itself. The guarantee "a retry does not trade twice" passes if that response is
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
    status::failover::{Action, UnixMs},
    text::shell_word,
};
use bazaar_runtime::process::location::CONFIG_DEFAULT;
use bazaar_shop::{IdempotencyKey, StockName};
use clap::Args;
use console::Console;
use serde::Serialize;
use tokio::{process::Command, time::sleep};

use super::stocks::{Policy, StockArgs};
use crate::{
    api::{
        admin::Replica,
        catch_up, election,
        health::{permitted_overview, voters, wait_healthy},
    },
    context::Context,
    load::record::Record,
    local_cluster::{LocalArgs, LocalCluster, Name, Outcome, Verb, command_line, fault_guard::FaultGuard},
    output::{
        Report,
        exit::{CliError, Exit},
        hint,
        terminal::interruptible,
        verdicts::Row,
    },
};

/// The tour needs this many replicas, because a smaller cluster does not survive the loss of one.
const REPLICAS_MIN: usize = 3;
/// How long to wait for the user to kill or start a replica.
const USER_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const EXAMPLES: &str = "\
Examples:
  bazaar tour
  bazaar tour --yes
  bazaar tour --yes --data /tmp/my-cluster --config my-cluster.toml

The tour adds a temporary stock, trades it and removes it at the end. Its orders are permanent, like all orders.

It also kills and isolates replicas and compacts their logs. It restores the replicas, even after Ctrl-C. If the \
cluster was not started with 'bazaar cluster start', it tells you which replicas to kill and start, and waits for \
you; with --yes, it skips those chapters. With --output json, the text goes to stderr.";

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
    user_timeout: Duration,
    /// The stock to trade.
    stock: StockName,
    /// All orders that were acknowledged during the tour. The last chapter checks that they still exist.
    acknowledged: Vec<Record>,
    guarantees: Vec<Row>,
}

/// A command that the tour has run.
struct Finished {
    /// The exit code, or -1 if a signal ended the command.
    code: i32,
    output: String,
}

/// Runs `bazaar tour`, and prints which guarantees held. Fails if any was violated.
pub async fn run(context: &Context, args: TourArgs) -> Result<()> {
    let start = Instant::now();
    if !args.yes && !stdin().is_terminal() {
        bail!(CliError::new(Exit::Usage, "standard input is not a terminal; add --yes to run the tour without pauses"));
    }
    let replicas = voters(Replica::all(&context.cluster()?, context.frontend.caller())).await;
    let count = replicas.len();
    ensure!(count >= REPLICAS_MIN, "the tour needs {REPLICAS_MIN} replicas, but the cluster has {count}");
    let guard = local_cluster(context, &args.cluster, &replicas).await?.map(FaultGuard::new);
    wait_healthy(context.printer, &replicas).await?;
    let tour = async |stocks: Vec<StockName>| {
        let mut tour = Tour {
            context,
            guard: guard.as_ref(),
            replicas,
            console: Console::new(context.printer, !args.yes),
            user_timeout: USER_TIMEOUT,
            stock: stocks[0],
            acknowledged: Vec::new(),
            guarantees: Vec::new(),
        };
        match &guard {
            Some(guard) => guard.protect(tour.chapters()).await?,
            None => interruptible(tour.chapters()).await?,
        }
        Ok(tour.guarantees)
    };
    let guarantees = args.stocks.run(context, Policy::Own.into(), tour).await?;
    let ok = guarantees.iter().all(|row| row.passed);
    // With --yes, a script runs the tour, and its cluster may not outlive it.
    let next = (!args.yes).then(|| next_steps(guard.is_some()));
    context.printer.print(&TourReport { guarantees, ok, elapsed_s: start.elapsed().as_secs_f64(), next });
    ensure!(ok, "some guarantees were violated; see the rows marked FAIL");
    Ok(())
}

/// The result of a tour: one row per guarantee checked.
#[derive(Debug, Serialize)]
struct TourReport {
    guarantees: Vec<Row>,
    /// Whether all guarantees held.
    ok: bool,
    elapsed_s: f64,
    #[serde(skip)]
    next: Option<String>,
}

impl Report for TourReport {
    fn to_text(&self, _colour: bool) -> String {
        let mut text = String::from("\n== Results\n");
        for Row { name, passed, details, .. } in &self.guarantees {
            text += &if *passed { format!("PASS  {name}\n") } else { format!("FAIL  {name}: {details}\n") };
        }
        self.next.iter().fold(text.trim_end().into(), |text, next| format!("{text}\n\n== What to try next\n{next}"))
    }
}

/// Suggests next steps. Commands and dashboard controls can inject faults only in a local cluster (`is_local`).
fn next_steps(is_local: bool) -> String {
    let follow = hint::command("log").arguments("--follow");
    let faults = if is_local {
        format!(
            "Inject faults from the dashboard; this command prints its URL:\n  {}\n\
             Measure how long trades pause when the leader hangs:\n  {}",
            hint::command("cluster start"),
            hint::command("failover").arguments("--how pause"),
        )
    } else {
        "Replay this tour's elections in the dashboard, at /ui on the frontend.".to_owned()
    };
    format!("{faults}\nWatch the log grow while you trade in another terminal:\n  {follow}")
}

impl Tour<'_> {
    /// Runs the chapters in order. The chapters that kill replicas are skipped if neither the tour nor a user can kill
    /// them.
    async fn chapters(&mut self) -> Result<()> {
        let welcome = "This tour shows how your cluster's replicas use Raft to agree on orders and survive faults. It \
                       runs the command after each '$' and indents its output.";
        self.console.text(welcome).await?;
        let log_end = self.log_end().await?;
        let key = key_after(log_end);
        let number = self.make_a_trade(&key).await?;
        self.find_it_in_the_log(number, &key, log_end).await?;
        if self.guard.is_some() || self.console.pauses {
            let killed = self.kill_the_leader().await?;
            self.restart_the_replica(killed).await?;
            self.partition_network().await?;
            self.lose_the_majority().await?;
        } else {
            self.console.text("== 3 to 6 of 7: skipped").await?;
            let why = "These chapters kill replicas. The tour can do that only if 'bazaar cluster' started \
                       them. Without --yes, it asks you to do it.";
            self.console.text(why).await?;
        }
        self.check_all_data().await?;
        self.console.pause().await
    }

    /// Records whether a guarantee held, for the table at the end of the tour. `details` says what was
    /// observed.
    fn guarantee(&mut self, name: &str, passed: bool, details: String) {
        self.guarantees.push(Row { name: name.to_owned(), passed, details, unchecked: None });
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

    /// Runs `bazaar` with these arguments, and prints the command line and the output. Returns the exit code.
    async fn bazaar(&self, arguments: &[&str]) -> Result<i32> {
        self.console.command(&self.command_line(arguments)).await?;
        let Finished { code, output } = self.run_silently(arguments).await?;
        self.console.output(&output).await?;
        Ok(code)
    }

    /// Runs `bazaar` with these arguments as a child process, and prints nothing.
    async fn run_silently(&self, arguments: &[&str]) -> Result<Finished> {
        let program = std::env::current_exe().context("cannot find the path of this binary")?;
        let output = Command::new(program)
            .args(["--url", self.context.frontend.url(), "--output", "table", "--color", "never", "--config"])
            .arg(self.context.config_path())
            .args(arguments)
            .envs(self.context.frontend.access().variables())
            // Ctrl-C must only reach the tour itself, which then restores the cluster.
            .process_group(0)
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot run bazaar as a child process")?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // The "waiting" note is useless once the wait is over.
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("waiting for ")).collect();
        Ok(Finished { code: output.status.code().unwrap_or(-1), output: lines.join("\n") })
    }

    /// Runs and prints a `bazaar` command, and fails unless its exit code is 0.
    async fn successful_bazaar(&self, arguments: &[&str]) -> Result<()> {
        let code = self.bazaar(arguments).await?;
        ensure!(code == 0, "'{}' failed with exit code {code}", self.command_line(arguments));
        Ok(())
    }

    /// Runs `bazaar log` to show up to `limit` log entries of replica `id`, starting at index `first`.
    async fn show_log(&self, id: ReplicaId, first: u64, limit: u64) -> Result<()> {
        let [id, after, limit] = [id, first.saturating_sub(1), limit].map(|number| number.to_string());
        self.bazaar(&["log", "--replica", &id, "--after", &after, "--limit", &limit]).await.map(drop)
    }

    /// Prints the steps of the failover that started `term`. Times are relative to the fault at `since`, or to the
    /// first step if that is unknown.
    async fn show_failover(&self, term: u64, since: Option<UnixMs>) -> Result<()> {
        let failover = election::failover_to(term, &self.replicas).await.context("no replica reports the election")?;
        let first_step = failover.steps.first().map_or(failover.elected, |step| step.at);
        self.console.output(&election::text(&election::lines(&failover.steps, since.unwrap_or(first_step)))).await
    }

    /// Prints the command that injects a fault into replica `id`, and its `outcome`.
    async fn show_fault(&self, verb: Verb, id: ReplicaId, outcome: &Outcome) -> Result<()> {
        self.console.command(&command_line(verb, Name::Replica(id))).await?;
        self.console.output(&outcome.message).await
    }

    /// Finds the client for replica `id`. Fails if the configuration has no such replica.
    fn replica(&self, id: ReplicaId) -> Result<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id).with_context(|| format!("unknown replica {id}"))
    }

    /// Kills a replica, and prints nothing. If the tour cannot kill the replica, it asks the user to, and returns `None`.
    async fn kill(&self, id: ReplicaId) -> Result<Option<Outcome>> {
        match self.guard {
            Some(guard) => guard.inject(id, Verb::Kill).await.map(Some),
            None => self.wait_for_user(id, Verb::Kill).await.map(|()| None),
        }
    }

    /// Brings a replica back with `verb`, and prints that command and the catch-up. If the tour cannot start the replica,
    /// it asks the user to. Returns whether the replica has installed a snapshot.
    async fn restore(&self, id: ReplicaId, verb: Verb) -> Result<bool> {
        if self.guard.is_some() {
            self.console.command(&command_line(verb, Name::Replica(id))).await?;
        }
        let mut since = election::now();
        let mut message = String::new();
        match self.guard {
            Some(guard) => message = guard.restore(id).await?,
            None => {
                self.wait_for_user(id, verb).await?;
                // The user may take arbitrarily long, and the replica's clock may differ.
                let events = self.replica(id)?.events().await.unwrap_or_default();
                since = events.iter().rfind(|event| event.is_return()).map_or(since, |event| event.unix_ms as UnixMs);
            }
        }
        let steps = catch_up::wait(id, &self.replicas, since).await.map_err(anyhow::Error::msg)?;
        self.console.output(&message).await?;
        self.console.output(&election::text(&election::lines(&steps, since))).await?;
        Ok(steps.iter().any(|step| matches!(step.action, Action::Installed { .. })))
    }

    /// Asks the user to kill or to restart a replica. Waits until a health check shows that the user has done so, and
    /// fails after [`USER_TIMEOUT`].
    async fn wait_for_user(&self, id: ReplicaId, verb: Verb) -> Result<()> {
        let should_run = verb == Verb::Restart;
        // With systemd the user must use `stop`, because systemd would restart a killed process immediately.
        let (compose, systemd) = if should_run { ("start", "start") } else { ("kill", "stop") };
        self.console.text(&format!("Now {compose} replica {id} in another terminal, with one of these:")).await?;
        let commands = format!("docker compose {compose} order-{id}\nsudo systemctl {systemd} bazaar-order-raft@{id}");
        self.console.output(&commands).await?;
        let replica = self.replica(id)?;
        let deadline = Instant::now() + self.user_timeout;
        while replica.health().await.is_ok() != should_run {
            if Instant::now() >= deadline {
                let state = if should_run { "is still down" } else { "is still up" };
                let minutes = self.user_timeout.as_secs() / 60;
                let message =
                    format!("replica {id} {state} after {minutes} minutes; start all replicas and rerun the tour");
                bail!(CliError::new(Exit::Unavailable, message));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.console.output(&format!("replica {id} {}", if should_run { "is up" } else { "is down" })).await
    }
}

/// The arguments of `bazaar buy`. A stock name that starts with a hyphen goes after `--` so that it is not parsed as a
/// flag.
fn buy_arguments<'a>(stock: &'a StockName, quantity: &'a str, key: &'a IdempotencyKey) -> Vec<&'a str> {
    let stock = stock.as_str();
    if stock.starts_with('-') {
        vec!["buy", "--key", key.as_str(), "--", stock, quantity]
    } else {
        vec!["buy", stock, quantity, "--key", key.as_str()]
    }
}

/// An idempotency key for the next trade, derived from the last log index. The key is short enough to read, and no
/// earlier tour has used it, because each trade grows the log.
fn key_after(log_end: u64) -> IdempotencyKey {
    IdempotencyKey::new(&format!("tour-{log_end}")).expect("short ASCII text")
}

/// Opens the cluster that `bazaar cluster` started in the data directory. Returns `None` if the replicas were started
/// in another way, for example by Docker or systemd. Fails if no replica is running, or if only some replicas of the
/// local cluster are.
async fn local_cluster(context: &Context, args: &LocalArgs, replicas: &[Replica]) -> Result<Option<LocalCluster>> {
    let opened = args.open(context);
    let is_local = |replica: &Replica| opened.as_ref().is_ok_and(|cluster| cluster.controls(Name::Replica(replica.id)));
    let runs_elsewhere =
        permitted_overview(replicas).await?.healths().next().is_some() && !replicas.iter().any(is_local);
    if runs_elsewhere {
        return Ok(None);
    }
    // If no replica is running, one of the next two errors tells the user how to start a cluster.
    let cluster = opened?;
    cluster.must_run_all(replicas).await?;
    Ok(Some(cluster))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use bazaar_protocol::status::events::{CaughtUp, EventDetails, RaftEvent};
    use serde_json::json;

    use super::*;
    use crate::testing::{in_time, member, replica, responding};

    /// A tour that asks the user to kill and start the replicas, and does not wait for that.
    fn guided(context: &Context, replicas: Vec<Replica>) -> Tour<'_> {
        Tour {
            context,
            guard: None,
            replicas,
            console: Console::new(context.printer, false),
            user_timeout: Duration::ZERO,
            stock: StockName::new("lamp").unwrap(),
            acknowledged: Vec::new(),
            guarantees: Vec::new(),
        }
    }

    #[tokio::test]
    async fn a_restarted_replica_has_caught_up_only_if_it_shows_the_same_digest() {
        let directory = tempfile::tempdir().unwrap();
        let context = Context::of_file(directory.path().join("cluster.toml")).unwrap();
        let result = CaughtUp { leader: 1, by_snapshot: false, entries: 0, index: 0, took_ms: 0 };
        let events = [EventDetails::Healed, EventDetails::CaughtUp { result }].map(|it| RaftEvent::new(1_000, 5, it));
        let with_digest = async |id, digest: Option<&str>| {
            let digest = digest.map(|it| responding("/admin/digest", json!({"number": 0, "digest": it, "orders": 0})));
            let routes = responding("/health", member(id)).merge(responding("/admin/events", &events));
            replica(id, routes.merge(digest.unwrap_or_default())).await
        };
        let others = [with_digest(1, Some("ab")).await, with_digest(2, Some("ab")).await];
        for (digest, expected) in [(Some("ab"), true), (Some("cd"), false), (None, false)] {
            let mut tour = guided(&context, [&others[..], &[with_digest(3, digest).await]].concat());
            in_time(tour.restart_the_replica(3)).await.unwrap();
            let [Row { name, passed, .. }] = &tour.guarantees[..] else { panic!("{:?}", tour.guarantees) };
            assert_eq!((name.as_str(), *passed), ("a restarted replica catches up", expected), "{digest:?}");
        }
    }

    #[tokio::test]
    async fn the_tour_gives_up_on_a_user_who_does_not_kill_or_start_a_replica() {
        let directory = tempfile::tempdir().unwrap();
        let context = Context::of_file(directory.path().join("cluster.toml")).unwrap();
        let tour =
            guided(&context, vec![replica(1, responding("/health", member(1))).await, replica(2, Router::new()).await]);
        for (error, state) in [
            (in_time(tour.kill(1)).await.unwrap_err(), "replica 1 is still up"),
            (in_time(tour.restore(2, Verb::Restart)).await.unwrap_err(), "replica 2 is still down"),
        ] {
            let expected = format!("{state} after 0 minutes; start all replicas and rerun the tour");
            assert_eq!((error.to_string(), Exit::of(&error)), (expected, Exit::Unavailable));
        }
    }
}
