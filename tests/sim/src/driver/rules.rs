//! The rules that the driver checks, besides what the oracle says about responses (`docs/internals/reliability.md`).

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bazaar_oracle::Model;
use bazaar_protocol::api::{Data, DigestView, ErrorBody};
use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    clients::Clients,
    cluster::{Cluster, FRONTENDS, Node, bazaar, command},
    corruption::{self, corrupt_a_file},
    dice::Dice,
    faults::{Faults, HEALTHY_SYNC},
    rollback,
};
use crate::kernel::call::{Call, Impairment, Setting, Signal};

pub(super) const POLL_PAUSE: Duration = Duration::from_secs(1);
/// Half of the shortest election timeout.
const FAILOVER_MAX: Duration = Duration::from_millis(150);
/// How long trades may pause while enough machines are healthy.
pub(super) const RESUME_MAX: Duration = Duration::from_secs(30);
/// How long a failed leadership transfer may block trades, unless the election timeout is long.
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(3);
/// How many terms a failover may take, allowing for occasional split votes.
const ELECTIONS_MAX: u64 = 3;
pub(super) const HEAL_MAX: Duration = Duration::from_secs(90);
/// How long a one-second hold may stay open. Leaders can change, and their clocks differ by up to two seconds.
const EXPIRY_MAX: Duration = Duration::from_secs(4);
/// The status may lag behind, but must not contradict the trades this many times in a row.
const CONTRADICTIONS_MAX: usize = 6;

/// Whether `bazaar status` succeeds, and its verdict.
pub(super) async fn status(cluster: &Cluster<'_>) -> Result<(bool, String)> {
    let (code, output) = bazaar(cluster.context, "status --output json").await?;
    let summary = first_json(&output).and_then(|report| Some(report["summary"].as_str()?.to_owned()));
    Ok((code == 0, summary.with_context(|| format!("no status in: {output}"))?))
}

/// A command's result, possibly followed by an error.
pub(super) fn first_json(output: &str) -> Option<Value> {
    serde_json::Deserializer::from_str(&output[output.find('{')?..]).into_iter().next()?.ok()
}

/// `Err` has the reason why the process is not ready.
pub(super) async fn readiness(cluster: &Cluster<'_>, node: Node, query: &str) -> Result<()> {
    let response = cluster.client.get(node.url() + "/readyz" + query).timeout(2 * POLL_PAUSE).send().await?;
    ensure!(response.status().is_success(), "{}", response.json::<ErrorBody>().await?.error);
    Ok(())
}

pub(super) async fn starts(cluster: &Cluster<'_>, clients: &Clients<'_>) -> Result<()> {
    let (code, output) = bazaar(cluster.context, "init").await?;
    ensure!(code == 0, "cannot create the cluster: {output}");
    while !(readiness(cluster, Node::Catalog, "").await.is_ok() && clients.can_trade().await?) {
        ensure!(cluster.context.now() < RESUME_MAX, "the cluster did not start: {}", status(cluster).await?.1);
        sleep(POLL_PAUSE / 10).await;
    }
    Ok(())
}

/// Waits until each frontend has finished starting. Plain `/readyz` cannot tell, because it also passes in a failover.
pub(super) async fn frontends_become_ready(cluster: &Cluster<'_>) -> Result<()> {
    let deadline = cluster.context.now() + RESUME_MAX;
    for frontend in FRONTENDS {
        while let Err(why) = readiness(cluster, frontend, "?trading=true").await {
            ensure!(cluster.context.now() < deadline, "{frontend} did not become ready: {why}");
            sleep(POLL_PAUSE / 10).await;
        }
    }
    Ok(())
}

/// The leader and its term.
pub(super) async fn find_leader(cluster: &Cluster<'_>) -> Option<(Node, u64)> {
    join_all(cluster.replicas.iter().map(|replica| cluster.observe(*replica))).await;
    cluster.leader().and_then(|leader| Some((leader, cluster.health(leader)?.term)))
}

/// Waits until the effects of earlier scenarios are gone. Returns the leader and its term.
pub(super) async fn calms_down(cluster: &Cluster<'_>) -> Result<(Node, u64)> {
    let deadline = cluster.context.now() + HEAL_MAX;
    loop {
        let (_, summary) = status(cluster).await?;
        if summary.starts_with("Healthy")
            && let Some(leader) = find_leader(cluster).await
        {
            return Ok(leader);
        }
        ensure!(cluster.context.now() < deadline, "the cluster did not heal: {summary}");
        sleep(POLL_PAUSE).await;
    }
}

fn receives_a_snapshot(replica: Node) -> bool {
    fs::read_dir(replica.data().join("incoming")).is_ok_and(|mut entries| entries.next().is_some())
}

/// Waits until a replica leads a term after `old`, and has committed an entry of it. Returns that term.
async fn elects_after(cluster: &Cluster<'_>, old: u64, on_slow_disks: &[Node]) -> Result<u64> {
    let began = cluster.context.now();
    let mut deadline = began + RESUME_MAX;
    loop {
        // The quorum may need a follower that lagged behind the purged entries. On a slow disk, it needs half a minute
        // to sync the files of its snapshot.
        if on_slow_disks.iter().any(|replica| receives_a_snapshot(*replica)) {
            deadline = (cluster.context.now() + RESUME_MAX).min(began + HEAL_MAX);
        }
        let healths = join_all(cluster.replicas.iter().map(|replica| cluster.observe(*replica))).await;
        let mut ready = healths.into_iter().flatten().filter(|health| health.ready && health.leader == Some(health.id));
        if let Some(leader) = ready.find(|leader| leader.term > old) {
            return Ok(leader.term);
        }
        ensure!(cluster.context.now() < deadline, "no leader was elected: {}", status(cluster).await?.1);
        sleep(POLL_PAUSE / 10).await;
    }
}

/// If every fsync takes longer than an election timeout, the status says so, and a dead leader is still replaced.
pub(super) async fn elects_on_slow_disks(cluster: &Cluster<'_>, dice: &Dice) -> Result<()> {
    let set_syncs = |time| {
        try_join_all(cluster.replicas.iter().map(move |node| Call::Set(node.host(), Setting::SyncTime(time)).send()))
    };
    let (leader, term) = calms_down(cluster).await?;
    let time = dice.millis(300..800);
    cluster.context.tell(format_args!("all disks take {time:?} per fsync"));
    set_syncs(time).await?;
    sleep(4 * POLL_PAUSE).await;
    let (_, summary) = status(cluster).await?;
    ensure!(summary.contains(" is slow ("), "the status does not report the slow disks: {summary}");

    cluster.context.tell(format_args!("{leader} is killed"));
    let _down = cluster.stop(leader, Signal::Kill).await?;
    let survivors: Vec<Node> = cluster.replicas.iter().copied().filter(|replica| *replica != leader).collect();
    let elections = elects_after(cluster, term, &survivors).await? - term;
    ensure!(elections <= ELECTIONS_MAX, "{elections} elections were needed to replace {leader}");
    cluster.context.count("elections on slow disks", 1);
    set_syncs(HEALTHY_SYNC).await.map(drop)
}

/// An operator transfers leadership to a follower with a very slow disk, which the leader may not know yet. The others
/// are a quorum, so trades must not wait for that disk.
pub(super) async fn survives_a_transfer_to_a_slow_disk(
    cluster: &Cluster<'_>,
    clients: &Clients<'_>,
    dice: &Dice,
) -> Result<()> {
    let context = cluster.context;
    let (leader, _) = calms_down(cluster).await?;
    let followers: Vec<Node> = cluster.replicas.iter().copied().filter(|replica| *replica != leader).collect();
    let slow = dice.pick(&followers);
    let time = dice.millis(4_000..6_000);
    Call::Set(slow.host(), Setting::SyncTime(time)).send().await?;
    let mut pause_max = TRANSFER_PAUSE_MAX;
    if dice.pick(&[false, true, true]) {
        // A replica knows how slow its disk is after a few syncs. The leader then refuses the transfer.
        sleep(3 * time).await;
    } else {
        // The leader ends the transfer after its election timeout. If the follower syncs its vote before that, it gets
        // the others' votes and waits for its disk again, which costs a second timeout.
        let timeout = Duration::from_millis(leader.config()?.raft.election_timeout_max_ms());
        pause_max = pause_max.max(2 * timeout + POLL_PAUSE);
    }
    context.tell(format_args!("{slow} takes {time:?} per fsync; transferring leadership to it from {leader}"));
    let request = cluster.client.post(leader.url() + "/admin/transfer").json(&json!({ "to": slow.host().0 }));
    let transfer = request.timeout(HEAL_MAX).send();
    let trades = async {
        // Let the transfer start first.
        sleep(POLL_PAUSE / 4).await;
        let began = context.now();
        let mut traded_at = context.now();
        while context.now() < began + time + pause_max {
            // A frontend holds a trade while there is no leader, so a success can be late too.
            let has_traded = clients.can_trade().await?;
            let pause = context.now() - traded_at;
            ensure!(pause < pause_max, "trades waited {pause:.1?} for a transfer to a slow disk");
            if has_traded {
                traded_at = context.now();
            }
            sleep(POLL_PAUSE / 10).await;
        }
        Ok(())
    };
    // The transfer itself may succeed or fail.
    let (response, traded) = tokio::join!(transfer, trades);
    context.tell(format_args!("the transfer ended: {}", response?.text().await?));
    traded?;
    context.count("transfers to slow disks", 1);
    Call::Set(slow.host(), Setting::SyncTime(HEALTHY_SYNC)).send().await?;
    // The replica learns that its disk is fast again after its next syncs.
    sleep(2 * time).await;
    calms_down(cluster).await.map(drop)
}

/// Of five replicas, one is down, and the leader reaches only one of the three others. Those three are a majority.
pub(super) async fn replaces_a_half_connected_leader(cluster: &Cluster<'_>) -> Result<()> {
    let (leader, term) = calms_down(cluster).await?;
    let followers: Vec<Node> = cluster.replicas.iter().copied().filter(|replica| *replica != leader).collect();
    cluster.context.tell(format_args!("{} is killed, and {leader} reaches only {}", followers[0], followers[1]));
    let _down = cluster.stop(followers[0], Signal::Kill).await?;
    let links = followers[2..].iter().flat_map(|other| [(leader.host(), other.host()), (other.host(), leader.host())]);
    Call::Impair(0, links.collect(), Impairment::Cut).send().await?;
    elects_after(cluster, term, &[]).await?;
    cluster.context.count("half-connected leaders", 1);
    Call::Mend(0).send().await.map(drop)
}

/// The leader's links to its followers carry pings and heartbeats, but not the entry of a large batch. One
/// follower may need a snapshot, which does not get through either.
pub(super) async fn replaces_a_leader_that_cannot_commit(
    cluster: &Cluster<'_>,
    clients: &Clients<'_>,
    dice: &Dice,
) -> Result<()> {
    let context = cluster.context;
    let (leader, _) = calms_down(cluster).await?;
    if dice.one_in(2) {
        let followers: Vec<Node> = cluster.replicas.iter().copied().filter(|replica| *replica != leader).collect();
        let lagging = dice.pick(&followers);
        context.tell(format_args!("{lagging} is killed, and misses some entries"));
        let _down = cluster.stop(lagging, Signal::Kill).await?;
        sleep(2 * POLL_PAUSE).await;
    }
    context.tell(format_args!("{leader} cannot send large packets to its followers"));
    let links = cluster.replicas.iter().map(|replica| (leader.host(), replica.host()));
    Call::Impair(0, links.collect(), Impairment::Mtu(4_000)).send().await?;
    let deadline = context.now() + RESUME_MAX;
    clients.send_a_large_batch().await?;
    while !clients.can_trade().await? {
        ensure!(context.now() < deadline, "{leader} blocks all trades: {}", status(cluster).await?.1);
        sleep(POLL_PAUSE / 10).await;
    }
    context.count("leaders that lose large packets", 1);
    Call::Mend(0).send().await.map(drop)
}

/// Followers replace a dead leader without waiting for an election timeout, and no single follower replaces a live one.
/// Call this before any other fault. In virtual time, the limit is exact.
pub(super) async fn fails_over(cluster: &Cluster<'_>) -> Result<()> {
    let context = cluster.context;
    let (leader, term) = find_leader(cluster).await.context("no leader")?;
    let followers: Vec<Node> = cluster.replicas.iter().copied().filter(|replica| *replica != leader).collect();
    let follower = context.dice("failover").pick(&followers);
    context.tell(format_args!("{follower} receives nothing from {leader}"));
    cluster.truth.borrow_mut().harmless_cut = Some(context.now());
    Call::Impair(0, vec![(leader.host(), follower.host())], Impairment::Cut).send().await?;
    sleep(POLL_PAUSE).await;
    Call::Mend(0).send().await?;
    sleep(POLL_PAUSE).await;
    ensure!(find_leader(cluster).await == Some((leader, term)), "{follower} alone deposed {leader}");

    context.tell(format_args!("{leader} is killed"));
    let _down = cluster.stop(leader, Signal::Kill).await?;
    sleep(FAILOVER_MAX).await;
    ensure!(find_leader(cluster).await.is_some(), "no leader {FAILOVER_MAX:?} after {leader} was killed");
    // Replicas push their status, so no frontend has to wait for its next health check.
    for frontend in FRONTENDS {
        let response = cluster.client.get(frontend.url() + "/leader").timeout(FAILOVER_MAX / 5).send().await;
        ensure!(response.is_ok_and(|it| it.status().is_success()), "{frontend} does not know the new leader");
    }
    // No request may fail while one replica is down, even after the old leader's leases expire.
    sleep(POLL_PAUSE * 3 / 2).await;
    Ok(())
}

/// Whether these replicas can get a state from one of them. A state that is far behind is of no use, because the
/// others have purged the entries that follow it.
fn have_a_state(cluster: &Cluster<'_>, faults: &Faults<'_>, replicas: &[Node]) -> bool {
    let harm = faults.harm.borrow();
    let reaches_logs = |node: &Node| {
        let applied = cluster.health(*node).and_then(|health| health.applied).unwrap_or(0);
        applied + cluster.kept_entries / 2 >= cluster.log.last_index()
    };
    let intact: Vec<_> =
        replicas.iter().filter(|node| !harm.states.contains(node) && !harm.logs.contains(node)).collect();
    // The newest log of any majority is complete.
    intact.len() > cluster.replicas.len() / 2 || intact.into_iter().any(reaches_logs)
}

/// While a majority has intact logs and no fault, and one of them has an intact state, trades resume without an operator.
fn must_trade(cluster: &Cluster<'_>, faults: &Faults<'_>) -> bool {
    let working: Vec<Node> = cluster.replicas.iter().copied().filter(|node| !faults.affects(*node)).collect();
    let voting = working.iter().filter(|node| !faults.harm.borrow().logs.contains(node)).count();
    // The spare may be a voter, and may be cut off.
    let voters = cluster.replicas.len() + usize::from(faults.affects(cluster.spare));
    voting > voters / 2
        && FRONTENDS.iter().any(|frontend| !faults.affects(*frontend))
        && have_a_state(cluster, faults, &working)
}

/// Checks that trades resume if they must, and that the status and `/readyz` say whether a trade can commit.
pub(super) async fn hold_under_faults(cluster: &Cluster<'_>, clients: &Clients<'_>, faults: &Faults<'_>) -> Result<()> {
    let context = cluster.context;
    context.tell("the current faults persist");
    let deadline = context.now() + RESUME_MAX;
    let was_required = must_trade(cluster, faults);
    let mut contradictions = 0;
    loop {
        let readiness = join_all(FRONTENDS.map(|frontend| readiness(cluster, frontend, "?trading=true")));
        let (trades, status, readiness) = tokio::join!(clients.can_trade(), status(cluster), readiness);
        let is_ready = readiness.iter().any(Result::is_ok);
        let readyz = readiness.iter().flat_map(|it| it.as_ref().err()).map(|why| format!("\n    not ready: {why}"));
        let (trades, (is_available, summary)) = (trades?, status?);
        let seen = format!("trades {}; {summary}{}", if trades { "commit" } else { "fail" }, String::from_iter(readyz));
        context.tell(format_args!("  {seen}"));
        let is_true = is_available == trades && is_ready == trades;
        contradictions = if is_true { 0 } else { contradictions + 1 };
        ensure!(contradictions < CONTRADICTIONS_MAX, "the status is incorrect: {seen}");
        let is_required = was_required && must_trade(cluster, faults);
        if is_true && (trades || !is_required) {
            context.count(if trades { "checks with trades" } else { "checks without trades" }, 1);
            return Ok(());
        }
        ensure!(trades || !is_required || context.now() < deadline, "trades did not resume: {summary}");
        sleep(POLL_PAUSE).await;
    }
}

/// Waits until all faults have ended and the cluster is healthy. Returns false if it has no state to heal with.
pub(super) async fn heals(cluster: &Cluster<'_>, clients: &Clients<'_>, faults: &Faults<'_>) -> Result<bool> {
    let context = cluster.context;
    context.tell("fault injection stops");
    let deadline = context.now() + HEAL_MAX;
    while !faults.have_ended() && context.now() < deadline {
        sleep(POLL_PAUSE / 10).await;
    }
    loop {
        let (_, summary) = status(cluster).await?;
        context.tell(format_args!("  {summary}"));
        if faults.have_ended() && summary.starts_with("Healthy") && clients.can_trade().await? {
            return Ok(true);
        }
        if context.now() > deadline {
            ensure!(!have_a_state(cluster, faults, &cluster.replicas), "the cluster did not heal: {summary}");
            context.count("runs that lost all usable states", 1);
            return Ok(false);
        }
        sleep(2 * POLL_PAUSE).await;
    }
}

/// An untouched hold expires soon after its deadline. The oracle checks that the same sweep expires all others that are
/// due, and none early.
pub(super) async fn holds_expire(cluster: &Cluster<'_>, clients: &Clients<'_>) -> Result<()> {
    let id = clients.abandon_a_hold().await?;
    let deadline = cluster.context.now() + EXPIRY_MAX;
    while clients.read(&format!("/baskets/{id}")).await?.is_none_or(|basket| basket["state"] != "expired") {
        ensure!(cluster.context.now() < deadline, "one-second hold {id} did not expire");
        sleep(POLL_PAUSE / 4).await;
    }
    Ok(())
}

/// The streams deliver everything other clients have seen so far. The oracle checks what they deliver.
pub(super) async fn streams_catch_up(cluster: &Cluster<'_>, clients: &Clients<'_>) -> Result<()> {
    let deadline = cluster.context.now() + RESUME_MAX;
    let order = clients.last_order.get();
    let event = clients.last_event.get();
    while clients.streamed_order.get() < order || clients.streamed_event.get() < event {
        ensure!(cluster.context.now() < deadline, "the streams did not reach order {order} and event {event}");
        sleep(POLL_PAUSE / 10).await;
    }
    Ok(())
}

/// Checks all responses against the log.
pub(super) async fn oracle_agrees(cluster: &Cluster<'_>, clients: &Clients<'_>) -> Result<Model> {
    for replica in &cluster.replicas {
        let committed = cluster.observe(*replica).await.and_then(|health| health.committed);
        let copied = cluster.log.last_index();
        ensure!(committed <= Some(copied + cluster.kept_entries), "the log copy has a gap after index {copied}");
    }
    bazaar_oracle::check(&cluster.log.commands()?, &clients.history())
}

/// Checks the orders of each replica.
pub(super) async fn replicas_agree(cluster: &Cluster<'_>, clients: &Clients<'_>, model: &Model) -> Result<()> {
    let context = cluster.context;
    // It reads all orders of all replicas, and so may find corruption that needs another repair.
    let deadline = context.now() + HEAL_MAX;
    while let (1.., output) = bazaar(context, "check").await? {
        ensure!(context.now() < deadline, "bazaar check failed: {output}");
        sleep(2 * POLL_PAUSE).await;
    }
    let mut digests = Vec::new();
    for replica in &cluster.replicas {
        let read =
            async || cluster.client.get(replica.url() + "/admin/digest").send().await?.json::<Data<DigestView>>().await;
        digests.push(loop {
            match read().await {
                Ok(Data { data }) => break (replica, data),
                Err(error) => ensure!(context.now() < deadline + HEAL_MAX, "{replica} has no digest: {error}"),
            }
            sleep(POLL_PAUSE).await;
        });
    }
    for (replica, DigestView { number, digest, .. }) in digests {
        let expected = model.digest_at(number as usize).map(|digest| digest.to_string());
        ensure!(expected == Some(digest), "the first {number} orders of {replica} differ from the model's");
    }
    context.count("requests", clients.history().len());
    context.count("orders", model.orders.len());
    context.count("terms", cluster.leader().and_then(|leader| cluster.health(leader)).map_or(0, |it| it.term as usize));
    for replica in &cluster.replicas {
        let log = fs::read_to_string(format!("{replica}.log"))?;
        context.count("snapshots installed", log.matches("installed a snapshot").count());
        context.count("repairs", log.matches("has corrupt data and does not vote").count());
    }
    Ok(())
}

/// In some seeds, destroys data of all replicas or rolls them back.
pub(super) async fn survives_a_disaster(cluster: &Cluster<'_>, model: &Model) -> Result<()> {
    let dice = cluster.context.dice("recovery");
    if dice.one_in(4) {
        recovers(cluster, model, &dice).await
    } else if dice.one_in(3) {
        rollback::lookups_follow_the_log(cluster, &dice).await
    } else {
        Ok(())
    }
}

/// Every order that is intact somewhere can be recovered. This corrupts all logs but one, and all states but one.
async fn recovers(cluster: &Cluster<'_>, model: &Model, dice: &Dice) -> Result<()> {
    let context = cluster.context;
    let has_crashed = dice.one_in(2);
    let signal = if has_crashed { Signal::Kill } else { Signal::Terminate };
    let mut stopped = Vec::new();
    for replica in &cluster.replicas {
        stopped.push(cluster.stop(*replica, signal).await?);
    }
    let spared_log = dice.pick(&cluster.replicas);
    // After a crash, the state files are stale, and only its own log is sure to have all entries since then.
    let spared_state = if has_crashed { spared_log } else { dice.pick(&cluster.replicas) };
    let mut shortened = Vec::new();
    for (part, spared) in [(corruption::LOG, spared_log), (corruption::STATE, spared_state)] {
        for replica in cluster.replicas.iter().filter(|replica| **replica != spared) {
            let Some(damage) = corrupt_a_file(dice, *replica, part)? else { continue };
            context.tell(format_args!("to recover: {}", damage.what));
            shortened.extend(damage.shortens_log.then(|| replica.to_string()));
        }
    }
    let directories: Vec<String> = cluster.replicas.iter().map(Node::to_string).collect();
    let arguments = format!("recover recovered.backup {}", directories.join(" "));
    let (_, output) = command(context, "bazaar-order-raft", &arguments).await?;
    let report = first_json(&output).unwrap_or_default();
    let orders = model.orders.len();
    let is_exact = report["orders"] == orders && report["digest"] == model.digest().to_string();
    ensure!(is_exact, "the recovered data does not have the model's {orders} orders: {output}");
    for replica in shortened {
        let mut sources = report["sources"].as_array().into_iter().flatten();
        let is_noticed = sources.any(|it| {
            it["corruption"].is_string() && it["directory"].as_str().is_some_and(|path| path.ends_with(&replica))
        });
        ensure!(is_noticed, "the recovery has not noticed the damage to the log of {replica}: {output}");
    }
    context.count("recoveries", 1);
    Ok(())
}
