//! What a frontend or the catalog knows about the replicas: which is the leader, and which cluster they belong to.
//!
//! [`Directory`] does no I/O. [`super::replicas`] passes it each status report and each failed link, and the directory
//! derives the leader from them, or the reason why there is none.
//!
//! A process joins one cluster and then ignores the replicas of any other. Otherwise replicas that were started on
//! empty disks could replace the real ones and resell what is already sold.

use std::{collections::BTreeMap, net::SocketAddr};

use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind, ReplicaId,
    api::{LOST_CLUSTER_HINT, Role, ServiceAddress},
    internal::StatusReport,
    status::events::{CheckResult, HealthCheck},
};

use super::handshake::wrong_cluster;
use crate::{client::CallError, security::tls::Identity};

#[derive(Debug, Clone)]
struct Replica {
    address: String,
    is_configured: bool,
    /// Whether the replica is a voter, according to the last leader to report. Until a leader reports, all configured
    /// replicas count as voters.
    is_voter: bool,
    /// The replica's cluster and its last report, or why its link failed. `None` until the first connection attempt
    /// finishes.
    health: Option<Result<(ClusterId, StatusReport), CallError>>,
}

/// The configured replicas, and those that were added to the cluster later.
#[derive(Debug, Clone)]
pub struct Directory {
    replicas: BTreeMap<ReplicaId, Replica>,
    /// The cluster that this process has joined. Once set, it never changes, and all stored reports are from this
    /// cluster.
    cluster: Option<ClusterId>,
}

impl Directory {
    /// Creates a directory of the configured replicas. If `cluster` is `None`, the process joins the cluster of the
    /// first replica that reports itself as a ready leader.
    pub fn new(configured: impl IntoIterator<Item = ServiceAddress>, cluster: Option<ClusterId>) -> Self {
        let replicas = configured.into_iter().map(|ServiceAddress { id, service }| {
            (id, Replica { address: service, is_configured: true, is_voter: true, health: None })
        });
        Self { replicas: replicas.collect(), cluster }
    }

    /// The cluster that this process has joined, if any.
    pub fn cluster(&self) -> Option<&ClusterId> {
        self.cluster.as_ref()
    }

    /// The id and service address of each replica, highest id first.
    pub fn addresses(&self) -> impl Iterator<Item = (ReplicaId, &str)> {
        self.replicas.iter().rev().map(|(id, replica)| (*id, replica.address.as_str()))
    }

    /// The service address of a replica, as `host:port`.
    pub fn address(&self, id: ReplicaId) -> Option<&str> {
        Some(&self.replicas.get(&id)?.address)
    }

    /// Records the status reported by a replica of `cluster`.
    pub fn reported(&mut self, id: ReplicaId, cluster: &ClusterId, report: StatusReport) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        // A replica confirms its cluster by reporting that it is a ready leader.
        let confirms = leads(&report);
        replica.health = Some(Ok((cluster.clone(), report)));
        // A process without a cluster joins that of the first ready leader, because only a leader proves that its
        // cluster has a quorum. Any other replica may be left over from an earlier cluster.
        if confirms && self.cluster.is_none() {
            self.cluster = Some(cluster.clone());
        }
        self.forget_other_clusters();
        self.follow_members(id);
    }

    /// Records that the link to a replica has failed or is silent, and forgets the replica's last report.
    pub fn failed(&mut self, id: ReplicaId, error: CallError) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.health = Some(Err(error));
        }
    }

    /// Replaces each report from a replica of another cluster with the error `wrong_cluster`.
    fn forget_other_clusters(&mut self) {
        let Some(own) = &self.cluster else { return };
        for (id, replica) in &mut self.replicas {
            if let Some(Ok((cluster, _))) = &replica.health
                && cluster != own
            {
                replica.health = Some(Err(CallError::Api(wrong_cluster(Identity::Replica(*id), cluster, own))));
            }
        }
    }

    /// Updates the list of replicas from the last report of `reporter`, because membership may have changed since the
    /// configuration was written. Only the leader's report can remove a replica or change an address.
    fn follow_members(&mut self, reporter: ReplicaId) {
        let Some(report) = self.report(reporter).cloned() else { return };
        let new = |voter: &ServiceAddress| Replica {
            address: voter.service.clone(),
            is_configured: false,
            is_voter: true,
            health: None,
        };
        if self.leader().is_none_or(|(leader, _)| leader != reporter) {
            // A follower's list can be stale, so it only adds the leader that it follows.
            if let Some(leader) = report.voters.iter().find(|voter| Some(voter.id) == report.leader) {
                self.replicas.entry(leader.id).or_insert_with(|| new(leader));
            }
            return;
        }
        // The report is the leader's, so its list of voters replaces ours.
        for replica in self.replicas.values_mut() {
            replica.is_voter = false;
        }
        for voter in &report.voters {
            let replica = self.replicas.entry(voter.id).or_insert_with(|| new(voter));
            replica.is_voter = true;
            replica.address.clone_from(&voter.service);
        }
        self.replicas.retain(|id, replica| replica.is_voter || replica.is_configured || *id == reporter);
    }

    /// Returns the last status report of a replica, or `None` if the replica is unknown, has not reported yet, or its
    /// link has failed.
    fn report(&self, id: ReplicaId) -> Option<&StatusReport> {
        let (_, report) = self.replicas.get(&id)?.health.as_ref()?.as_ref().ok()?;
        Some(report)
    }

    /// Returns the replica that reports itself as a ready leader, with its report. If several do, the highest term
    /// wins, then the highest id.
    pub fn leader(&self) -> Option<(ReplicaId, &StatusReport)> {
        let mut found: Option<(ReplicaId, &StatusReport)> = None;
        for (id, _) in self.addresses() {
            let Some(report) = self.report(id).filter(|report| leads(report)) else { continue };
            // An old leader that is hung or partitioned cannot retract its last report, so prefer the higher term.
            if found.is_none_or(|(_, earlier)| report.term > earlier.term) {
                found = Some((id, report));
            }
        }
        found
    }

    /// The latest result for each voter, highest id first. `is_awaited` says whether a replica owes a response.
    pub fn health_checks(&self, is_awaited: impl Fn(ReplicaId) -> bool) -> Vec<HealthCheck> {
        let leader = self.leader().map(|(id, _)| id);
        let check = |(&id, replica): (&ReplicaId, &Replica)| {
            let result = match &replica.health {
                None | Some(Err(CallError::Timeout)) => CheckResult::Silent,
                Some(Err(CallError::Refused | CallError::Broken(_))) => CheckResult::Down,
                Some(Err(CallError::Untrusted(_) | CallError::Api(_))) => CheckResult::Rejected,
                Some(Ok((_, report))) => match report.role {
                    Role::Leader if leader == Some(id) => CheckResult::Leader,
                    // A hung leader is replaced before its link times out, and its last report is from before that.
                    Role::Leader if is_awaited(id) => CheckResult::Silent,
                    Role::Leader => CheckResult::StaleLeader,
                    Role::Candidate => CheckResult::Candidate,
                    Role::Follower | Role::Learner | Role::Joining => CheckResult::Follower,
                },
            };
            HealthCheck { replica: id, result, term: self.report(id).map_or(0, |report| report.term) }
        };
        self.voters().rev().map(check).collect()
    }

    /// Detects that this process cannot reach the leader although followers can. Returns the ids of each such follower
    /// and of the leader, in that order.
    pub fn unreachable_leader(&self) -> Vec<(ReplicaId, ReplicaId)> {
        if self.leader().is_some() {
            return Vec::new();
        }
        let with_leader = |(id, _)| {
            let leader = self.report(id).filter(|report| report.role == Role::Follower && report.ready)?.leader?;
            matches!(self.replicas.get(&leader)?.health, Some(Err(_))).then_some((id, leader))
        };
        self.addresses().filter_map(with_leader).collect()
    }

    /// Whether so many voters are known to be down or without a working leader that the rest cannot form a quorum.
    pub fn rules_out_a_leader(&self) -> bool {
        let may_work_unseen = |replica: &Replica| match &replica.health {
            Some(Ok(_) | Err(CallError::Refused)) => false,
            // A replica without data says so. Any other rejection may affect only this process.
            Some(Err(CallError::Api(error))) => error.kind != ErrorKind::MembershipConflict,
            // Two processes on the same host cannot be partitioned.
            _ => !replica.address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback()),
        };
        let unseen = self.voters().filter(|(_, replica)| may_work_unseen(replica)).count();
        self.leader().is_none() && self.unreachable_leader().is_empty() && unseen <= self.voters().count() / 2
    }

    /// Returns the cluster that replaced this process's cluster, if any. Most voters must belong to it, it must have
    /// been restored later than ours, and ours must have no leader.
    ///
    /// Only an operator can restore a cluster. Any other new cluster may be an accident, such as empty disks or a
    /// forgotten directory, and would resell what is already sold.
    pub fn successor(&self) -> Option<&ClusterId> {
        let own = self.cluster.as_ref()?;
        // Wait until our own cluster has no leader. Its leader needs a moment to notice that the quorum is gone, and a
        // process that restarted in that window would rejoin the old cluster.
        self.other_cluster().filter(|cluster| cluster.is_restored_after(own) && self.leader().is_none())
    }

    /// Returns the id of another cluster if a majority of voters report that they belong to it.
    fn other_cluster(&self) -> Option<&ClusterId> {
        let clusters = || self.rejections().filter_map(|error| error.cluster_id.as_ref());
        clusters().find(|cluster| clusters().filter(|other| other == cluster).count() > self.voters().count() / 2)
    }

    /// Iterates over the voters and their ids.
    fn voters(&self) -> impl DoubleEndedIterator<Item = (&ReplicaId, &Replica)> {
        self.replicas.iter().filter(|(_, replica)| replica.is_voter)
    }

    /// The voters without a link, each with the reason.
    fn failures(&self) -> impl Iterator<Item = (ReplicaId, &CallError)> {
        self.voters().filter_map(|(id, replica)| Some((*id, replica.health.as_ref()?.as_ref().err()?)))
    }

    /// The errors from voters that rejected the handshake.
    fn rejections(&self) -> impl Iterator<Item = &ApiError> {
        self.failures().filter_map(|(_, error)| if let CallError::Api(error) = error { Some(error) } else { None })
    }

    /// Returns a message for the operator if waiting will not produce a leader: the replicas have no data, belong to
    /// another cluster, or reject this process.
    pub fn persistent_problem(&self) -> Option<String> {
        if self.leader().is_some() || self.successor().is_some() {
            return None;
        }
        let total = self.voters().count();
        // A replica without data waits to join a cluster, and rejects links with `membership_conflict`.
        let are_empty = self.rejections().filter(|error| error.kind == ErrorKind::MembershipConflict).count() == total;
        match (&self.cluster, self.other_cluster()) {
            (None, _) if are_empty => Some("the cluster is not initialized; if it is new, run 'bazaar init'".into()),
            (Some(own), _) if are_empty => {
                Some(format!("no replica has the data of cluster {own}; {LOST_CLUSTER_HINT}"))
            }
            (Some(own), Some(other)) => {
                Some(format!("the replicas belong to cluster {other}, not to {own}; {LOST_CLUSTER_HINT}"))
            }
            _ if self.failures().filter(|(_, error)| error.needs_operator()).count() > total / 2 => Some(format!(
                "most replicas reject this process{}; check its release, the certificates and the configuration",
                self.failure_details()
            )),
            _ => None,
        }
    }

    /// Lists the voters without a link and the reasons, in parentheses, for the end of an error message. Empty if there
    /// are none.
    fn failure_details(&self) -> String {
        let failures: Vec<String> = self.failures().map(|(id, error)| format!("replica {id}: {error}")).collect();
        if failures.is_empty() { String::new() } else { format!(" ({})", failures.join(", ")) }
    }

    /// Builds the error that clients get while there is no [`Self::leader`]. Its kind is `no_quorum` if too few
    /// replicas are reachable, and `no_leader` if there is another cause or an operator must intervene.
    pub fn why_no_leader(&self) -> ApiError {
        if let Some(problem) = self.persistent_problem() {
            return ApiError::new(ErrorKind::NoLeader, problem);
        }
        let total = self.voters().count();
        let quorum = total / 2 + 1;
        let reachable = self.voters().filter(|(id, _)| self.report(**id).is_some()).count();
        let (kind, reason) = if reachable < quorum {
            (ErrorKind::NoQuorum, format!("{reachable} of {total} replicas reachable, need {quorum}"))
        } else if let Some((_, leader)) = self.unreachable_leader().first() {
            (ErrorKind::NoLeader, format!("replica {leader} leads, but this process cannot reach it"))
        } else {
            (ErrorKind::NoLeader, format!("no leader yet, {reachable} of {total} replicas reachable"))
        };
        ApiError::new(kind, format!("{reason}{}; try again", self.failure_details()))
    }
}

/// Whether a replica reports that it is the leader and is ready for requests.
fn leads(report: &StatusReport) -> bool {
    report.role == Role::Leader && report.ready
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn addresses(ids: &[ReplicaId]) -> Vec<ServiceAddress> {
        ids.iter().map(|id| ServiceAddress { id: *id, service: format!("replica-{id}:1") }).collect()
    }

    fn three() -> Directory {
        Directory::new(addresses(&[1, 2, 3]), None)
    }

    pub(crate) fn leading(id: ReplicaId, term: u64) -> StatusReport {
        StatusReport {
            role: Role::Leader,
            leader: Some(id),
            term,
            ready: true,
            is_stalled: false,
            no_space: false,
            quorum_ack_age_ms: Some(1),
            cluster_version: 1,
            voters: addresses(&[1, 2, 3]),
        }
    }

    pub(crate) fn following(leader: ReplicaId, term: u64) -> StatusReport {
        StatusReport { role: Role::Follower, ..leading(leader, term) }
    }

    fn leader(directory: &Directory) -> Option<ReplicaId> {
        directory.leader().map(|(id, _)| id)
    }

    fn ids(directory: &Directory) -> Vec<ReplicaId> {
        directory.addresses().map(|(id, _)| id).collect()
    }

    #[test]
    fn replicas_are_checked_from_the_highest_id_down() {
        assert_eq!(ids(&three()), [3, 2, 1]);
    }

    #[test]
    fn only_the_leader_changes_the_address_of_a_replica() {
        let mut directory = three();
        let mut voters = addresses(&[1, 2, 3]);
        voters[0].service = "moved:1".into();
        directory.reported(2, &"a".parse().unwrap(), StatusReport { voters: voters.clone(), ..following(3, 5) });
        assert_eq!(directory.address(1), Some("replica-1:1"));
        directory.reported(3, &"a".parse().unwrap(), StatusReport { voters, ..leading(3, 5) });
        assert_eq!(directory.address(1), Some("moved:1"));
    }

    #[test]
    fn only_a_replica_that_confirms_it_counts_as_the_leader() {
        let mut directory = three();
        directory.reported(3, &"a".parse().unwrap(), following(2, 5));
        directory.reported(2, &"a".parse().unwrap(), StatusReport { ready: false, ..leading(2, 5) });
        assert_eq!(leader(&directory), None);
        assert_eq!(directory.cluster(), None);
        directory.reported(2, &"a".parse().unwrap(), leading(2, 5));
        assert_eq!(leader(&directory), Some(2));
        directory.failed(2, CallError::Refused);
        assert_eq!(leader(&directory), None, "a report ends with its link");
    }

    #[test]
    fn a_higher_term_replaces_a_silent_leader() {
        for (old, new) in [(3, 1), (1, 3)] {
            let mut directory = three();
            directory.reported(old, &"a".parse().unwrap(), leading(old, 5));
            directory.reported(new, &"a".parse().unwrap(), leading(new, 6));
            directory.reported(old, &"a".parse().unwrap(), leading(old, 5));
            assert_eq!(leader(&directory), Some(new));
            directory.reported(old, &"a".parse().unwrap(), leading(old, 6));
            assert_eq!(leader(&directory), Some(3), "in the same term, the highest id wins");
        }
    }

    #[test]
    fn a_process_moves_only_to_a_restored_majority_and_only_when_its_own_leader_is_gone() {
        for (other, successor) in [("restored-b", Some("restored-b")), ("b", None), ("restored-0", None)] {
            let mut directory = three();
            directory.reported(1, &other.parse().unwrap(), following(2, 9));
            directory.reported(3, &"restored-a".parse().unwrap(), leading(3, 5));
            directory.reported(
                2,
                &other.parse().unwrap(),
                StatusReport { voters: addresses(&[2, 7]), ..leading(2, 9) },
            );
            assert_eq!(directory.cluster().map(|cluster| &**cluster), Some("restored-a"));
            assert_eq!(leader(&directory), Some(3));
            assert_eq!(ids(&directory), [3, 2, 1]);
            assert_eq!(directory.successor(), None);
            directory.reported(3, &"restored-a".parse().unwrap(), StatusReport { ready: false, ..leading(3, 5) });
            assert_eq!(directory.successor().map(|id| &**id), successor);
            assert_eq!(directory.persistent_problem().is_some(), successor.is_none());
            directory.failed(1, CallError::Refused);
            assert_eq!(directory.successor(), None, "one replica is not a majority");
        }
    }

    #[test]
    fn the_list_follows_the_members() {
        let mut directory = three();
        let voters = addresses(&[2, 4, 5]);
        directory.reported(2, &"a".parse().unwrap(), StatusReport { voters: voters.clone(), ..following(4, 5) });
        assert_eq!(ids(&directory), [4, 3, 2, 1], "a follower adds only its leader");
        assert_eq!(directory.address(4), Some("replica-4:1"));
        directory.reported(4, &"a".parse().unwrap(), StatusReport { voters, ..leading(4, 5) });
        assert_eq!(ids(&directory), [5, 4, 3, 2, 1]);
        directory.reported(4, &"a".parse().unwrap(), StatusReport { voters: addresses(&[2, 4]), ..leading(4, 5) });
        assert_eq!(ids(&directory), [4, 3, 2, 1]);
        directory.failed(4, CallError::Timeout);
        assert!(directory.why_no_leader().message.starts_with("1 of 2 replicas reachable, need 2"));
    }

    #[test]
    fn the_error_says_why_there_is_no_leader() {
        let mut directory = three();
        for id in 1..=3 {
            directory.failed(id, CallError::Api(ApiError::new(ErrorKind::MembershipConflict, "not joined")));
        }
        assert!(directory.why_no_leader().message.contains("bazaar init"));
        directory.reported(1, &"a".parse().unwrap(), following(3, 5));
        directory.failed(2, CallError::Refused);
        directory.failed(3, CallError::Timeout);
        let error = directory.why_no_leader();
        assert_eq!(error.kind, ErrorKind::NoQuorum);
        let expected =
            "1 of 3 replicas reachable, need 2 (replica 2: connection refused, replica 3: timeout); try again";
        assert_eq!(error.message, expected);
        directory.reported(2, &"a".parse().unwrap(), following(3, 5));
        assert_eq!(directory.unreachable_leader()[0], (2, 3));
        assert!(directory.why_no_leader().message.starts_with("replica 3 leads, but this process cannot reach it"));
    }

    type Health = Result<StatusReport, CallError>;

    /// A directory of cluster `a` with these results for replicas 1, 2 and 3 on `host`.
    fn with_health(host: &str, health: [Health; 3]) -> Directory {
        let cluster: ClusterId = "a".parse().unwrap();
        let configured = (1..=3).map(|id| ServiceAddress { id, service: format!("{host}:{id}") });
        let mut directory = Directory::new(configured, Some(cluster.clone()));
        for (id, health) in (1..).zip(health) {
            match health {
                Ok(report) => directory.reported(id, &cluster, report),
                Err(error) => directory.failed(id, error),
            }
        }
        directory
    }

    fn electing() -> Health {
        Ok(StatusReport { role: Role::Candidate, leader: None, ready: false, ..leading(1, 6) })
    }

    fn rejecting(kind: ErrorKind) -> Health {
        Err(CallError::Api(ApiError::new(kind, "no")))
    }

    const DOWN: Health = Err(CallError::Refused);
    const SILENT: Health = Err(CallError::Timeout);

    #[test]
    fn a_leader_is_ruled_out_only_if_no_quorum_can_be_working_unseen() {
        let empty = || rejecting(ErrorKind::MembershipConflict);
        let forbidden = || rejecting(ErrorKind::Forbidden);
        for (host, health, is_ruled_out) in [
            ("far", [DOWN, DOWN, SILENT], true),
            ("far", [electing(), electing(), SILENT], true),
            ("far", [empty(), empty(), SILENT], true),
            ("127.0.0.1", [SILENT, SILENT, SILENT], true),
            ("far", [DOWN, SILENT, SILENT], false),
            ("192.0.2.1", [DOWN, SILENT, SILENT], false),
            ("127.0.0.1", [DOWN, forbidden(), forbidden()], false),
            ("far", [DOWN, DOWN, Ok(leading(3, 5))], false),
            ("far", [DOWN, Ok(following(3, 5)), SILENT], false),
        ] {
            let directory = with_health(host, health);
            assert_eq!(directory.rules_out_a_leader(), is_ruled_out, "{directory:?}");
        }
    }

    #[test]
    fn a_leader_is_unreachable_only_by_the_word_of_a_ready_follower_and_while_no_other_leads() {
        for (health, expected) in [
            ([Ok(following(3, 5)), Ok(following(3, 5)), SILENT], vec![(2, 3), (1, 3)]),
            ([Ok(StatusReport { ready: false, ..following(3, 5) }), DOWN, SILENT], vec![]),
            ([Ok(StatusReport { role: Role::Learner, ..following(3, 5) }), DOWN, SILENT], vec![]),
            ([Ok(following(3, 5)), Ok(leading(2, 6)), SILENT], vec![]),
        ] {
            let directory = with_health("far", health);
            assert_eq!(directory.unreachable_leader(), expected, "{directory:?}");
        }
    }

    #[test]
    fn the_health_checks_tell_the_leader_from_a_stale_and_a_hung_one() {
        use CheckResult::{Candidate, Down, Follower, Leader, Rejected, Silent, StaleLeader};
        let broken = Err(CallError::Broken("connection reset".into()));
        let untrusted = Err(CallError::Untrusted(rustls::CertificateError::UnknownIssuer.into()));
        let in_role = |role| Ok(StatusReport { role, ..following(3, 5) });
        for (health, expected) in [
            ([Ok(leading(1, 4)), Ok(leading(2, 5)), Ok(leading(3, 6))], [(Leader, 6), (Silent, 5), (StaleLeader, 4)]),
            ([DOWN, SILENT, rejecting(ErrorKind::Forbidden)], [(Rejected, 0), (Silent, 0), (Down, 0)]),
            ([DOWN, electing(), Ok(following(1, 5))], [(Follower, 5), (Candidate, 6), (Down, 0)]),
            ([broken, untrusted, SILENT], [(Silent, 0), (Rejected, 0), (Down, 0)]),
            ([in_role(Role::Learner), in_role(Role::Joining), DOWN], [(Down, 0), (Follower, 5), (Follower, 5)]),
        ] {
            let checks = with_health("far", health).health_checks(|id| id > 1);
            let expected =
                (1..=3).rev().zip(expected).map(|(replica, (result, term))| HealthCheck { replica, result, term });
            assert_eq!(checks, Vec::from_iter(expected));
        }
        let unchecked = [3, 2, 1].map(|replica| HealthCheck { replica, result: Silent, term: 0 });
        assert_eq!(three().health_checks(|_| false), unchecked);
    }

    #[test]
    fn a_problem_is_persistent_only_if_most_replicas_share_it_and_nobody_leads() {
        let empty = || rejecting(ErrorKind::MembershipConflict);
        let forbidden = || rejecting(ErrorKind::Forbidden);
        let of = |other: &str| {
            Err(CallError::Api(wrong_cluster(Identity::Replica(1), &other.parse().unwrap(), &"a".parse().unwrap())))
        };
        for (health, expected) in [
            (
                [empty(), empty(), empty()],
                format!("no replica has the data of cluster a; {LOST_CLUSTER_HINT}").as_str(),
            ),
            ([of("b"), of("b"), DOWN], &format!("the replicas belong to cluster b, not to a; {LOST_CLUSTER_HINT}")),
            ([of("b"), of("c"), DOWN], "most replicas reject this process (replica 1: "),
            ([forbidden(), forbidden(), forbidden()], "most replicas reject this process (replica 1: "),
            ([empty(), empty(), DOWN], "none"),
            ([forbidden(), DOWN, DOWN], "none"),
            ([forbidden(), forbidden(), Ok(leading(3, 5))], "none"),
        ] {
            let problem = with_health("far", health).persistent_problem().unwrap_or("none".into());
            assert!(problem.starts_with(expected), "{expected}: {problem}");
        }
        let error = with_health("far", [electing(), electing(), electing()]).why_no_leader();
        assert_eq!(error, ApiError::new(ErrorKind::NoLeader, "no leader yet, 3 of 3 replicas reachable; try again"));
    }

    #[test]
    fn a_leader_that_has_left_the_voters_stays_listed_until_the_next_one_reports() {
        let mut directory = three();
        let cluster = "a".parse().unwrap();
        directory.reported(1, &cluster, StatusReport { voters: addresses(&[1, 4]), ..following(4, 5) });
        assert!(directory.why_no_leader().message.starts_with("1 of 4 replicas reachable, need 3"));
        directory.reported(4, &cluster, leading(4, 5));
        assert_eq!(leader(&directory), Some(4));
        directory.reported(2, &cluster, StatusReport { voters: addresses(&[2, 9]), ..following(4, 5) });
        assert_eq!(ids(&directory), [4, 3, 2, 1], "a follower's list changes nothing");
        directory.reported(1, &cluster, leading(1, 6));
        assert_eq!(ids(&directory), [3, 2, 1]);
    }
}
