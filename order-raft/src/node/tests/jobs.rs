//! What the background jobs measure and record for the rest of the replica.

use std::{pin::pin, time::SystemTime};

use bazaar_protocol::{api::MemberChange, status::events::EventDetails};
use bazaar_runtime::security::tls::Connector;
use bazaar_shop::{Timestamp, version::FIRST};
use futures::poll;

use super::{scenes::run_until, *};
use crate::{
    jobs::{capacity, peer_links::LinkKeeper, sweeper},
    network::Dialers,
    raft::{
        log_store::view::entry_view,
        waits::tests::{AGES, hang},
    },
};

#[tokio::test]
async fn a_replica_measures_the_disks_and_clocks_of_its_fastest_quorum() {
    let cluster = Cluster::with_successors().await;
    let Replica { view, log, state, gate, reporter, .. } = &*cluster.replica;
    let peers = &view.peers;
    let followers = [1, 2].map(|id| peers.get(RaftId::initial(id)));
    let is_measured = || followers.iter().all(|peer| peer.round_trip().is_some() && peer.status().is_some());
    wait_until("the round trips are known", is_measured).await;
    let clock = Arc::new(ClusterClock::default());
    // Runs the first round of a new job, with followers whose clocks are far ahead. No other task runs meanwhile.
    let round = async |sync_times: [Duration; 2]| {
        for (peer, sync_time) in followers.iter().zip(sync_times) {
            let mut state = peer.state();
            let (status, arrived) = state.status.as_mut().unwrap();
            (status.sync_time, status.time) = (sync_time, Timestamp::of(SystemTime::now() + 2 * AGES));
            // The clock has run on since this reading.
            *arrived = Instant::now() - 2 * AGES;
        }
        let job = LinkKeeper {
            view: Arc::clone(view),
            dialers: Dialers::new(Arc::clone(peers), Connector::default()),
            log: log.clone(),
            state: Arc::clone(state),
            clock: Arc::clone(&clock),
            gate: Arc::clone(gate),
            reporter: Arc::clone(reporter),
        };
        assert!(poll!(pin!(job.run())).is_pending());
    };
    // These former members would outvote the present ones.
    for id in [7, 8] {
        clock.heard(id, Timestamp::of(SystemTime::now()), Instant::now());
    }
    *peers.quorum_round_trip.lock() = None;
    *peers.leads_term.lock() = None;
    *peers.sync_time.lock() = AGES;
    *peers.unsynced_for.lock() = AGES;
    reporter.reported.send_replace(None);
    let hung = hang(&log.waits);
    round([2 * AGES, AGES]).await;
    drop(hung);
    assert_eq!(*peers.quorum_sync_time.lock(), AGES);
    assert_eq!(*peers.quorum_round_trip.lock(), followers.iter().map(|peer| peer.round_trip()).min().unwrap());
    assert_eq!(*peers.leads_term.lock(), Some(view.status().term));
    assert!(*peers.sync_time.lock() < AGES && *peers.unsynced_for.lock() < AGES && *peers.read_wait.lock() >= AGES);
    assert!(clock.now() > Timestamp::of(SystemTime::now() + 3 * AGES));
    assert!(clock.now() < Timestamp::of(SystemTime::now() + 5 * AGES));
    assert!(reporter.reported.borrow().is_some());

    round([Duration::ZERO; 2]).await;
    assert_eq!(*peers.quorum_sync_time.lock(), *peers.sync_time.lock(), "a leader also waits for its own disk");
    cluster.depose().await;
    wait_until("it no longer claims to lead", || peers.leads_term.lock().is_none() && gate.term().is_none()).await;
}

#[tokio::test]
async fn a_single_replica_records_its_changes_and_sweeps_only_when_needed() {
    let mut cluster = Cluster::start_with_version(0, FIRST).await;
    a_new_term_a_change_of_voters_and_an_own_snapshot_are_recorded_once_each(&cluster).await;
    cluster.stop_jobs().await;
    a_sweep_is_proposed_only_for_an_expired_hold_and_only_if_it_can_be_stored(&cluster).await;
}

async fn a_new_term_a_change_of_voters_and_an_own_snapshot_are_recorded_once_each(cluster: &Cluster) {
    use EventDetails::{Ready, Snapshot, SnapshotInstalled, VotersChanged};
    let Replica { view, purger, condition, events, state, .. } = &*cluster.replica;
    let is_change = |it: &EventDetails| matches!(it, Ready | Snapshot { .. } | VotersChanged { .. });
    let recorded = || cluster.events_where(is_change);
    let snapshot = async || {
        let index = state.applied_index();
        purger.start_snapshot().await.unwrap();
        wait_until("the snapshot is built", || view.raft_metrics().snapshot.is_some_and(|id| id.index == index)).await;
        index
    };
    let own = snapshot().await;
    wait_until("the snapshot is recorded", || recorded().contains(&Snapshot { index: own })).await;
    let _learner = cluster.add_learner(RaftId::initial(1)).await;

    // A snapshot from the leader has its own event, which may be recorded before or after Raft reports it.
    let installing = condition.installing.lock().await;
    snapshot().await;
    cluster.change(MemberChange::Promote { id: 1 }).await.unwrap();
    let promoted = VotersChanged { voters: vec![1, LEADER] };
    wait_until("the promotion is recorded", || recorded().contains(&promoted)).await;
    drop(installing);
    events.note(1, SnapshotInstalled { from: 1, index: state.applied_index(), bytes: 0 });
    snapshot().await;
    cluster.change(MemberChange::Remove { id: 1 }).await.unwrap();
    let removed = VotersChanged { voters: vec![LEADER] };
    wait_until("the removal is recorded", || recorded().contains(&removed)).await;
    assert_eq!(recorded(), [Ready, Snapshot { index: own }, promoted, removed]);
    assert_eq!(cluster.terms_where(is_change), [view.status().term; 4]);
}

async fn a_sweep_is_proposed_only_for_an_expired_hold_and_only_if_it_can_be_stored(cluster: &Cluster) {
    let Replica { node, log, state, condition, data, .. } = &*cluster.replica;
    // The timestamp of these commands is in 1970, so they end no hold.
    let write = async |operations: Vec<Operation>| {
        cluster.write_command(&Command { version: FIRST, ..Command::new(operations) }).await.log_index
    };
    let sweeps = async || {
        let before = state.applied_index();
        assert!(poll!(pin!(sweeper::run(Arc::clone(node)))).is_pending());
        write(Vec::new()).await - before - 1
    };
    assert_eq!(sweeps().await, 0);
    write(vec![hold(1)]).await;
    *condition.room.lock() = Room::Exhausted;
    assert_eq!(sweeps().await, 0);

    let measuring = capacity::run(data.clone(), Arc::clone(state), Arc::clone(condition));
    run_until(measuring, "the free space is measured", || !node.view.is_exhausted()).await;
    let before = state.applied_index();
    let began = node.clock.now();
    assert_eq!((sweeps().await, state.open_holds()), (1, 0));
    // A later time would end holds early.
    let time = entry_view(&log.entries(Some(before), 1).unwrap()[0], None).unwrap().time.unwrap();
    assert!((began..=node.clock.now()).contains(&time), "{time:?}");
    assert_eq!(state.cluster_version(), FIRST, "a sweep finalizes no upgrade");

    // By the clocks of the majority, the leader's clock is decades ahead, and this hold has just begun.
    (1..=2).for_each(|replica| node.clock.heard(replica, Timestamp::default(), Instant::now()));
    write(vec![hold_with_key("later", 3_600)]).await;
    assert_eq!((sweeps().await, state.open_holds()), (0, 1));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
async fn a_replica_holds_a_reserve_in_its_data_directory_until_its_jobs_end() {
    let mut cluster = Cluster::start(0).await;
    let reserve = cluster.replica.data.canonicalize().unwrap().join("reserve (deleted)");
    let is_held = || {
        let mut open_files = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        open_files.any(|file| file.path().read_link().is_ok_and(|target| target == reserve))
    };
    *cluster.replica.condition.room.lock() = Room::Exhausted;
    wait_until("the disk is measured", || !cluster.replica.condition.is_full()).await;
    assert!(is_held());
    cluster.stop_jobs().await;
    wait_until("the reserve is freed", || !is_held()).await;
}
