//! Work that no request starts: comparing clocks, ending expired holds, and extending the index of orders.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bazaar_domain::{
    Command, Timestamp,
    api::{Data, Health},
};
use futures::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::raft::types::LogCommand;

const CLOCKS_EVERY: Duration = Duration::from_secs(1);
/// A reading of a clock is late by at most this time.
const CLOCK_TIMEOUT: Duration = Duration::from_millis(1_500);
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// With a longer pause, more orders share a row of the index, but a query has more to index first.
const INDEX_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let timed = async { tokio::join!(compare_clocks(&node), sweep_holds(&node)) };
    tokio::join!(shutdown.run_until_cancelled(timed), extend_index(&node, &shutdown));
}

impl Node {
    /// Call this as the leader, before an entry whose time begins or ends a hold. After a restart of all replicas, one can
    /// lead before it has heard the others' clocks. It asks only once, because a voter may be down for long.
    pub(super) async fn learn_time(&self) {
        let ask = async || {
            if self.clock.readings() + 1 < self.status().voters.len() {
                read_clocks(self).await;
            }
        };
        self.has_asked_time.get_or_init(ask).await;
    }
}

/// Followers do this too, so that they know the time as soon as they are elected.
async fn compare_clocks(node: &Node) {
    let mut was_wrong = false;
    loop {
        read_clocks(node).await;
        let own = Timestamp::of(SystemTime::now());
        let correction = node.clock.correction(own);
        if let (Some(time), false) = (correction, was_wrong) {
            tracing::warn!(
                "this machine's clock says {own}, but the other replicas say {time}; using their time; check NTP"
            );
        }
        was_wrong = correction.is_some();
        sleep(CLOCKS_EVERY).await;
    }
}

async fn read_clocks(node: &Node) {
    let voters = node.status().voters;
    node.clock.retain(|replica| voters.iter().any(|voter| voter.id == replica));
    let others = voters.iter().filter(|voter| voter.id != node.id());
    join_all(others.map(|voter| async {
        let (url, asked) = (node.caller.url(&voter.service, "/health"), Instant::now());
        // If this process was paused, a response that has waited for it can win against the timeout.
        if let Ok(Data { data: Health { time: Some(time), .. } }) = node.caller.get_json(&url, CLOCK_TIMEOUT).await
            && asked.elapsed() <= CLOCK_TIMEOUT
        {
            node.clock.heard(voter.id, time);
        }
    }))
    .await;
}

/// The leader only says what time it is. Apply decides which holds end, so a sweep that loses a race against a
/// confirmation, or comes from a deposed leader, does no harm. One sweep is in flight at a time, so trades pass in between.
async fn sweep_holds(node: &Node) {
    loop {
        if node.state.has_expired_holds(node.clock.now()) && node.admit().is_ok() {
            node.learn_time().await;
            let now = node.clock.now();
            let sweep = Command { version: node.state.cluster_version(), time: Some(now), operations: Vec::new() };
            // Holds that have expired since `now` wait for the next round. Otherwise each could get its own entry.
            if node.raft.client_write(LogCommand::encode(&sweep)).await.is_ok() && node.state.has_expired_holds(now) {
                continue;
            }
        }
        sleep(SWEEP_EVERY).await;
    }
}

/// Finishes its step at a shutdown, because a repair may move the database afterwards.
async fn extend_index(node: &Node, shutdown: &CancellationToken) {
    while !shutdown.is_cancelled() {
        let state = Arc::clone(&node.state);
        // The database reports its own faults, which stop or repair the replica.
        let has_more = matches!(tokio::task::spawn_blocking(move || state.extend_index()).await, Ok(Ok(true)));
        if !has_more {
            shutdown.run_until_cancelled(sleep(INDEX_EVERY)).await;
        }
    }
}
