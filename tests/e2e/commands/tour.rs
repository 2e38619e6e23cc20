//! `bazaar tour` and `bazaar failover`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    command::{Finished, Running, run},
    process::{binary, send_signal},
    refusal::check_reason,
    wait::POLL_INTERVAL,
    wait_until,
};
use regex::{Captures, Regex};
use serde_json::Value;

use crate::commands::local_cluster::Local;

/// What the tour prints, in the form that [`follow_outline`] reads.
const OUTLINE: &str = include_str!("tour.txt");
/// Where the tour waits even if the page is not full, and what it suggests at the end.
const PAUSES: &str = "
    so the second one buys nothing. Press Enter
    while four clients are trading. Press Enter
    So the winner has all committed entries. Press Enter
    and compact the logs. Press Enter
    retry with the same key. Press Enter
    exist exactly once. Press Enter
    == What to try next Inject faults from the dashboard
";

fn bazaar(cluster: &Local, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary("bazaar"));
    command.args(arguments).arg("--data").arg(cluster.data());
    command.arg("--config").arg(cluster.prepared.config()).args(["--url", &cluster.prepared.url()]);
    command
}

/// No stock was traded, and the experiment's own stock is gone.
fn stocks_are_untouched(cluster: &Local) -> Result<()> {
    let mut command = Command::new(binary("bazaar"));
    command.args(["stocks", "--output", "json", "--url", &cluster.prepared.url()]);
    let list: Value = serde_json::from_str(&run(command)?.out)?;
    ensure!(list["stocks"].as_array().context("no stocks")?.iter().all(|stock| stock["version"] == 1), "{list}");
    Ok(())
}

fn interrupt(command: &Running) -> Result<()> {
    send_signal(command.child.id(), "INT")
}

/// Checks that the `transcript` has the lines of the `outline` in their order, however it wraps them. `{name}` stands for
/// a number or an id, which must be the same wherever the name appears. The line that introduces a name may have it
/// only once. Returns these values.
fn follow_outline(transcript: &str, outline: &str) -> Result<BTreeMap<String, String>> {
    let placeholder = Regex::new(r"\\\{([a-z_]+)\\\}")?;
    let words = transcript.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut rest = words.as_str();
    let mut values = BTreeMap::<String, String>::new();
    for line in outline.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let value = |name: &Captures<'_>| {
            values.get(&name[1]).map_or_else(|| format!("(?<{}>[0-9a-f]+)", &name[1]), String::clone)
        };
        let pattern = Regex::new(&placeholder.replace_all(&regex::escape(line), value))?;
        let found = pattern.captures(rest).with_context(|| format!("'{line}' is missing: {values:?}\n{transcript}"))?;
        values.extend(pattern.capture_names().flatten().map(|name| (name.to_owned(), found[name].to_owned())));
        rest = &rest[found.get_match().end()..];
    }
    Ok(values)
}

#[test]
fn all_checks_of_the_tour_pass_and_the_cluster_is_healthy_afterwards() -> Result<()> {
    let cluster = Local::start()?;
    let Finished { status, out, err: progress } = run(bazaar(&cluster, &["tour", "--yes", "--output", "json"]))?;
    ensure!(status.success(), "{status}\n{progress}\n{out}");
    let report: Value = serde_json::from_str(&out)?;
    let guarantees = report["guarantees"].as_array().context("no guarantees in the report")?;
    ensure!(report["ok"] == true && guarantees.len() == 10, "{report}");
    ensure!(guarantees.iter().all(|guarantee| guarantee["passed"] == true), "{report}");
    let config = format!(" --config {}", cluster.prepared.config().display());
    check_reason(&progress, &format!("\n$ bazaar{config} buy demo-"))?;
    let transcript = progress.replace(&config, "").replace(&format!(" --data {}", cluster.data().display()), "");
    let values = follow_outline(&transcript.replace(&binary("bazaar").display().to_string(), "bazaar"), OUTLINE)?;
    for (one, other) in [("leader", "follower"), ("cut", "heir")] {
        ensure!(values[one] != values[other], "{values:?}");
    }
    ensure!(values["succeeded"].parse::<u64>()? >= 400, "200 trades precede the crash, and 200 follow it: {values:?}");
    ensure!(!progress.contains("\n  waiting for "), "{progress}");
    // On a busy machine, the leader can miss its majority before the trade of chapter 6 arrives.
    if !progress.contains("The leader had already noticed") {
        let outline = "
            == 6 of 7
            log --replica {leader} --after {index} --limit 1
            uncommitted trades buy 2 demo-
            This entry has not reached a majority
            log --replica {leader} --after {index} --limit 1
        ";
        follow_outline(&progress, outline)?;
    }
    // The follower that restores the quorum has missed the entry that was waiting for it.
    let restored = progress.split("This entry has not reached a majority").nth(1).unwrap_or_default();
    ensure!(restored.contains("was elected") || !restored.contains("already up to date"), "{restored}");
    cluster.wait_healthy()?;
    stocks_are_untouched(&cluster)
}

#[tokio::test]
async fn every_page_of_the_tour_fits_a_terminal_of_80_by_24() -> Result<()> {
    const QUESTION: &str = "Press Enter";
    let cluster = Local::start()?;
    let mut tour = in_terminal(&bazaar(&cluster, &["tour"]))?;
    let mut keyboard = tour.child.stdin.take().context("the tour has no standard input")?;
    let mut confirmed = 0;
    while tour.child.try_wait()?.is_none() {
        if tour.output("out").matches(QUESTION).count() > confirmed {
            keyboard.write_all(b"\n")?;
            confirmed += 1;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let Finished { status, out, .. } = tour.finish()?;
    ensure!(status.success(), "{status}\n{out}");
    follow_outline(&out, PAUSES)?;
    // The number of rows must not depend on where the checkout and the temporary directory are.
    let out = out.replace(&binary("bazaar").display().to_string(), "bazaar");
    let out = out.replace(&cluster.prepared.directory().display().to_string(), ".");
    for page in out.split(QUESTION) {
        // The first line is the rest of the last prompt.
        let lines: Vec<&str> = page.lines().skip(1).collect();
        let rows: usize = lines.iter().map(|line| line.len().div_ceil(80).max(1)).sum();
        // Commands are not wrapped, so that they can be copied. Here they name the test's cluster.
        ensure!(lines.iter().all(|line| line.len() <= 80 || line.contains(" --config ")), "too wide:\n{page}");
        ensure!(rows <= 24, "{rows} rows:\n{page}");
    }
    Ok(())
}

/// Starts a command in a terminal, so that it prompts.
fn in_terminal(command: &Command) -> Result<Running> {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let line: Vec<String> = words.map(|word| format!("'{}'", word.display())).collect();
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--flush", "--command", &line.join(" "), "/dev/null"]).env("NO_COLOR", "1");
    Running::start_with(&mut script, Stdio::piped())
}

#[tokio::test]
async fn in_another_kind_of_cluster_the_user_kills_and_starts_the_replicas() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let skipped = cluster.run_bazaar("skipped", &["tour", "--yes", "--all-stocks"]).await?;
    ensure!(skipped.contains("== 3 to 6 of 7: skipped") && !skipped.contains("FAIL"), "{skipped}");
    ensure!(skipped.contains(" buy ") && !skipped.contains("demo-"), "no existing stock was traded: {skipped}");

    let mut command = Command::new(binary("bazaar"));
    command.args(["tour", "--url", &cluster.url(), "--config"]).arg(cluster.config());
    let mut tour = in_terminal(&command)?;
    let mut terminal = tour.child.stdin.take().context("the tour has no standard input")?;
    // Press Enter more times than the tour has pages.
    terminal.write_all(&[b'\n'; 50])?;
    let mut done = 0;
    while tour.child.try_wait()?.is_none() {
        let output = tour.output("out");
        let mut asked = output.lines().filter_map(|line| line.strip_prefix("Now ")?.split_once(" replica "));
        if let Some((verb, rest)) = asked.nth(done) {
            let replica = Name::Replica(rest.split(' ').next().context("no replica is named")?.parse()?);
            match verb {
                "kill" => cluster.kill(replica),
                _ => cluster.launch(replica)?,
            }
            done += 1;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let Finished { status, out, err } = tour.finish()?;
    ensure!(status.success() && !out.contains("FAIL"), "{status}\n{out}\n{err}");
    // The leader, and then a majority.
    ensure!(done == 6, "{done} requests:\n{out}");
    let outline = "
        Now kill replica {id} in another terminal
        docker compose kill order-{id} sudo systemctl stop bazaar-order-raft@{id}
        replica {id} is down
        Now start replica {id} in another terminal
        docker compose start order-{id} sudo systemctl start bazaar-order-raft@{id}
        replica {id} is up
        0 ms replica {id} restarted
        gets the leader's snapshot instead.
        == 5 of 7: Partition the network
        Skipped: only the replicas of 'bazaar cluster' can be isolated.
        == What to try next Replay this tour's elections
    ";
    follow_outline(&out, outline)?;
    ensure!(!out.lines().any(|line| line.starts_with("$ ") && line.contains(" cluster ")), "{out}");
    Ok(())
}

#[tokio::test]
async fn an_interrupted_tour_restarts_the_replica_it_killed() -> Result<()> {
    let cluster = Local::start()?;
    // 'kill' works without this lock, 'restart' does not. So the replica stays down until the lock is released.
    let lock = File::open(cluster.data().join("run/lock"))?;
    lock.lock()?;
    let tour = Running::start(&mut bazaar(&cluster, &["tour", "--yes"]))?;
    wait_until("a replica is killed", || async { tour.output("out").contains("killed replica-").then_some(()) })
        .await?;
    interrupt(&tour)?;
    wait_until("the tour restarts the replica", || async {
        tour.output("err").contains("restoring replica").then_some(())
    })
    .await?;
    drop(lock);
    let Finished { status, err: error, .. } = tour.finish()?;
    ensure!(status.code() == Some(130), "{status}: {error}");
    ensure!(error.contains("interrupted"), "{error}");
    cluster.wait_healthy()?;
    stocks_are_untouched(&cluster)
}

#[test]
fn without_a_cluster_the_tour_explains_how_to_start_one() -> Result<()> {
    let cluster = Local::prepare()?;
    let Finished { status, err: error, .. } = run(bazaar(&cluster, &["tour", "--yes"]))?;
    ensure!(status.code() == Some(3), "{status}: {error}");
    ensure!(error.contains("bazaar cluster start --data"), "{error}");
    Ok(())
}

#[tokio::test]
async fn every_kind_of_failover_has_its_own_fault_and_causes_no_errors() -> Result<()> {
    let cluster = Local::start()?;
    cluster.succeeds(&["isolate", "1"])?;
    let Finished { status, err, .. } = run(bazaar(&cluster, &["failover"]))?;
    ensure!(status.code() == Some(3) && err.contains("replica 1 is isolated; reconnect it"), "{status}: {err}");
    // A restart ends the isolation, so 'leader' means this replica.
    check_reason(&cluster.succeeds(&["restart", "leader"])?, "restarted replica-1")?;

    let log = |id: u64| fs::read_to_string(cluster.data().join(format!("log/replica-{id}.log")));
    for command in [&["failover"][..], &["tour", "--yes"]] {
        let Finished { status, err, .. } = run(bazaar(&cluster, &[command, &["--stock", "Nobody"]].concat()))?;
        ensure!(status.code() == Some(5) && err.contains("stock Nobody not found"), "{status}: {err}");
    }
    let mut chose_first_follower = Vec::new();
    // The last field says how often the victim logs a start, a graceful stop and an isolation.
    for (victim, how, seed, expected) in [
        ("leader", "kill", "1", [1, 0, 0]),
        ("follower", "isolate", "3", [0, 0, 1]),
        ("follower", "pause", "4", [0, 0, 0]),
        ("random", "stop", "1", [1, 1, 0]),
    ] {
        let before = [log(1)?.len(), log(2)?.len(), log(3)?.len()];
        let arguments =
            ["failover", "--victim", victim, "--how", how, "--seed", seed, "--clients", "2", "--output", "json"];
        let Finished { status, out, err } = run(bazaar(&cluster, &arguments))?;
        ensure!(status.success(), "{victim}: {status}\n{err}\n{out}");
        let report: Value = serde_json::from_str(&out)?;
        ensure!(report["rounds"].as_array().is_some_and(|rounds| rounds.len() == 1), "{report}");
        let round = &report["rounds"][0];
        ensure!(report["ok"] == true && (round["victim"] == round["leader"]) == (victim != "follower"), "{report}");
        ensure!(round["total_ms"].as_f64().is_some_and(|pause_ms| pause_ms > 0.0), "{round}");
        let has_timeline = round["steps"].as_array().is_some_and(|steps| !steps.is_empty());
        ensure!(has_timeline == (round["successor"] != round["leader"]), "{round}");
        let id = round["victim"].as_u64().context("no victim")?;
        let logged = log(id)?.split_off(before[id as usize - 1]);
        ensure!(
            ["replica started", "start: stopping", "is isolated from"].map(|line| logged.matches(line).count())
                == expected,
            "{how}: {logged}"
        );
        if victim == "follower" {
            chose_first_follower.push((1..=3).find(|other| round["leader"] != *other) == Some(id));
        }
    }
    ensure!(chose_first_follower[0] != chose_first_follower[1], "both seeds chose the same follower");

    let pids = cluster.pids()?;
    let results = cluster.prepared.directory().join("results");
    let mut transfers = bazaar(&cluster, &["failover", "--how", "transfer", "--rounds", "2", "--clients", "2"]);
    transfers.arg("--out").arg(&results);
    let Finished { status, out, err } = run(transfers)?;
    ensure!(status.success() && out.ends_with("; 0 errors\n") && cluster.pids()? == pids, "{status}\n{err}\n{out}");
    check_reason(&out, "the slowest failover, in round ")?;
    let report: Value = serde_json::from_str(&fs::read_to_string(results.join("failover.json"))?)?;
    let rounds = report["rounds"].as_array().context("no rounds")?;
    ensure!(rounds.len() == 2 && rounds.iter().all(|round| round["successor"] != round["victim"]), "{report}");
    let orders: u64 = rounds.iter().filter_map(|round| round["clients"]["accepted"].as_u64()).sum();
    check_reason(&out, &format!("all {orders} exist unchanged"))?;
    // Each of the two charts shades each round.
    ensure!(fs::read_to_string(results.join("failover.svg"))?.matches(">leader ").count() == 4);
    cluster.wait_healthy()?;
    stocks_are_untouched(&cluster)?;
    ensure!(records_file(&cluster).is_none(), "a successful run has kept its records");

    let Finished { status, out, err } = failover_with_a_lost_order(&cluster).await?;
    ensure!(status.code() == Some(1) && err.contains("some checks failed"), "{status}: {err}");
    check_reason(&out, "FAIL    no acknowledged order is lost")?;
    ensure!(records_file(&cluster).is_some(), "a failed run has deleted its records");
    ensure!(stocks_are_untouched(&cluster).is_err(), "no existing stock was traded: {err}");
    Ok(())
}

/// The file in which a failover records its acknowledged orders.
fn records_file(cluster: &Local) -> Option<PathBuf> {
    let mut files = fs::read_dir(cluster.data()).ok()?.flatten();
    files.find(|file| file.file_name().to_string_lossy().starts_with("failover-")).map(|file| file.path())
}

/// Runs a failover on the existing stocks, and adds an order to its records that the cluster does not have.
async fn failover_with_a_lost_order(cluster: &Local) -> Result<Finished> {
    // The victim's restart needs this lock, and the records are checked after it.
    let lock = File::open(cluster.data().join("run/lock"))?;
    lock.lock()?;
    let arguments = ["failover", "--victim", "follower", "--clients", "2", "--all-stocks"];
    let failover = Running::start(&mut bazaar(cluster, &arguments))?;
    let records = wait_until("the clients start", || async { records_file(cluster) }).await?;
    let lost = r#"{"number":999999999,"name":"A","type":"buy","quantity":1,"stock_version":2,"key":"k"}"#;
    File::options().append(true).open(records)?.write_all(format!("{lost}\n").as_bytes())?;
    drop(lock);
    failover.finish()
}

/// Runs a failover during which some trades fail, because its stock is closed.
async fn failover_with_failed_trades(cluster: &Local) -> Result<Finished> {
    let stocks = |arguments: &[&str]| {
        let mut command = Command::new(binary("bazaar"));
        command.arg("stocks").args(arguments).arg("--config").arg(cluster.prepared.config());
        let done = run(command)?;
        ensure!(done.status.success(), "{done:?}");
        Ok(done.out)
    };
    let processes = cluster.pids()?.len();
    // The clients trade until the victim is back, and its restart needs this lock.
    let lock = File::open(cluster.data().join("run/lock"))?;
    lock.lock()?;
    let failover = Running::start(&mut bazaar(cluster, &["failover", "--victim", "follower", "--clients", "2"]))?;
    wait_until("the victim is killed", || async { (cluster.pids().ok()?.len() < processes).then_some(()) }).await?;
    let listed = stocks(&[])?;
    let name = listed.split_whitespace().find(|word| word.starts_with("demo-")).context("no temporary stock")?;
    stocks(&["close", name])?;
    let leader = cluster.leader().await?;
    let last = async || cluster.prepared.raft(leader).await.ok()?.log.last;
    let closed = wait_until("the leader responds", last).await?;
    // A rejection is an entry too.
    wait_until("trades are rejected", || async { last().await.filter(|index| *index > closed + 5) }).await?;
    stocks(&["open", name])?;
    drop(lock);
    failover.finish()
}

#[tokio::test]
async fn a_failover_restores_its_victim_even_after_failed_trades_or_an_interruption() -> Result<()> {
    let cluster = Local::start()?;
    let Finished { status, out, err } = failover_with_failed_trades(&cluster).await?;
    ensure!(status.code() == Some(1) && err.contains("failed request"), "{status}: {err}");
    check_reason(&out, "! cannot trade demo-")?;
    let kept = err.split_once("the acknowledged orders are in ").and_then(|(_, rest)| rest.lines().next());
    let records = fs::read_to_string(kept.context("the records are not named")?)?;
    // Each client has its own random part in its keys.
    let clients = BTreeSet::from_iter(records.split("workload-").skip(1).map(|key| key.split('-').next()));
    ensure!((1..=2).contains(&clients.len()), "two clients were asked for: {clients:?}");
    cluster.wait_healthy()?;

    let has_paused_process = || {
        let is_paused = |pid| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") T "));
        cluster.pids().is_ok_and(|pids| pids.into_iter().any(is_paused))
    };
    let failover = Running::start(&mut bazaar(&cluster, &["failover", "--how", "pause"]))?;
    wait_until("the leader is paused", || async { has_paused_process().then_some(()) }).await?;
    interrupt(&failover)?;
    let Finished { status, err, .. } = failover.finish()?;
    ensure!(status.code() == Some(130) && err.contains("interrupted"), "{status}: {err}");
    ensure!(!has_paused_process(), "the leader is still paused");
    Ok(())
}

#[tokio::test]
async fn a_round_of_a_failover_does_not_end_before_its_victim_has_caught_up() -> Result<()> {
    let cluster = Local::start()?;
    // The victim's restart needs this lock.
    let lock = File::open(cluster.data().join("run/lock"))?;
    lock.lock()?;
    let failover = Running::start(&mut bazaar(&cluster, &["failover", "--victim", "follower", "--clients", "1"]))?;
    let since_restart = || Some(failover.output("err").split_once("waiting for another command")?.1.to_owned());
    wait_until("the victim is to be restarted", || async { since_restart() }).await?;
    let pids = cluster.pids()?;
    let mut names = (1..=3).map(|id| format!("replica-{id}"));
    let victim = names.find(|name| !cluster.pid(name).is_ok_and(|pid| pids.contains(&pid))).context("no victim")?;
    // Without its data, it restarts but never catches up.
    fs::remove_dir_all(cluster.data().join(victim))?;
    drop(lock);
    let next = || async {
        let notes = since_restart()?;
        let has_ended = notes.contains("error: ") || !failover.output("out").is_empty();
        (has_ended || notes.contains("waiting for a healthy cluster")).then_some(notes)
    };
    let notes = wait_until("the failover waits or ends", next).await?;
    ensure!(notes.contains("waiting for a healthy cluster"), "{notes}\n{}", failover.output("out"));
    interrupt(&failover)?;
    let Finished { out, err, .. } = failover.finish()?;
    ensure!(out.is_empty(), "it has reported a round: {out}\n{err}");
    Ok(())
}

#[tokio::test]
async fn failover_explains_how_to_restart_a_leader_that_it_cannot_restart() -> Result<()> {
    let cluster = Local::start()?;
    let processes = cluster.pids()?.len();
    // 'restart' needs this lock, so it cannot succeed before the configuration is broken.
    let lock = File::open(cluster.data().join("run/lock"))?;
    lock.lock()?;
    let failover = Running::start(&mut bazaar(&cluster, &["failover"]))?;
    wait_until("the leader is killed", || async {
        cluster.pids().is_ok_and(|pids| pids.len() < processes).then_some(())
    })
    .await?;
    // 'restart' reads the configuration, and fails.
    fs::write(cluster.prepared.config(), "replica = 3")?;
    drop(lock);
    let Finished { status, err, .. } = failover.finish()?;
    ensure!(status.code() == Some(1), "{status}: {err}");
    ensure!(err.contains("cannot restore replica") && err.contains("bazaar cluster restart"), "{err}");
    Ok(())
}
