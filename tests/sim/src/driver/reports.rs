//! Scenarios with known faults, in which the driver knows what the cluster should report.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bazaar_protocol::status::health::{FindingView, Process};
use tokio::time::sleep;

use super::{
    cluster::{Cluster, FRONTENDS, Node, bazaar},
    dice::Dice,
    faults::HEALTHY_SYNC,
    rules::{calms_down, find_leader, first_json, frontends_become_ready, readiness},
};
use crate::kernel::call::{Call, Host, Impairment, Setting, Signal};

const SAMPLES: usize = 5;
const SAMPLE_PAUSE: Duration = Duration::from_secs(1);

/// With one faulty host, a status that suspects any process also suspects the faulty one.
pub(super) async fn names_the_faulty_process(cluster: &Cluster<'_>, dice: &Dice) -> Result<()> {
    let (leader, _) = calms_down(cluster).await?;
    let nodes = cluster.nodes();
    let faulty = dice.pick(&[leader, dice.pick(&nodes), dice.pick(&nodes)]);
    let host = faulty.host();
    let impair = |impairment| [Call::Impair(0, links_between(faulty, &nodes), impairment), Call::Mend(0)];
    let slow = dice.millis(200..1_500);
    let (what, [begin, end]) = match dice.random(0..6) {
        0 => ("is cut off", impair(Impairment::Cut)),
        1 => ("loses packets", impair(Impairment::Loss(0.3))),
        2 => ("has a slow network", impair(Impairment::Delay(slow / 2))),
        3 => ("is frozen", [Signal::Pause, Signal::Resume].map(|signal| Call::Signal(host, signal))),
        4 => ("has a slow disk", [2 * slow, HEALTHY_SYNC].map(|time| Call::Set(host, Setting::SyncTime(time)))),
        _ => ("lacks CPU", [slow / 4, Duration::ZERO].map(|time| Call::Set(host, Setting::StallMax(time)))),
    };
    cluster.context.tell(format_args!("{faulty} {what}, and {leader} leads"));
    begin.send().await?;
    for _ in 0..SAMPLES {
        sleep(SAMPLE_PAUSE).await;
        let (_, output) = bazaar(cluster.context, "status --output json").await?;
        let mut report = first_json(&output).with_context(|| format!("no status in: {output}"))?;
        let findings: Vec<FindingView> = serde_json::from_value(report["findings"].take())?;
        let summary = &report["summary"];
        cluster.context.tell(format_args!("  {summary}"));
        let suspects: Vec<&Process> = findings.iter().flat_map(|finding| &finding.suspects).collect();
        let is_fair = suspects.is_empty() || suspects.contains(&&process_of(faulty));
        ensure!(is_fair, "{faulty} {what}, but the status blames only others: {summary}");
    }
    cluster.context.count("diagnoses of one fault", 1);
    end.send().await.map(drop)
}

fn process_of(node: Node) -> Process {
    match node {
        Node::Replica(id) => Process::Replica(id.into()),
        Node::Catalog => Process::Catalog,
        Node::Frontend(_) => Process::Frontend(node.url().replace("https://", "")),
    }
}

/// Both directions between `node` and each of `others`.
fn links_between(node: Node, others: &[Node]) -> Vec<(Host, Host)> {
    others.iter().flat_map(|other| [(node.host(), other.host()), (other.host(), node.host())]).collect()
}

/// A successful leadership transfer away from a slow disk is reported as successful.
pub(super) async fn confirms_a_transfer_from_a_slow_disk(cluster: &Cluster<'_>) -> Result<()> {
    let (leader, _) = calms_down(cluster).await?;
    let successor = if leader == Node::Replica(1) { 2 } else { 1 };
    cluster.context.tell(format_args!("{leader} has a slow disk; transferring leadership to replica {successor}"));
    Call::Set(leader.host(), Setting::SyncTime(Duration::from_secs(2))).send().await?;
    let (code, output) = bazaar(cluster.context, &format!("members transfer {successor}")).await?;
    if code == 0 {
        cluster.context.count("transfers from slow disks", 1);
    } else {
        // RocksDB can hold its lock during one of the slow fsyncs (ADR 0036). An election then comes first.
        let winner = find_leader(cluster).await.map(|(node, _)| node.host().0);
        let is_true = winner.is_some_and(|id| output.contains(&format!("replica {id} was elected instead")));
        ensure!(is_true, "the leadership transfer failed: {output}");
    }
    Call::Set(leader.host(), Setting::SyncTime(HEALTHY_SYNC)).send().await.map(drop)
}

/// A starting frontend responds before the load balancer's probe times out, even if no source of lookups responds.
pub(super) async fn a_starting_frontend_responds_to_probes(cluster: &Cluster<'_>) -> Result<()> {
    calms_down(cluster).await?;
    let [frontend, _] = FRONTENDS;
    cluster.context.tell(format_args!("{frontend} restarts without the catalog, then the replicas lose each other"));
    Call::Impair(0, links_between(frontend, &[Node::Catalog]), Impairment::Cut).send().await?;
    drop(cluster.stop(frontend, Signal::Kill).await?);
    // By then the frontend accepts the leader as a source of lookups, and still counts as starting.
    sleep(Duration::from_secs(5)).await;
    let links = cluster.replicas.iter().flat_map(|replica| links_between(*replica, &cluster.replicas)).collect();
    Call::Impair(1, links, Impairment::Cut).send().await?;
    if let Err(error) = readiness(cluster, frontend, "").await {
        ensure!(!error.is::<reqwest::Error>(), "{frontend} did not respond to a probe while starting: {error:#}");
    }
    cluster.context.count("probes of starting frontends", 1);
    Call::Mend(1).send().await?;
    Call::Mend(0).send().await.map(drop)
}

/// A frontend fails the load balancer's probe while only it cannot trade, and passes it while nobody can.
pub(super) async fn only_a_cut_off_frontend_leaves_the_load_balancer(cluster: &Cluster<'_>, dice: &Dice) -> Result<()> {
    // A frontend that is still starting may fail the probe in an outage too.
    frontends_become_ready(cluster).await?;
    let partition = dice.random(0..5);
    // This ends, because each repetition has a leader with a higher id.
    while !probes_fit_the_partition(cluster, partition).await? {
        cluster.context.tell("  a preferred replica has taken over, so the partition is repeated");
    }
    cluster.context.count("probes in partitions", 1);
    Ok(())
}

/// Returns false if the partition has missed its aim, because the leader that it cuts off no longer leads.
async fn probes_fit_the_partition(cluster: &Cluster<'_>, partition: i32) -> Result<bool> {
    let (leader, _) = calms_down(cluster).await?;
    let [first, second] = FRONTENDS;
    let replicas = &cluster.replicas;
    let all_to = |others: &[Node]| replicas.iter().flat_map(|replica| links_between(*replica, others)).collect();
    let (what, links, first_stays) = match partition {
        0 => ("the first frontend loses the leader", links_between(first, &[leader]), false),
        1 => ("the first frontend loses all replicas", links_between(first, replicas), false),
        2 => ("the first frontend is isolated", links_between(first, &cluster.nodes()), false),
        3 => ("the replicas lose each other", all_to(replicas), true),
        _ => ("the replicas are isolated", all_to(&cluster.nodes()), true),
    };
    cluster.context.tell(what);
    Call::Impair(0, links, Impairment::Cut).send().await?;
    for _ in 0..SAMPLES {
        sleep(SAMPLE_PAUSE).await;
        let probe = readiness(cluster, second, "").await;
        ensure!(probe.is_ok(), "{what}, and {second} leaves the load balancer: {probe:?}");
    }
    let probe = readiness(cluster, first, "").await;
    let has_missed = partition == 0 && find_leader(cluster).await.is_some_and(|(now, _)| cluster.prefers(now, leader));
    ensure!(has_missed || probe.is_ok() == first_stays, "{what}, and the probe of {first} gets {probe:?}");
    Call::Mend(0).send().await?;
    Ok(!has_missed)
}
