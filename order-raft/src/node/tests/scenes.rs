//! Puts a [`Cluster`] into the situations that the background jobs react to.

use std::collections::BTreeMap;

use bazaar_protocol::status::events::EventDetails;
use bazaar_runtime::{
    ApiFailure,
    link::Dialer,
    security::tls::{self, Connector},
};
use openraft::{EntryPayload, Membership};
use tokio::net::TcpSocket;

use super::*;
use crate::{
    network::messages::{LinkKind, PeerHello},
    raft::{fault::Fault, log_store::test_entries::log_id, types::Entry},
    state_machine::{families::OUTCOMES, store::Access},
};

/// A port that refuses connections, like that of a process that has exited. Nobody can take it while the socket exists.
pub(super) fn refusing_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Runs a `job` that never ends until the condition `holds`.
pub(crate) async fn run_until(job: impl Future<Output = ()>, what: &str, holds: impl Fn() -> bool) {
    tokio::select! {
        () = job => panic!("the job has ended before {what}"),
        () = wait_until(what, holds) => {}
    }
}

impl Cluster {
    /// Two followers that could take over. Their disks are so slow that no step of a transfer times out. The leader has
    /// the preferred id, so its own jobs start no transfer.
    pub(crate) async fn with_successors() -> Self {
        let prefer = |config: &mut ClusterConfig| {
            config.raft.leader_preference = bazaar_protocol::config::LeaderPreference::HighestId;
        };
        let cluster = Self::start_with(2, bazaar_shop::version::NEWEST, prefer).await;
        cluster.followers.iter().for_each(|follower| *follower.peers.sync_time.lock() = WAIT_MAX);
        cluster.wait_for_statuses().await;
        cluster
    }

    /// Ends the background jobs, the proposer and the peer listener. Raft keeps running.
    pub(crate) async fn stop_jobs(&mut self) {
        self._tasks.jobs.shutdown().await;
    }

    /// From now on, every read of a key's stored outcome fails.
    pub(super) fn fail_outcome_reads(&self) {
        self.state.intercept(|access| match access {
            Access::Read { family: OUTCOMES, .. } => Err(Fault::corrupt("a bit")),
            _ => Ok(()),
        });
    }

    /// The measurements that the follower at this zero-based index reports to the leader.
    pub(crate) fn measurements_of(&self, follower: usize) -> &Peers {
        &self.followers[follower].peers
    }

    /// Waits until all followers respond and have the whole log, and the leader knows their current status.
    pub(crate) async fn wait_for_statuses(&self) {
        let view = &self.node.view;
        // A follower sends its status early when this value is written.
        self.followers.iter().for_each(|follower| follower.peers.lost_leader.send_modify(|_| {}));
        let is_known = |Follower { id, peers, condition, .. }: &Follower| {
            let report = view.raft_metrics();
            let is_current = view.peers.get(*id).status().is_some_and(|status| {
                (status.sync_time, status.leads_term) == (*peers.sync_time.lock(), *peers.leads_term.lock())
                    && (status.room, status.is_corrupt) == (*condition.room.lock(), condition.is_corrupt())
                    && status.quorum_round_trip == *peers.quorum_round_trip.lock()
                    && status.summary == condition.state.summary()
            });
            is_current
                && report.last_log_index == Some(self.state.applied_index())
                && view.responded_recently(&report, *id)
                && lag_entries(&report, *id) == Some(0)
        };
        wait_until("the leader knows its followers", || self.followers.iter().all(is_known)).await;
    }

    /// A second view of this replica's Raft and links, with other settings. No running job uses or changes it.
    pub(crate) fn view_with(&self, configure: impl FnOnce(&mut ClusterConfig)) -> Arc<ClusterView> {
        let mut config = ClusterConfig::clone(&self.config);
        configure(&mut config);
        let ClusterView { raft, peers, .. } = &*self.node.view;
        let condition = Arc::new(Condition::new(Arc::clone(&self.state)));
        Arc::new(ClusterView::new(raft.clone(), Arc::clone(peers), Arc::new(config), condition))
    }

    /// The recorded events that `is_wanted` accepts, oldest first.
    pub(crate) fn events_where(&self, is_wanted: impl Fn(&EventDetails) -> bool) -> Vec<EventDetails> {
        self.replica.events.all().into_iter().map(|event| event.details).filter(is_wanted).collect()
    }

    /// The terms with which those events were recorded.
    pub(crate) fn terms_where(&self, is_wanted: impl Fn(&EventDetails) -> bool) -> Vec<u64> {
        self.replica.events.all().iter().filter(|event| is_wanted(&event.details)).map(|event| event.term).collect()
    }

    /// The starts and failures of leadership transfers, oldest first.
    pub(crate) fn transfer_events(&self) -> Vec<EventDetails> {
        self.events_where(|it| matches!(it, EventDetails::Transferring { .. } | EventDetails::TransferFailed { .. }))
    }

    /// The replica to which Raft is handing over. If there is none, this writes an entry.
    pub(crate) async fn successor_in_raft(&self) -> Option<ReplicaId> {
        let nothing = LogCommand::encode(&Command::new(Vec::<Operation>::new()));
        let error = in_time(self.node.view.raft.client_write(nothing)).await.err()?;
        Some(error.forward_to_leader()?.leader_id?.replica)
    }

    /// Wins a later term, which is the only way to end a transfer.
    pub(crate) async fn lead_again(&self) {
        let view = &self.node.view;
        let request = TransferLeaderRequest::new(self.depose().await, view.raft_id(), None);
        let _ = in_time(view.raft.handle_transfer_leader(request)).await.unwrap();
        wait_until("the replica leads again", || self.node.admit().is_ok()).await;
    }

    /// Replica 1 starts the next term, and makes these replicas and this one the members. Those that are no `voters`
    /// are learners. Returns its vote.
    pub(super) async fn be_led_among(&self, others: &[(ReplicaId, SocketAddr)], voters: &[ReplicaId]) -> Vote {
        let view = &self.node.view;
        let own = self.config.replica(LEADER).unwrap();
        // The fakes have no admin API. The service listener responds to such requests with an error.
        let member = |peers: String| Member { peers, admin: own.service.to_string(), ..Member::default() };
        let members = others.iter().map(|(id, address)| (*id, address.to_string()));
        let members = members.chain([(LEADER, own.peers.to_string())]);
        let members = BTreeMap::from_iter(members.map(|(id, peers)| (RaftId::initial(id), member(peers))));
        let membership = Membership::new(vec![voters.iter().copied().map(RaftId::initial).collect()], members).unwrap();

        let vote = self.depose().await;
        let prev_log_id = self.replica.log.bounds().last;
        let log_id = log_id(vote.leader_id.term, prev_log_id.unwrap().index + 1);
        let entries = vec![Entry { log_id, payload: EntryPayload::Membership(membership) }];
        let append = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None };
        in_time(view.raft.append_entries(append)).await.unwrap().unwrap();
        wait_until("the members have changed", || *view.membership().log_id() == Some(log_id)).await;
        vote
    }

    /// Starts a fake that is not a member yet.
    pub(super) async fn start_fake(&self, id: ReplicaId) -> Follower {
        Follower::start(RaftId::initial(id), listen().await, &self.config, &self.empty)
    }

    /// Opens a link from replica 1, which is a sign of life. Dropping the result closes it.
    pub(super) async fn hear_from_first(&self) -> impl Sized + use<> {
        let address = self.config.replica(LEADER).unwrap().peers.to_string();
        let mut dialer =
            Dialer::new(Connector::default(), tls::Identity::Replica(1), tls::Identity::Replica(LEADER), address);
        let hello = PeerHello { from: RaftId::initial(1), to: self.node.view.raft_id(), kind: LinkKind::Control };
        dialer.dial(hello, Some(&CLUSTER.parse().unwrap())).await.unwrap()
    }

    /// Follows a replica 1 whose log ends where this replica's does, until the result is dropped.
    pub(crate) async fn follow_idle_leader(&self) -> impl Sized + use<> {
        self.follow_leader_that(Arc::new(|| true)).await
    }

    /// Like [`Self::follow_idle_leader`], but a request for the leader's log index fails unless it `confirms`.
    pub(crate) async fn follow_leader_that(&self, confirms: Arc<dyn Fn() -> bool + Send + Sync>) -> impl Sized + use<> {
        let listener = listen().await;
        let leader = self.follow(&listener.local_addr().unwrap().to_string()).await;
        let last = self.state.applied_index();
        let data = serde_json::json!({"data": {"cluster_id": CLUSTER, "index": last, "last": last}});
        let response = move || {
            let refusal = ApiFailure::new(ErrorKind::NoQuorum, "no quorum");
            std::future::ready(if confirms() { Ok(axum::Json(data.clone())) } else { Err(refusal) })
        };
        let routes = axum::Router::new().route("/admin/read-index", axum::routing::get(response));
        tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
        leader
    }
}
