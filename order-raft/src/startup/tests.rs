//! Tests what a replica does before Raft runs: joining a cluster, opening its files, and repairing them.

use std::{fs, future::poll_fn, path::PathBuf, pin::pin, sync::Arc, time::Duration};

use anyhow::Result;
use axum::{
    Router,
    routing::{get, post},
};
use bazaar_protocol::{
    ErrorKind,
    api::{Data, Health, Role},
    config::ClusterConfig,
    internal::{ClientHello, JoinReply, RejoinReply},
    status::events::EventDetails,
};
use bazaar_runtime::{
    ApiFailure, Auth, CallError, Caller, HttpLimits, Tls,
    backup::Reader,
    link::Dialer,
    security::tls::{Connector, Identity as Process},
    serve,
    storage::data_dir::DataDir,
};
use futures::future::{join, join_all};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{
    Listeners, joining,
    repair::Corrupt,
    run::{open_state, open_stores},
    stopper::Stopper,
};
use crate::{
    backup::replacement::{STATE_PATH, StateRequest},
    http::restore::Restorer,
    membership::identity::Identity,
    metrics::tests::Gauges,
    node::tests::{WAIT_MAX, in_time},
    raft::{
        data_dir::{
            DATA_FORMAT, DATA_KIND, LOG_DIRECTORY, Part, REPLACEMENT_DIRECTORY, SYNC_MARK_FILE, copies, record_fault,
        },
        events::Events,
        fault::{Fault, FaultKind},
        log_store::{
            LogBounds, LogOwner, LogStore,
            test_entries::{blank, log_id},
        },
        types::{Entry, Member, RaftId},
    },
    state_machine::{
        ReplicatedState,
        tests::{apply_now, list_many, open_for_tasks},
    },
};

const OWN: RaftId = RaftId { replica: 1, incarnation: 5 };
const NO_LEADER: &str = "the repair is blocked until the other replicas have a leader";

/// Replica 1, before Raft runs.
struct Starting {
    data: PathBuf,
    config: ClusterConfig,
    tls: Tls,
    auth: Auth,
    restorer: Arc<Restorer>,
    listeners: Listeners,
    shutdown: CancellationToken,
}

async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

impl Starting {
    /// With a `leaders_cluster`, there is a replica 2 that leads it, and refuses to send its state. Otherwise replica 1
    /// is alone.
    async fn new(data: PathBuf, leaders_cluster: Option<&str>) -> Self {
        let section = |id, Listeners { service, peers, admin }: &Listeners| {
            let [service, peers, admin] = [service, peers, admin].map(|it| it.local_addr().unwrap());
            format!("[[replica]]\nid = {id}\nservice = '{service}'\npeers = '{peers}'\nadmin = '{admin}'\n")
        };
        let bind = async || Listeners { service: listen().await, peers: listen().await, admin: listen().await };
        let listeners = bind().await;
        let mut text = section(1, &listeners);
        if let Some(cluster_id) = leaders_cluster {
            let leader = bind().await;
            text += &section(2, &leader);
            let reply = RejoinReply { cluster_id: cluster_id.parse().unwrap() };
            let refuse = async |axum::Json(StateRequest { cluster_id, through, .. })| {
                ApiFailure::new(ErrorKind::Overloaded, format!("no state of {cluster_id} through {through}"))
            };
            let routes = Router::new()
                .route("/admin/rejoin", post(move || std::future::ready(axum::Json(reply))))
                .route("/health", get(async || "{}"))
                .route(STATE_PATH, post(refuse));
            tokio::spawn(serve(leader.admin, routes, HttpLimits::default(), CancellationToken::new()));
        }
        let mut config = ClusterConfig::parse(&text).unwrap();
        config.raft.unreadable_repair_delay_ms = 0;
        let shutdown = CancellationToken::new();
        let restorer = Restorer::new(config.replicas[0].clone(), data.clone(), None, shutdown.clone());
        Self { data, config, tls: Tls::default(), auth: Auth::load(None).unwrap(), restorer, listeners, shutdown }
    }

    /// Like [`Self::new`], for a member of the cluster `ours` whose files are intact.
    async fn member(leaders_cluster: Option<&str>) -> (Self, Arc<ReplicatedState>) {
        let (data, state) = open_for_tasks();
        let this = Self::new(data, leaders_cluster).await;
        Identity::create_restored(&this.data, OWN, "ours".parse().unwrap()).unwrap();
        let log = LogStore::open(&this.data.join(LOG_DIRECTORY), |_| {}).unwrap();
        log.claim(&LogOwner { cluster_id: "ours".parse().unwrap(), id: OWN }).await.unwrap();
        log.close().await.unwrap();
        (this, state)
    }

    fn corrupt(&self) -> Corrupt<'_> {
        let Self { data, config, tls, auth, restorer, listeners, shutdown } = self;
        Corrupt { id: 1, data, config, tls, auth, restorer, listeners, shutdown }
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.listeners.admin.local_addr().unwrap())
    }

    async fn health(&self) -> Health {
        Caller::new().get_json::<Data<Health>>(&self.url("/health"), WAIT_MAX).await.unwrap().data
    }

    /// Waits until the listeners say what the repair is waiting for.
    async fn obstacle(&self) -> String {
        self.explanation().await.1
    }

    /// Like [`Self::obstacle`], preceded by the fault that needs the repair.
    async fn explanation(&self) -> (String, String) {
        let caller = Caller::new();
        loop {
            if let Err(CallError::Api(error)) = caller.get_json::<()>(&self.url("/admin/raft"), WAIT_MAX).await
                && let Some((fault, obstacle)) = error.message.split_once("; ")
            {
                return (fault.to_owned(), obstacle.to_owned());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Runs `repair` until it returns, or reports an obstacle.
    async fn attempt<T>(&self, repair: impl Future<Output = Result<T>>) -> Result<T, String> {
        tokio::select! {
            done = in_time(repair) => Ok(done.unwrap()),
            obstacle = self.obstacle() => Err(obstacle),
        }
    }

    /// A failed read that has passed, or one that lasts, because a directory cannot be read like a file.
    fn failed_read(&self, has_passed: bool) -> Fault {
        Fault::unreadable(&if has_passed { self.data.join("identity.json") } else { self.data.clone() }, "EIO")
    }

    /// The names in `corrupt-1`, among those that a repair may move there.
    fn set_aside(&self) -> Vec<&'static str> {
        [LOG_DIRECTORY, "state"].into_iter().filter(|name| self.data.join("corrupt-1").join(name).exists()).collect()
    }
}

#[tokio::test]
async fn a_replica_gives_up_a_corrupt_log_and_also_a_state_that_may_be_of_another_cluster() {
    for (leaders, in_identity, keeps_state) in
        [("ours", "ours", true), ("other", "ours", false), ("other", "other", false)]
    {
        let (replica, state) = Starting::member(Some(leaders)).await;
        Identity::create_restored(&replica.data, OWN, in_identity.parse().unwrap()).unwrap();
        fs::create_dir(replica.data.join(REPLACEMENT_DIRECTORY)).unwrap();
        let kept = in_time(replica.corrupt().replace_log(&Fault::corrupt("why"), Ok(state))).await.unwrap();
        assert_eq!((kept.is_some(), replica.data.join(REPLACEMENT_DIRECTORY).exists()), (keeps_state, keeps_state));
        assert_eq!(replica.set_aside(), if keeps_state { &[LOG_DIRECTORY][..] } else { &[LOG_DIRECTORY, "state"] });
        let identity = Identity::peek(&replica.data).unwrap();
        assert!(identity.rejoins && identity.raft_id() != OWN && identity.cluster_id.as_deref() == Some(leaders));
        let event = Events::open(&replica.data).all().pop().unwrap();
        let directory = replica.data.join("corrupt-1").display().to_string();
        assert_eq!((event.term, event.details), (0, EventDetails::SetAside { directory, reason: "why".into() }));
    }
}

#[tokio::test]
async fn a_replica_keeps_its_state_if_an_interrupted_repair_has_moved_the_files_that_name_its_cluster() {
    let (replica, state) = Starting::member(Some("ours")).await;
    let aside = replica.data.join("corrupt-1");
    fs::create_dir(&aside).unwrap();
    DataDir::write_marker(&aside, DATA_KIND, DATA_FORMAT).unwrap();
    Part::Log.files().iter().for_each(|name| fs::rename(replica.data.join(name), aside.join(name)).unwrap());
    let kept = in_time(replica.corrupt().replace_log(&Fault::corrupt("why"), Ok(state))).await.unwrap();
    assert_eq!((kept.is_some(), replica.set_aside(), copies(&replica.data)), (true, vec![LOG_DIRECTORY], 1));
}

#[tokio::test]
async fn a_replica_with_a_corrupt_log_offers_its_state_while_it_waits() {
    // A failed read that has passed costs one round, and only the next one finds the corruption.
    for has_failed_read in [false, true] {
        let (replica, state) = Starting::member(None).await;
        list_many(&state, 2, 1);
        drop(state);
        fs::write(replica.data.join(LOG_DIRECTORY).join("CURRENT"), "nonsense").unwrap();
        let failed_read = has_failed_read.then(|| (Part::Log, replica.failed_read(true)));
        let stopper = Stopper::new(&replica.data, &replica.shutdown);
        let fetching = async {
            let (fault, _) = replica.explanation().await;
            assert!(fault.starts_with("cannot open the Raft log"), "{fault}");
            let request = StateRequest { cluster_id: "ours".parse().unwrap(), through: 2, bytes_max: u64::MAX };
            let response = Caller::new().post_for_stream(&replica.url(STATE_PATH), &request).await.unwrap();
            let archive = response.bytes().await.unwrap();
            replica.shutdown.cancel();
            Reader::open(&archive[..]).unwrap().manifest().clone()
        };
        let (stores, manifest) = in_time(join(open_stores(&replica.corrupt(), &stopper, failed_read), fetching)).await;
        assert!(stores.unwrap().is_none());
        assert_eq!((&*manifest.cluster_id, manifest.replica, manifest.index), ("ours", 1, 2));
    }
}

#[tokio::test]
async fn a_replica_asks_for_a_state_of_its_cluster_that_reaches_its_log() {
    let (replica, _) = Starting::member(Some("ours")).await;
    let log = LogBounds { purged: Some(log_id(1, 7)), ..LogBounds::default() };
    let cluster_id = "ours".parse().unwrap();
    let obstacle =
        replica.attempt(replica.corrupt().replace_state(&Fault::corrupt("why"), &cluster_id, log)).await.unwrap_err();
    assert!(obstacle.ends_with("no state of ours through 7)"), "{obstacle}");
}

#[tokio::test]
async fn a_failed_read_costs_a_replica_its_files_only_if_it_lasts() {
    let (replica, state) = Starting::member(Some("ours")).await;
    drop(state);
    let corrupt = replica.corrupt();
    // The log has all entries, so an empty state will do.
    let log = LogBounds { first: Some(0), ..LogBounds::default() };
    let alone = ClusterConfig { replicas: replica.config.replicas[..1].to_vec(), ..replica.config.clone() };
    for (has_passed, repairs) in [(true, 0), (false, 2)] {
        let fault = replica.failed_read(has_passed);
        in_time(corrupt.replace_log(&fault, Err(Fault::corrupt("why")))).await.unwrap();
        in_time(Corrupt { config: &alone, ..corrupt }.replace_state(&fault, &"ours".parse().unwrap(), log))
            .await
            .unwrap();
        assert_eq!(copies(&replica.data), repairs);
    }
}

#[tokio::test]
async fn without_a_leader_a_replica_waits_unless_a_restart_would_get_further() {
    type Damage = fn(&Starting);
    let intact: Damage = |_| {};
    let marked: Damage = |replica| record_fault(&replica.data, Part::Log, &Fault::corrupt("why")).unwrap();
    let stranger: Damage =
        |replica| drop(Identity::create_restored(&replica.data, RaftId::initial(1), "ours".parse().unwrap()));
    let incomplete: Damage = |replica| fs::write(replica.data.join(SYNC_MARK_FILE), "garbage").unwrap();
    // The flags say whether a failed read of the log, or of the state, has passed.
    let cases = [
        ("the log opens now", intact, None, None, false),
        ("the log is still unreadable", intact, Some(false), None, true),
        ("the log is marked as corrupt, and the state is still unreadable", marked, None, Some(false), true),
        ("the state can now be offered to the others", marked, None, Some(true), false),
        ("the log has another owner", stranger, None, None, true),
        ("the log may have lost entries", incomplete, None, None, true),
    ];
    // Each attempt that succeeds pauses for a second, so they run together.
    join_all(cases.map(async |(situation, damage, log_read, state_read, waits)| {
        let (replica, _) = Starting::member(None).await;
        damage(&replica);
        let [log, state] = [log_read, state_read]
            .map(|read| read.map_or(Fault::corrupt("why"), |has_passed| replica.failed_read(has_passed)));
        let outcome = replica.attempt(replica.corrupt().replace_log(&log, Err(state))).await.map(drop);
        assert_eq!(outcome.is_err_and(|obstacle| obstacle.starts_with(NO_LEADER)), waits, "{situation}");
        assert!(replica.set_aside().is_empty(), "{situation}");
    }))
    .await;
}

#[tokio::test]
async fn a_state_that_nobody_can_replace_is_used_again_if_it_opens() {
    let (data, state) = open_for_tasks();
    list_many(&state, 2, 1);
    state.save().unwrap();
    let replica = Starting::new(data, None).await;
    let corrupt = replica.corrupt();
    let fault = Fault::corrupt("why");
    // Only a mark on the state itself forbids its use.
    record_fault(&replica.data, Part::Log, &fault).unwrap();
    let cluster_id = "ours".parse().unwrap();
    let purged = LogBounds { purged: Some(log_id(1, 2)), ..LogBounds::default() };
    let (repaired, obstacle) =
        in_time(join(corrupt.replace_state(&fault, &cluster_id, purged), replica.obstacle())).await;
    assert!(obstacle.starts_with("the repair is waiting for an intact state"), "{obstacle}");
    assert!(repaired.is_ok() && replica.set_aside().is_empty());
}

#[tokio::test]
async fn a_replica_that_waits_says_why_in_its_health_and_its_gauges() {
    let (mut replica, _) = Starting::member(Some("ours")).await;
    replica.config.raft.unreadable_repair_delay_ms = 3_600_000;
    for (fault, problem, expected) in [
        (Fault::new(FaultKind::Incompatible, "why"), "runs a release that is too old for its data", [None, None]),
        (Fault::new(FaultKind::Diverged, "why"), "has different orders than the majority", [None, Some(1.0)]),
        (replica.failed_read(false), "cannot read its disk and does not vote (a repair starts in 3", [Some(1.0), None]),
    ] {
        let shutdown = CancellationToken::new();
        let corrupt = Corrupt { shutdown: &shutdown, ..replica.corrupt() };
        let mut waiting = pin!(async {
            if fault.is_incompatible() {
                return corrupt.wait_for_upgrade(&fault).await;
            }
            corrupt.replace_log(&fault, Err(fault.clone())).await.map(drop)
        });
        let gauges = Gauges::default();
        let values = || ["bazaar_order_corrupt", "bazaar_order_diverged"].map(|name| gauges.get(name));
        let checking = async {
            if fault.kind == FaultKind::Diverged {
                let (reason, obstacle) = replica.explanation().await;
                let keep = format!("keep {}, because it may have orders that the others lack", replica.data.display());
                assert!(reason == "why" && obstacle.starts_with(&keep), "{reason}; {obstacle}");
            }
            let health = replica.health().await;
            assert!(health.problems[0].problem.starts_with(&format!("replica 1 {problem}")), "{health:?}");
            assert_eq!((health.id, health.role), (1, Role::Joining));
            assert_eq!((health.outdated, health.unreadable), (fault.is_incompatible(), fault.is_unreadable()));
            assert_eq!((values(), gauges.get("bazaar_order_corrupt_copies")), (expected, Some(0.0)));
            shutdown.cancel();
        };
        in_time(join(poll_fn(|context| gauges.record(|| waiting.as_mut().poll(context))), checking)).await.0.unwrap();
        assert_eq!((values(), copies(&replica.data)), (expected.map(|value| value.and(Some(0.0))), 0));
    }
}

#[tokio::test]
async fn a_start_keeps_a_fetched_state_only_for_a_repair_and_ends_at_shutdown() {
    for (part, keeps_replacement) in [(Part::Log, false), (Part::State, true)] {
        let (replica, state) = Starting::member(None).await;
        drop(state);
        record_fault(&replica.data, part, &Fault::corrupt("why")).unwrap();
        fs::create_dir(replica.data.join(REPLACEMENT_DIRECTORY)).unwrap();
        replica.shutdown.cancel();
        let stopper = Stopper::new(&replica.data, &replica.shutdown);
        assert!(in_time(open_stores(&replica.corrupt(), &stopper, None)).await.unwrap().is_none());
        assert_eq!(replica.data.join(REPLACEMENT_DIRECTORY).exists(), keeps_replacement);
    }
}

#[tokio::test]
async fn a_start_continues_after_the_repair_of_its_log_with_a_new_id_and_the_old_state() {
    let (replica, state) = Starting::member(Some("ours")).await;
    list_many(&state, 2, 1);
    drop(state);
    record_fault(&replica.data, Part::Log, &Fault::corrupt("why")).unwrap();
    let stopper = Stopper::new(&replica.data, &replica.shutdown);
    let stores = in_time(open_stores(&replica.corrupt(), &stopper, None)).await.unwrap().unwrap();
    let id = stores.identity.raft_id();
    assert!(id.replica == OWN.replica && id != OWN, "{id}");
    assert_eq!(stores.log.owner().unwrap(), Some(LogOwner { cluster_id: "ours".parse().unwrap(), id }));
    assert_eq!((stores.state.applied_index(), stores.log.bounds().purged), (2, Some(log_id(1, 2))));
}

#[tokio::test]
async fn a_state_opens_only_if_the_log_can_continue_after_it() {
    let (data, state) = open_for_tasks();
    let replica = Starting::new(data, None).await;
    let identity = Identity::create_restored(&replica.data, OWN, "ours".parse().unwrap()).unwrap();
    let (on_fatal, faults) = std::sync::mpsc::channel();
    let mut log = LogStore::open(&replica.data.join(LOG_DIRECTORY), move |fault| drop(on_fatal.send(fault))).unwrap();
    let open = async |log: &mut LogStore| {
        let opened = open_state(&replica.corrupt(), Some(Arc::clone(&state)), log, &identity).await;
        opened.map_err(|error| Fault::within(&error).unwrap())?;
        let checkpoint = state.generations.newest_checkpoint().and_then(|(position, _)| position.last_applied);
        Ok::<_, Fault>([log.bounds().purged, checkpoint].map(|id| id.map(|id| id.index)))
    };
    let apply = |entry| apply_now(&state, &entry).unwrap();
    assert_eq!(open(&mut log).await, Ok([None, None]));
    // The state is ahead of the log, as after a repair of either. Raft then needs a snapshot that reaches the log.
    for index in [1, 2] {
        apply(blank(1, index));
        assert_eq!(open(&mut log).await, Ok([Some(index); 2]));
    }
    log.write_entries([blank(1, 3)]).unwrap();
    apply(blank(1, 3));
    assert_eq!(open(&mut log).await, Ok([Some(2); 2]));

    log.continue_after(log_id(1, 4), OWN).await.unwrap();
    let gap = open(&mut log).await.unwrap_err();
    assert!(
        gap.is_untrusted() && gap.message.ends_with("ends at log index 3, but the log starts after index 4"),
        "{gap}"
    );

    let successor = RaftId { incarnation: 6, ..OWN };
    let member = Member { peers: replica.config.replicas[0].peers.to_string(), ..Member::default() };
    let members =
        openraft::Membership::new(vec![[successor].into()], std::collections::BTreeMap::from([(successor, member)]));
    apply(blank(1, 4));
    apply(Entry { log_id: log_id(1, 5), payload: openraft::EntryPayload::Membership(members.unwrap()) });
    assert!(faults.try_recv().is_err());
    let _ = open(&mut log).await;
    assert_eq!(
        faults.try_recv(),
        Ok(Fault::corrupt("its data directory is an old copy that predates its replacement"))
    );
}

#[tokio::test]
async fn a_new_replica_names_the_expected_cluster_and_joins_only_once_that_is_durable() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let identity = Identity::establish(directory.path(), 1).unwrap();
    let replica = Starting::new(data.clone(), None).await;
    let Starting { listeners, tls, auth, restorer, shutdown, .. } = &replica;
    let wait = |shutdown| joining::wait(listeners, tls, auth, restorer, identity.clone(), data.clone(), shutdown);
    let inviting = async {
        let address = listeners.service.local_addr().unwrap().to_string();
        // The call is only remembered briefly, so retry in case the machine stalls.
        while replica.health().await.expected_cluster_id.as_deref() != Some("lost") {
            let mut dialer = Dialer::new(Connector::default(), Process::Catalog, Process::Replica(1), address.clone());
            let refused = dialer.dial(ClientHello { wants_status: false }, Some(&"lost".parse().unwrap())).await;
            assert!(refused.is_err_and(|error| error.to_string().contains("has not joined a cluster")));
        }
        let Health { id, role, .. } = replica.health().await;
        assert_eq!((id, role), (1, Role::Joining));
        let url = replica.url("/admin/join");
        let request = json!({"cluster_id": "ours"});
        let invite = async || Caller::new().post_json::<JoinReply>(&url, &request, WAIT_MAX).await;
        // The data directory is missing.
        let member =
            json!({"id": 1, "incarnation": identity.incarnation, "service": "s:1", "peers": "p:1", "admin": "a:1"});
        let step = json!({"step": "prepare", "cluster_id": "ours", "members": [member]});
        let prepared = Caller::new().post_json::<()>(&replica.url("/admin/bootstrap"), &step, WAIT_MAX).await;
        for result in [prepared, invite().await.map(drop)] {
            let Err(CallError::Api(error)) = result else { panic!("{result:?}") };
            assert!(error.kind == ErrorKind::Internal && error.message.contains(data.to_str().unwrap()), "{error:?}");
        }
        fs::create_dir(&data).unwrap();
        assert_eq!(invite().await.unwrap(), JoinReply { id: 1, incarnation: identity.incarnation });
    };
    let joined = in_time(join(wait(shutdown), inviting)).await.0.unwrap();
    assert_eq!(joined, Some(Identity { cluster_id: "ours".parse().ok(), ..identity.clone() }));
    assert_eq!(Identity::peek(&data), joined);

    shutdown.cancel();
    assert_eq!(in_time(wait(shutdown)).await.unwrap(), None);
}
