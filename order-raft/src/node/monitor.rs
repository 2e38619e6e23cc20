//! Keeps the connections to all members open, and measures their round trips with probes (ADR 0018).

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_domain::ReplicaId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::Node;
use crate::{
    membership::quorum_value,
    network::frame::{Leases, ProbeReply},
    raft::types::{Member, RaftId},
};

const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Runs one task for each other member, until `shutdown`.
pub(super) async fn run(node: Arc<Node>, shutdown: CancellationToken) {
    let mut changes = node.raft.server_metrics();
    let mut tasks: HashMap<RaftId, (Member, AbortOnDropHandle<()>)> = HashMap::new();
    loop {
        let members = Arc::clone(&changes.borrow_watched().membership_config);
        tasks.retain(|id, (member, _)| members.membership().get_node(id) == Some(member));
        node.network.retain(|id| members.membership().get_node(&id).is_some());
        // An earlier incarnation of this replica has this replica's address.
        for (&id, member) in members.nodes().filter(|(id, _)| id.replica != node.id()) {
            tasks.entry(id).or_insert_with(|| {
                (member.clone(), AbortOnDropHandle::new(tokio::spawn(watch(Arc::clone(&node), id, member.clone()))))
            });
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            Ok(()) = changes.changed() => {}
        }
    }
}

async fn watch(node: Arc<Node>, id: RaftId, member: Member) {
    let probing = async {
        loop {
            probe(&node, id, &member).await;
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    };
    tokio::join!(probing, node.network.keep_connected(id, &member));
}

async fn probe(node: &Node, id: RaftId, member: &Member) {
    let peer = node.peers.get(id);
    // Only a peer that has acknowledged this term rejects earlier leaders. Another one could still extend their leases
    // after its reply.
    let term = node.gate.term().filter(|term| peer.state().acknowledged(*term).is_some());
    let leases = term.map(|term| Leases { term, duration: node.lease_duration(term) });
    let reply = node.network.probe(id, member, leases).await;
    peer.state().quorum_round_trip = reply.and_then(|reply| reply.quorum_round_trip);
    node.peers.set_quorum_round_trip(node.quorum_round_trip());
    if let (Some(term), Some(ProbeReply { earlier_leases: Some(remaining), .. })) = (term, reply) {
        peer.state().earlier_leases_end = Instant::now().checked_add(remaining).map(|end| (term, end));
        shorten_wait(node, term);
    }
}

/// Tells the gate when the leases of earlier leaders end, once a quorum has reported that (R4).
fn shorten_wait(node: &Node, term: u64) {
    let members = Arc::clone(&node.raft.metrics().borrow_watched().membership_config);
    // A quorum of members that this leader has chosen need not overlap the quorums of its predecessors.
    if members.log_id().is_some_and(|id| id.leader_id.term >= term) {
        return;
    }
    let now = Instant::now();
    node.promises.lock().give(term, now);
    let end = quorum_value(&members, |id| {
        if id == node.raft_id {
            return Some(now + node.promises.lock().remaining_before(term, now));
        }
        node.peers.get(id).state().earlier_leases_end.filter(|(asked, _)| *asked == term).map(|(_, end)| end)
    });
    if let Some(end) = end {
        node.gate.earlier_leases_end(term, end);
    }
}

impl Node {
    /// The time in which this replica reaches a quorum; `None` if it reaches none.
    pub(crate) fn quorum_round_trip(&self) -> Option<Duration> {
        let members = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        let time = |id| if id == self.raft_id { Some(Duration::ZERO) } else { self.peers.get(id).round_trip() };
        quorum_value(&members, time)
    }

    /// The round trips to the other members that respond, in milliseconds.
    pub(super) fn round_trips_ms(&self) -> BTreeMap<ReplicaId, f64> {
        let members = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        let millis = |id: &RaftId| Some((id.replica, self.peers.get(*id).round_trip()?.as_micros() as f64 / 1_000.0));
        members.nodes().filter_map(|(id, _)| millis(id)).collect()
    }

    /// The duration of the leases that this replica grants as the leader of `term`.
    pub(super) fn lease_duration(&self, term: u64) -> Duration {
        let round_trip = self.quorum_round_trip();
        self.promises.lock().own_duration(term, round_trip)
    }
}
