//! Maintains a link to every replica, for a frontend or the catalog, and checks their health over it.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{
    ClusterId, ReplicaId,
    api::ServiceAddress,
    config::ClusterConfig,
    internal::{ClientHello, ToReplica},
};
use bazaar_shop::codec::Extensible;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinSet};

use super::{Dialer, LinkSender, directory::Directory};
use crate::{
    client::CallError,
    process::{clock::ticks, start::Replaced},
    security::tls::{Connector, Identity},
};

/// How long a stopping frontend waits for the replicas to close their links. It is short, because a silent replica
/// delays shutdown by this long.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// The links of a frontend or the catalog to all replicas, and the [`Directory`] that their reports keep up to date.
pub struct Replicas {
    own: Identity,
    connector: Connector,
    check_every: Duration,
    directory: watch::Sender<Directory>,
    lost_leader_at: Mutex<Option<Instant>>,
    links: Mutex<BTreeMap<ReplicaId, LinkSender<ToReplica>>>,
    /// The address of a frontend's public listener, which it advertises to the replicas. `None` in the catalog, and in
    /// a frontend that is stopping.
    public: Mutex<Option<SocketAddr>>,
}

impl Replicas {
    /// Prepares the links to the configured replicas; [`Self::run`] opens them. `cluster` is this process's cluster, if
    /// known. A frontend passes the address of its `public` listener, and the catalog passes `None`.
    pub fn new(
        config: &ClusterConfig,
        connector: Connector,
        cluster: Option<ClusterId>,
        public: Option<SocketAddr>,
    ) -> Arc<Self> {
        let configured = config
            .replicas
            .iter()
            .map(|replica| ServiceAddress { id: replica.id, service: replica.service.to_string() });
        Arc::new(Self {
            own: if public.is_some() { Identity::Frontend } else { Identity::Catalog },
            connector,
            check_every: Duration::from_millis(config.frontend.health_check_interval_ms),
            directory: watch::Sender::new(Directory::new(configured, cluster)),
            lost_leader_at: Mutex::new(Some(Instant::now())),
            links: Mutex::default(),
            public: Mutex::new(public),
        })
    }

    /// Returns what is known about the replicas now. The result holds a lock, so do not keep it across an await.
    pub fn directory(&self) -> watch::Ref<'_, Directory> {
        self.directory.borrow()
    }

    /// Returns a receiver that is notified of every directory update.
    pub fn watch(&self) -> watch::Receiver<Directory> {
        self.directory.subscribe()
    }

    /// The cluster of this process; `None` until it has found a leader. It never changes afterwards.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.directory().cluster().cloned()
    }

    /// Waits until [`Self::cluster`] is known.
    pub async fn joined(&self) -> ClusterId {
        // Waiting cannot fail, because `self` keeps the sender of the channel alive.
        let _ = self.watch().wait_for(|directory| directory.cluster().is_some()).await;
        self.cluster().expect("it has just been set")
    }

    /// Returns the link that carries operations to the replica `id`, if it is open.
    pub fn link(&self, id: ReplicaId) -> Option<LinkSender<ToReplica>> {
        self.links.lock().get(&id).filter(|link| link.is_open()).cloned()
    }

    /// The time since this process started or lost its leader; `None` if it has one.
    pub fn leaderless_for(&self) -> Option<Duration> {
        self.lost_leader_at.lock().map(|at| at.elapsed())
    }

    /// The round trip to the farthest replica.
    pub fn longest_round_trip(&self) -> Duration {
        self.links.lock().values().filter_map(LinkSender::round_trip).max().unwrap_or_default()
    }

    /// Keeps the links open and health-checks the replicas. Returns only if a restored cluster replaces the current
    /// one, in which case the process must restart.
    pub async fn run(self: &Arc<Self>) -> Replaced {
        let mut directory = self.watch();
        tokio::select! {
            never = self.for_each(|id, dialer| Arc::clone(self).stay_connected(id, dialer)) => match never {},
            never = self.check_health() => match never {},
            Ok(directory) = directory.wait_for(|directory| directory.successor().is_some()) => {
                Replaced { successor: directory.successor().expect("it has just been found").clone() }
            }
        }
    }

    /// Runs one task for each replica in the directory, which `start` creates from the replica's id and a dialer for
    /// it. A task is aborted when its replica is removed, and replaced when the replica's address changes. Never
    /// returns.
    pub async fn for_each<F>(&self, start: impl Fn(ReplicaId, Dialer) -> F) -> Infallible
    where
        F: Future<Output = Infallible> + Send + 'static,
    {
        let mut directory = self.watch();
        let mut tasks = JoinSet::new();
        let mut running = BTreeMap::new();
        loop {
            let listed: Vec<(ReplicaId, String)> =
                directory.borrow_and_update().addresses().map(|(id, address)| (id, address.to_owned())).collect();
            // Abort the tasks whose (id, address) pair is no longer listed. Then start a task for each new pair.
            running.retain(|replica, task: &mut tokio::task::AbortHandle| {
                if !listed.contains(replica) {
                    task.abort();
                }
                listed.contains(replica)
            });
            for replica in listed {
                running.entry(replica).or_insert_with_key(|(id, address)| {
                    let dialer = Dialer::new(self.connector.clone(), self.own, Identity::Replica(*id), address.clone());
                    tasks.spawn(start(*id, dialer))
                });
            }
            tokio::select! {
                _ = directory.changed() => {}
                Some(Err(error)) = tasks.join_next() => if error.is_panic() {
                    std::panic::resume_unwind(error.into_panic());
                },
            }
        }
    }

    /// Keeps a link to one replica open, and records its reports and failures in the directory.
    async fn stay_connected(self: Arc<Self>, id: ReplicaId, mut dialer: Dialer) -> Infallible {
        loop {
            let error = match dialer.dial(ClientHello { wants_status: true }, self.cluster().as_ref()).await {
                Ok(mut link) => {
                    self.note_address(&link);
                    self.links.lock().insert(id, link.sender());
                    link.offer(&self.health_check());
                    while let Some((Extensible(report), _)) = link.receive().await {
                        self.update(|directory| directory.reported(id, link.cluster(), report));
                        // This link was opened before the process knew its cluster, and leads to a different cluster.
                        // Close it.
                        if self.cluster().is_some_and(|own| own != *link.cluster()) {
                            break;
                        }
                    }
                    CallError::Broken("the connection closed".into())
                }
                Err(error) => error,
            };
            self.update(|directory| directory.failed(id, error));
        }
    }

    /// Asks every replica for its status, from the highest id down. Replicas also push changes.
    async fn check_health(&self) -> Infallible {
        let mut ticks = ticks(self.check_every);
        let mut was_unreachable = Vec::new();
        let mut checks_in_a_row = 0;
        loop {
            ticks.tick().await;
            let ids: Vec<ReplicaId> = self.directory().addresses().map(|(id, _)| id).collect();
            for id in ids {
                let Some(link) = self.link(id) else { continue };
                if link.is_silent() {
                    self.update(|directory| directory.failed(id, CallError::Timeout));
                }
                link.offer(&self.health_check());
            }
            self.ask_for_a_reachable_leader(&mut was_unreachable, &mut checks_in_a_row);
        }
    }

    /// If a frontend cannot reach the leader but a follower can, the frontend asks that follower to take over. It waits
    /// for two such checks in a row, because a follower needs a moment to notice that its leader is gone. The arguments
    /// keep the result of the previous check, and how often it has been the same.
    fn ask_for_a_reachable_leader(
        &self,
        was_unreachable: &mut Vec<(ReplicaId, ReplicaId)>,
        checks_in_a_row: &mut usize,
    ) {
        let unreachable =
            if self.own == Identity::Frontend { self.directory().unreachable_leader() } else { Vec::new() };
        *checks_in_a_row = if unreachable == *was_unreachable { *checks_in_a_row + 1 } else { 1 };
        *was_unreachable = unreachable;
        // It asks the followers round-robin, because one of them may be unable to lead.
        if *checks_in_a_row >= 2
            && let Some(&(follower, leader)) =
                was_unreachable.get((*checks_in_a_row - 2) % was_unreachable.len().max(1))
            && let Some(link) = self.link(follower)
        {
            if *checks_in_a_row == 2 {
                tracing::warn!(leader, "cannot reach the leader, but replica {follower} can; asking it to take over");
            }
            // This is only a request. The current leader decides, because other frontends may still reach it.
            link.offer(&ToReplica::Lead);
        }
    }

    /// Builds the message that asks a replica for its status. It also carries the warnings of this process and, for a
    /// frontend, its public address.
    fn health_check(&self) -> ToReplica {
        ToReplica::CheckHealth {
            frontend: self.public(),
            warnings: crate::telemetry::warnings::all(),
            fingerprints: crate::security::agreement::own(),
        }
    }

    /// The address a frontend advertises for its public listener. If the listener is bound to `0.0.0.0` or to loopback,
    /// the address of this host is used once it is known, so that frontends on different hosts can be distinguished.
    pub fn public(&self) -> Option<SocketAddr> {
        *self.public.lock()
    }

    /// Replaces `0.0.0.0` and `127.0.0.1` in [`Self::public`] with the address from which this host reaches a replica.
    fn note_address(&self, link: &LinkSender<ToReplica>) {
        if let Some(public) = self.public.lock().as_mut()
            && let Some(local) = link.local_ip()
            && (public.ip().is_unspecified() || (public.ip().is_loopback() && !local.is_loopback()))
        {
            public.set_ip(local);
        }
    }

    /// Changes the directory, notifies its watchers, and logs if the leader was found or lost.
    fn update(&self, change: impl FnOnce(&mut Directory)) {
        self.directory.send_modify(|directory| {
            let before = directory.leader().map(|(id, _)| id);
            change(directory);
            match directory.leader() {
                Some((replica, report)) if before != Some(replica) => {
                    tracing::info!(replica, term = report.term, "found the leader");
                    *self.lost_leader_at.lock() = None;
                    if let Some(link) = self.link(replica).filter(|_| self.own == Identity::Frontend) {
                        let checks = directory.health_checks(|id| self.link(id).is_some_and(|link| link.is_awaited()));
                        link.send(&ToReplica::Found { term: report.term, checks }, None);
                    }
                }
                None if before.is_some() => {
                    tracing::info!(replica = before, "lost the leader; checking the others");
                    *self.lost_leader_at.lock() = Some(Instant::now());
                }
                _ => {}
            }
        });
    }

    /// Tells the replicas that this frontend is stopping, and waits for them to close their links.
    pub async fn leave(&self) {
        // Clear the public address first. Otherwise a link that opens later would advertise this frontend again.
        *self.public.lock() = None;
        let links: Vec<_> = self.links.lock().values().cloned().collect();
        for link in &links {
            link.send(&ToReplica::Leave, None);
        }
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, join_all(links.iter().map(LinkSender::closed))).await;
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{
        internal::{Shared, StatusReport},
        status::events::{CheckResult, HealthCheck},
    };
    use futures::poll;
    use tokio::sync::oneshot;

    use super::*;
    use crate::{
        link::{
            Link,
            directory::tests::{addresses, following, leading},
            tests::{over, replica, unconnected},
        },
        security::agreement,
        telemetry::warnings::{self, Topic},
        testing::{alone, wait_until},
    };

    const FRONTEND: Option<&str> = Some("0.0.0.0:8080");
    const CATALOG: Option<&str> = None;

    /// Knows the replicas 1 to 3. Nothing is dialed.
    fn replicas(public: Option<&str>) -> Arc<Replicas> {
        let replica = |id| {
            let host = format!("replica-{id}");
            format!("[[replica]]\nid = {id}\nservice = '{host}:1'\npeers = '{host}:2'\nadmin = '{host}:3'\n")
        };
        let config =
            ClusterConfig::parse(&([1, 2, 3].map(replica).concat() + "[frontend]\nhealth_check_interval_ms = 350"))
                .unwrap();
        Replicas::new(&config, Connector::default(), None, public.map(|address| address.parse().unwrap()))
    }

    fn report(replicas: &Replicas, id: ReplicaId, report: StatusReport) {
        replicas.update(|directory| directory.reported(id, &"a".parse().unwrap(), report));
    }

    /// Both ends of a link to a replica, in memory.
    struct Wire {
        near: Link<ToReplica, ()>,
        far: Link<(), ToReplica>,
    }

    impl Wire {
        fn to(replicas: &Replicas, id: ReplicaId) -> Self {
            let (near, far) = tokio::io::duplex(4_096);
            let wire = Self { near: over(near), far: over(far) };
            replicas.links.lock().insert(id, wire.near.sender());
            wire
        }

        /// The messages since the last call.
        async fn sent(&mut self) -> Vec<ToReplica> {
            drop(self.near.call(|to| ToReplica::Read(Vec::new(), to), None));
            let mut messages = Vec::new();
            loop {
                match self.far.receive().await.unwrap().0 {
                    ToReplica::Read(..) => return messages,
                    message => messages.push(message),
                }
            }
        }
    }

    #[tokio::test]
    async fn a_frontend_tells_each_new_leader_once_how_it_found_it() {
        use CheckResult::{Leader, Silent, StaleLeader};
        for public in [FRONTEND, CATALOG] {
            let replicas = replicas(public);
            let [mut new, hung, _stale] = [3, 2, 1].map(|id| Wire::to(&replicas, id));
            hung.near.shared.pulse.lock().pinged(Instant::now());
            for (id, term) in [(1, 4), (2, 5), (3, 6), (3, 6), (3, 6)] {
                report(&replicas, id, leading(id, term));
            }
            let checks = [(3, Leader, 6), (2, Silent, 5), (1, StaleLeader, 4)]
                .map(|(replica, result, term)| HealthCheck { replica, result, term });
            let found = ToReplica::Found { term: 6, checks: checks.into() };
            assert_eq!(new.sent().await, Vec::from_iter(public.and(Some(found))));
        }
    }

    #[test]
    fn the_time_without_a_leader_counts_from_the_start_or_from_its_loss() {
        let replicas = replicas(FRONTEND);
        let hour = Duration::from_hours(1);
        assert!(replicas.leaderless_for().is_some());
        let second = Duration::from_secs(1);
        *replicas.lost_leader_at.lock() = Some(Instant::now() - second);
        assert!(replicas.leaderless_for() >= Some(second));
        let marked = Some(Instant::now() + hour);
        *replicas.lost_leader_at.lock() = marked;
        report(&replicas, 1, following(3, 5));
        assert_eq!(*replicas.lost_leader_at.lock(), marked, "a report does not restart the time");
        report(&replicas, 3, leading(3, 5));
        assert_eq!(replicas.leaderless_for(), None);
        replicas.update(|directory| directory.failed(3, CallError::Refused));
        assert!(replicas.leaderless_for().is_some());
    }

    #[tokio::test]
    async fn the_longest_round_trip_is_that_of_the_farthest_open_link() {
        let replicas = replicas(FRONTEND);
        assert_eq!(replicas.longest_round_trip(), Duration::ZERO);
        let links = [(1, 20), (2, 70), (3, 40)].map(|(id, ms)| {
            let link = unconnected(None);
            link.shared.pulse.lock().measured(Duration::from_millis(ms));
            replicas.links.lock().insert(id, link.sender());
            link
        });
        assert_eq!(replicas.longest_round_trip(), Duration::from_millis(70));
        links[1].close();
        assert_eq!(replicas.longest_round_trip(), Duration::from_millis(40));
    }

    #[tokio::test]
    async fn from_the_second_check_a_frontend_asks_the_followers_of_an_unreachable_leader_in_turn() {
        for (public, expected) in [(FRONTEND, [&[][..], &[2], &[1], &[2], &[], &[1], &[1]]), (CATALOG, [&[][..]; 7])] {
            let replicas = replicas(public);
            let mut wires = [1, 2].map(|id| (id, Wire::to(&replicas, id)));
            report(&replicas, 1, following(3, 5));
            report(&replicas, 2, following(3, 5));
            replicas.update(|directory| directory.failed(3, CallError::Timeout));
            let mut was_unreachable = Vec::new();
            let mut checks_in_a_row = 0;
            for (check, expected) in expected.into_iter().enumerate() {
                if check == 4 {
                    replicas.update(|directory| directory.failed(2, CallError::Refused));
                }
                replicas.ask_for_a_reachable_leader(&mut was_unreachable, &mut checks_in_a_row);
                let mut asked: Vec<ReplicaId> = Vec::new();
                for (id, wire) in &mut wires {
                    if wire.sent().await == [ToReplica::Lead] {
                        asked.push(*id);
                    }
                }
                assert_eq!(asked, expected, "check {check}");
            }
        }
    }

    #[tokio::test]
    async fn health_checks_give_up_a_silent_leader_and_ask_its_follower_to_lead() {
        let mut replicas = replicas(FRONTEND);
        assert_eq!(replicas.check_every, Duration::from_millis(350));
        Arc::get_mut(&mut replicas).unwrap().check_every = Duration::from_millis(5);
        let mut follower = Wire::to(&replicas, 1);
        let silent = unconnected(None);
        while !silent.is_silent() {
            silent.shared.pulse.lock().pinged(Instant::now());
        }
        replicas.links.lock().insert(3, silent.sender());
        report(&replicas, 1, following(3, 5));
        report(&replicas, 3, leading(3, 5));
        let messages = async {
            let mut next = async || follower.far.receive().await.unwrap().0;
            [next().await, next().await, next().await]
        };
        tokio::select! {
            never = replicas.check_health() => match never {},
            messages = messages => {
                use ToReplica::{CheckHealth, Lead};
                assert!(matches!(messages, [CheckHealth { .. }, CheckHealth { .. }, Lead]), "{messages:?}");
            }
        }
        assert_eq!(replicas.directory().unreachable_leader(), [(1, 3)]);
        replicas.update(|directory| directory.failed(2, CallError::Refused));
        let why = replicas.directory().why_no_leader().message;
        assert!(why.contains("replica 3: timeout"), "{why}");
    }

    #[tokio::test]
    async fn a_frontend_advertises_the_address_of_its_host_unless_its_own_says_more() {
        for (public, local, expected) in [
            ("0.0.0.0:80", "127.0.0.1", "127.0.0.1:80"),
            ("127.0.0.1:80", "192.0.2.1", "192.0.2.1:80"),
            ("127.0.0.2:80", "127.0.0.1", "127.0.0.2:80"),
            ("192.0.2.2:80", "192.0.2.1", "192.0.2.2:80"),
        ] {
            let replicas = replicas(Some(public));
            replicas.note_address(&unconnected(local.parse().ok()));
            assert_eq!(replicas.public(), expected.parse().ok());
        }
    }

    #[test]
    fn a_health_check_has_the_warnings_and_the_fingerprints_of_its_process() {
        alone(async || {
            warnings::set(Topic::File, "a", Some("it is broken".into()));
            agreement::note(Shared::Tokens, b"a");
            let warnings = vec!["it is broken".into()];
            let expected = ToReplica::CheckHealth { frontend: None, warnings, fingerprints: agreement::own() };
            assert_eq!(replicas(CATALOG).health_check(), expected);
        });
    }

    #[tokio::test]
    async fn a_stopping_frontend_says_so_and_waits_for_its_links_to_close() {
        let replicas = replicas(FRONTEND);
        let mut wire = Wire::to(&replicas, 1);
        let mut leaving = std::pin::pin!(replicas.leave());
        assert!(poll!(&mut leaving).is_pending());
        assert_eq!((wire.sent().await, replicas.public()), (vec![ToReplica::Leave], None));
        assert!(replicas.link(1).is_some());
        wire.near.close();
        assert!(poll!(&mut leaving).is_ready() && replicas.link(1).is_none());
    }

    #[tokio::test]
    async fn each_replica_has_one_task_which_ends_when_the_replica_moves_or_is_removed() {
        let replicas = replicas(FRONTEND);
        let tasks = Mutex::new(Vec::new());
        let start = |id, _| {
            let (task, running) = oneshot::channel::<Infallible>();
            tasks.lock().push((id, task));
            async { running.await.expect("the test keeps the sender") }
        };
        let running = || Vec::from_iter(tasks.lock().iter().map(|(id, task)| (*id, !task.is_closed())));
        let changes = async {
            wait_until("all have started", || running().len() == 3).await;
            report(&replicas, 3, StatusReport { voters: addresses(&[1, 3, 4]), ..leading(3, 5) });
            wait_until("the new replica has a task", || running().len() >= 4).await;
            let mut voters = addresses(&[1, 3]);
            voters[0].service = "moved:1".into();
            report(&replicas, 3, StatusReport { voters, ..leading(3, 5) });
            let mut expected = vec![(3, true), (2, true), (1, false), (4, false), (1, true)];
            wait_until("two tasks have ended", || running() == expected).await;
            report(&replicas, 3, leading(3, 5));
            expected.splice(4.., [(1, false), (1, true)]);
            wait_until("the replica has moved back", || running() == expected).await;
        };
        tokio::select! {
            never = replicas.for_each(start) => match never {},
            () = changes => {}
        }
    }

    #[tokio::test]
    async fn a_panic_in_the_task_of_one_replica_reaches_the_caller() {
        let start = |id, _| async move {
            assert!(id != 2, "for the test");
            std::future::pending().await
        };
        let caller = tokio::spawn(async move { replicas(FRONTEND).for_each(start).await });
        wait_until("the caller has ended", || caller.is_finished()).await;
        assert_eq!(caller.await.unwrap_err().into_panic().downcast_ref(), Some(&"for the test"));
    }

    #[tokio::test]
    async fn a_new_link_asks_for_the_status_at_once_and_is_closed_if_it_leads_to_another_cluster() {
        let (address, mut links) = replica(1, "b").await;
        let replicas = replicas(FRONTEND);
        let dialer = Dialer::new(Connector::default(), replicas.own, Identity::Replica(1), address);
        tokio::spawn(Arc::clone(&replicas).stay_connected(1, dialer));
        let (hello, mut link) = links.recv().await.unwrap();
        assert!(hello.from == Identity::Frontend && hello.details.wants_status);
        assert_eq!(hello.binary_version, bazaar_shop::version::NEWEST);
        let check = tokio::time::timeout(Duration::from_secs(60), link.receive()).await.unwrap().unwrap().0;
        let public = "127.0.0.1:8080".parse().ok();
        assert!(matches!(check, ToReplica::CheckHealth { frontend, .. } if frontend == public), "{check:?}");

        report(&replicas, 3, leading(3, 5));
        link.send(&Extensible(following(2, 9)), None);
        wait_until("the link closes", || !link.is_open()).await;
        assert_eq!(replicas.cluster().as_deref(), Some("a"));
    }
}
