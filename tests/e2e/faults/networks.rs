//! High-latency and low-bandwidth links, with TLS and tokens. `scripts/check/chaos` checks performance on such
//! networks.

use std::{cell::Cell, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::{
        network::{Direction, Host, Network},
        shaper::LinkFault,
    },
    wait_until,
};
use bazaar_protocol::status::events::EventDetails;
use serde_json::json;

/// Longer than leases and elections. Without trades, only heartbeats keep the leader in contact with its followers.
const IDLE_TIME: Duration = Duration::from_millis(1_500);
const MISSED_ORDERS: u64 = 20_000;
/// Transferring the missed orders takes several seconds, longer than any timeout between replicas.
const NARROW_KBIT_PER_S: u64 = 3_000;
/// An order in a batch, and a single trade with its own messages and packet headers.
const ORDER_BYTES: u64 = 70;
const TRADE_BYTES: u64 = 400;
const ORDERS_PER_BATCH: u64 = 100;

/// Prepares a cluster with two frontends, TLS and tokens, each process on its own host.
fn prepare(extra_config: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(extra_config)?.with_product_timeouts()?.with_frontends(2);
    cluster.create_network()?;
    cluster.enable_tls_and_tokens()?;
    Ok(cluster)
}

/// Delays all packets between processes on different machines by half of the round trip.
fn separate(cluster: &Cluster, machines: &[Vec<Name>], round_trip_ms: u64) -> Result<()> {
    let delay = LinkFault::Delayed(Duration::from_millis(round_trip_ms) / 2);
    for place in 1..machines.len() {
        cluster.network()?.disturb(&machines[place], Direction::Both, &machines[..place].concat(), delay)?;
    }
    Ok(())
}

/// Trades three times. A lookup after each trade must show it.
async fn trade_and_look_up(cluster: &Cluster, stock: &str) -> Result<()> {
    for version in 2..5 {
        let key = format!("{stock}-{version}");
        wait_until(format!("trade {key} is accepted"), || async {
            cluster.trade(&key, stock, "buy", 1).await.ok().filter(|(status, _)| status.is_success())
        })
        .await?;
        let shown = wait_until("a lookup succeeds", || async { cluster.stock(stock).await.ok() }).await?;
        ensure!(shown["version"] == version, "expected version {version}, got {shown}");
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn machines_200_ms_apart_bootstrap_trade_and_fail_over() -> Result<()> {
    let mut cluster = prepare("")?;
    let machines = [
        vec![Name::Replica(1), Name::Catalog, Name::Frontend(2)],
        vec![Name::Replica(2), Name::Frontend(1)],
        vec![Name::Replica(3)],
    ];
    separate(&cluster, &machines, 200)?;
    cluster.launch_all().await?;
    trade_and_look_up(&cluster, "S0").await?;
    cluster.kill(Name::Replica(cluster.leader().await?));
    trade_and_look_up(&cluster, "S1").await?;
    ensure!(cluster.network()?.link_counts().affected > 0, "no packet was delayed");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn trades_go_on_when_only_the_leader_is_far_away() -> Result<()> {
    let mut cluster = prepare("")?;
    cluster.launch_all().await?;
    let leader = Name::Replica(cluster.leader().await?);
    separate(&cluster, &[vec![leader], cluster.names().filter(|other| *other != leader).collect()], 60)?;
    tokio::time::sleep(IDLE_TIME).await;
    trade_and_look_up(&cluster, "S0").await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_leader_keeps_its_heartbeats_while_a_large_batch_crosses_narrow_links() -> Result<()> {
    let cluster = Cluster::start_on_network(1, "").await?;
    let (leader, followers) = cluster.leader_and_followers().await?;
    let followers: Vec<Name> = followers.iter().copied().map(Name::Replica).collect();
    let term = cluster.health(leader).await?.term;
    // The entry has about 500 kB, so it needs at least four seconds.
    let narrow = LinkFault::Paced { kbit_per_s: 1_000 };
    cluster.network()?.disturb(&followers, Direction::In, &[Name::Replica(leader)], narrow)?;
    let order = |number| json!({ "key": format!("{number:z>250}"), "name": "S1", "type": "buy", "quantity": 1 });
    let batch = json!({ "orders": (0..2_000).map(order).collect::<Vec<_>>() });
    // On a busy machine, the request can time out before the commit.
    let _ = cluster.client().post(format!("{}/orders/batch", cluster.url())).json(&batch).send().await;
    let committed = || async { cluster.health(leader).await.ok().filter(|it| it.orders == 2_000) };
    let health = wait_until("the batch is committed", committed).await?;
    let log = cluster.process(Name::Replica(leader))?.output();
    ensure!(health.term == term, "the leader was deposed: {log}");
    // With the long election timeouts of tests, the entry could arrive before the silence has any effect.
    ensure!(!log.contains("its entries are not reaching a majority"), "{log}");
    Ok(())
}

/// How a follower catches up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transfer {
    Log,
    Snapshot,
}

/// Kills a follower, places orders, and restarts the follower behind a low-bandwidth link while a client trades.
async fn catches_up_without_sending_everything_twice(transfer: Transfer) -> Result<()> {
    let mut cluster = prepare(if transfer == Transfer::Snapshot { "raft.log_kept_entries = 10" } else { "" })?;
    cluster.launch_all().await?;
    let follower = cluster.follower().await?;
    let others: Vec<u64> = REPLICAS.into_iter().filter(|id| *id != follower).collect();
    cluster.kill(Name::Replica(follower));
    let first_missed = cluster.health(cluster.leader().await?).await?.last_log_index.map(|index| index + 1);
    // Random keys are incompressible.
    let key = || format!("{:032x}", rand::random::<u128>());
    for _ in 0..MISSED_ORDERS / ORDERS_PER_BATCH {
        let batch = (0..ORDERS_PER_BATCH).map(|_| json!({ "key": key(), "name": "S1", "type": "buy", "quantity": 1 }));
        let request = cluster.client().post(format!("{}/orders/batch", cluster.url()));
        request.json(&json!({ "orders": batch.collect::<Vec<_>>() })).send().await?.error_for_status()?;
    }
    for &id in others.iter().filter(|_| transfer == Transfer::Snapshot) {
        wait_until(format!("replica {id} has purged its log"), || async {
            cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(id))).send().await.ok()?;
            (cluster.raft(id).await.ok()?.log.first > first_missed).then_some(())
        })
        .await?;
    }
    let narrow = LinkFault::Narrow { kbit_per_s: NARROW_KBIT_PER_S };
    cluster.network()?.disturb(&[Name::Replica(follower)], Direction::In, &REPLICAS.map(Name::Replica), narrow)?;
    cluster.launch(Name::Replica(follower))?;

    let trades = Cell::new(0);
    let trading = async {
        loop {
            let _ = cluster.trade(&key(), "S0", "buy", 1).await;
            trades.set(trades.get() + 1);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let applied = async |id| cluster.health(id).await.ok()?.applied;
    let caught_up = wait_until("the follower has what another replica had a moment ago", || async {
        let goal = applied(others[0]).await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        (applied(follower).await? >= goal).then_some(())
    });
    tokio::select! {
        result = caught_up => result?,
        () = trading => {}
    }
    let sent_bytes = cluster.network()?.link_counts().bytes;
    let snapshot_bytes = cluster.events(follower).await?.into_iter().find_map(|event| match event {
        EventDetails::SnapshotInstalled { bytes, .. } => Some(bytes),
        _ => None,
    });
    ensure!(snapshot_bytes.is_some() == (transfer == Transfer::Snapshot), "the transfer was not by {transfer:?}");
    let missed_bytes = snapshot_bytes.unwrap_or(MISSED_ORDERS * ORDER_BYTES);
    let bytes_max = 2 * missed_bytes + trades.get() * TRADE_BYTES;
    ensure!(sent_bytes < bytes_max, "{sent_bytes} bytes were sent for {missed_bytes}, and {} trades", trades.get());
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_behind_a_narrow_link_catches_up_by_log() -> Result<()> {
    catches_up_without_sending_everything_twice(Transfer::Log).await
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_behind_a_narrow_link_catches_up_by_snapshot() -> Result<()> {
    catches_up_without_sending_everything_twice(Transfer::Snapshot).await
}

/// A new address would abort the page loads of the browser tests that run at the same time.
#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_virtual_network_adds_no_address_to_this_machine() -> Result<()> {
    let ip = |arguments: &[&str]| -> Result<serde_json::Value> {
        let output = Command::new("ip").arg("-json").args(arguments).output()?;
        ensure!(output.status.success(), "ip {arguments:?} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    };
    let network = Network::create(&[Host(1)])?;
    let routes = ip(&["route", "get", &network.address(Host(1)).to_string()])?;
    let link = routes[0]["dev"].as_str().context("there is no route to the host")?;
    let addresses = &ip(&["address", "show", "dev", link])?[0]["addr_info"];
    ensure!(*addresses == json!([]), "{link} has addresses: {addresses}");
    // The kernel may add a link-local IPv6 address only some time after the link is up, so check the setting too.
    let mode = &ip(&["-details", "link", "show", "dev", link])?[0]["inet6_addr_gen_mode"];
    ensure!(mode.is_null() || mode == "none", "{link} will get an IPv6 address: its mode is {mode}");
    Ok(())
}
