//! `bazaar tour`: a tutorial on the running cluster. It runs other `bazaar` commands and shows their output. Replicas
//! that it kills are restarted, also if the tour is interrupted. In a cluster that `bazaar cluster` did not start, it asks
//! the user to kill and start them.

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

/// The smallest cluster that survives the loss of a replica.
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

struct Tour<'a> {
    context: &'a Context,
    /// Kills and restarts replicas. `None` if the user has to do that.
    guard: Option<&'a FaultGuard>,
    replicas: Vec<Replica>,
    console: Console,
    /// The stock to trade.
    stock: StockName,
    acknowledged: Vec<Record>,
    promises: Vec<Row>,
}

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
    let promises = args.stocks.run(context, Policy::Own, None, Duration::ZERO, tour).await?;
    let ok = promises.iter().all(|row| row.passed);
    context.printer.print(&TourReport { promises, ok, elapsed_s: start.elapsed().as_secs_f64() });
    ensure!(ok, "some promises were broken; see the rows marked FAIL");
    Ok(())
}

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

    fn promise(&mut self, name: &str, passed: bool, details: String) {
        self.promises.push(Row { name: name.to_owned(), passed, details });
    }

    /// The command line that a user would type for this cluster.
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

    /// Runs a `bazaar` command and prints its output. Returns the exit code.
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

    /// Runs a `bazaar` command that must succeed.
    async fn successful_bazaar(&self, arguments: &[&str]) -> Result<()> {
        let code = self.bazaar(arguments).await?;
        ensure!(code == 0, "'{}' failed with exit code {code}", self.command_line(arguments));
        Ok(())
    }

    /// Runs `bazaar log` for `limit` entries of a replica, from the index `first` on.
    async fn show_log(&self, id: ReplicaId, first: u64, limit: u64) -> Result<()> {
        let [id, after, limit] = [id, first.saturating_sub(1), limit].map(|number| number.to_string());
        self.bazaar(&["log", "--node", &id, "--after", &after, "--limit", &limit]).await.map(drop)
    }

    /// Prints the events of the replicas that answer, oldest first, as far as `is_wanted` selects them.
    async fn show_events(&self, is_wanted: impl Fn(ReplicaId, &RaftEvent) -> bool) {
        let mut events = Vec::new();
        for view in join_all(self.replicas.iter().map(Replica::raft)).await.into_iter().flatten() {
            events.extend(
                view.events.into_iter().filter(|event| is_wanted(view.id, event)).map(|event| (view.id, event)),
            );
        }
        // Not by time alone: a candidate notes its candidacy when its disk has stored it, perhaps after the first vote.
        let is_candidacy = |event: &RaftEvent| event.details == EventDetails::StoodForElection;
        events.sort_by_key(|(_, event)| (event.term, !is_candidacy(event), event.is_election(), event.unix_ms));
        self.console.text("Events from /admin/raft:");
        for (id, event) in events {
            self.console.output(&format!("term {}, replica {id}: {}", event.term, event.what));
        }
    }

    /// Prints the elections that followed the term `old`.
    async fn show_elections(&self, old: u64) {
        self.show_events(|_, event| match event.details {
            EventDetails::LeaderLost { .. } => event.term >= old,
            EventDetails::Voted { term, .. } | EventDetails::VoteRefused { term, .. } => term > old,
            EventDetails::StoodForElection | EventDetails::Elected => event.term > old,
            _ => false,
        })
        .await;
    }

    fn replica(&self, id: ReplicaId) -> Result<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id).with_context(|| format!("unknown replica {id}"))
    }

    async fn kill(&self, id: ReplicaId) -> Result<()> {
        let Some(guard) = &self.guard else { return self.wait_for_user(id, false).await };
        self.console.command(&command_line(Verb::Kill, Name::Replica(id)));
        self.console.output(&guard.inject(id, Verb::Kill).await?);
        Ok(())
    }

    async fn restart(&self, id: ReplicaId) -> Result<()> {
        let Some(guard) = &self.guard else { return self.wait_for_user(id, true).await };
        self.console.command(&command_line(Verb::Restart, Name::Replica(id)));
        self.console.output(&guard.restore(id).await?);
        Ok(())
    }

    /// Asks the user to start or kill a replica, and waits until it answers or no longer does.
    async fn wait_for_user(&self, id: ReplicaId, is_start: bool) -> Result<()> {
        // systemd would restart a killed process at once.
        let (compose, systemd) = if is_start { ("start", "start") } else { ("kill", "stop") };
        self.console.text(&format!(
            "Now {compose} replica {id} in another terminal. With Docker Compose:\n\
             $ docker compose {compose} order-{id}\n\
             With systemd:\n\
             $ sudo systemctl {systemd} bazaar-order-raft@{id}"
        ));
        let replica = self.replica(id)?;
        let deadline = Instant::now() + USER_TIMEOUT;
        while replica.health().await.is_ok() != is_start {
            if Instant::now() >= deadline {
                let state = if is_start { "does not answer" } else { "still answers" };
                let minutes = USER_TIMEOUT.as_secs() / 60;
                let message =
                    format!("replica {id} {state} after {minutes} minutes; start all replicas, and the tour again");
                bail!(CliError::new(Exit::Unavailable, message));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.console.output(&format!("replica {id} {}", if is_start { "answers" } else { "is down" }));
        Ok(())
    }
}

/// The words of `bazaar VERB STOCK OPERANDS FLAGS`.
fn about_stock<'w>(verb: &'w str, stock: &'w StockName, operands: &[&'w str], flags: &[&'w str]) -> Vec<&'w str> {
    let stock = stock.as_str();
    // A name that looks like a flag must follow `--`, and so the flags.
    if stock.starts_with('-') {
        [&[verb], flags, &["--", stock], operands].concat()
    } else {
        [&[verb, stock], operands, flags].concat()
    }
}

/// A key for the next trade. It is short, and still new: the log never ends at this index again.
fn key_after(log_end: u64) -> IdempotencyKey {
    IdempotencyKey::new(&format!("tour-{log_end}")).expect("short ASCII text")
}

/// The cluster in the data directory. Returns `None` if the replicas run elsewhere.
async fn local_cluster(context: &Context, args: &LocalArgs, replicas: &[Replica]) -> Result<Option<LocalCluster>> {
    let opened = args.open(context);
    let runs = |replica: &Replica| opened.as_ref().is_ok_and(|it| it.runs(Name::Replica(replica.id)).unwrap_or(false));
    let healths = join_all(replicas.iter().map(Replica::health)).await;
    must_be_permitted(&healths)?;
    if !replicas.iter().any(runs) && healths.iter().any(Result::is_ok) {
        return Ok(None);
    }
    let cluster = opened?;
    cluster.must_run_all(replicas)?;
    Ok(Some(cluster))
}
