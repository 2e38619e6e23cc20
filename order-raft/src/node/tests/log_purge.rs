//! When a replica purges its log, when it refuses to, and what a follower gets instead of the purged entries.

use bazaar_protocol::status::events::EventDetails;

use super::*;
use crate::{raft::fault::Fault, state_machine::tests::bulky_trades};

#[tokio::test]
async fn a_log_over_its_size_limit_loses_its_older_half_although_a_follower_hangs() {
    let limit = |config: &mut ClusterConfig| config.raft.log_bytes_max = 1;
    let cluster = Cluster::start_with(2, bazaar_shop::version::NEWEST, limit).await;
    let Replica { log, purger, .. } = &*cluster.replica;
    cluster.followers[0].respond_to(RespondsTo::Nothing);
    // Only entries that have left memory count.
    let command = Command::new(bulky_trades());
    while log.file_bytes().unwrap() == 0 {
        cluster.write_command(&command).await;
    }
    // More entries than the follower has stored, so that the older half reaches beyond its position.
    cluster.write_entries(20).await;
    // Without a snapshot, a check purges nothing, and starts one.
    purger.limit_log_size(&purger.view.raft_metrics()).await;
    let last = cluster.state.applied_index();
    // The next check only ends the append that hangs. Do that one now, and leave the second to the replica.
    wait_until("the snapshot exists", || purger.view.raft_metrics().snapshot.is_some()).await;
    purger.limit_log_size(&purger.view.raft_metrics()).await;
    wait_until("the older half is purged", || log.bounds().purged.is_some_and(|id| id.index >= last / 2)).await;
    assert!(log.bounds().first.is_some_and(|first| first < last), "{:?}", log.bounds());
    assert_eq!(order_numbers(&cluster.write(vec![buy("later")]).await.decisions).len(), 1);
}

#[tokio::test]
async fn the_log_is_not_compacted_while_snapshots_fail_or_the_state_is_corrupt() {
    let cluster = Cluster::start(0).await;
    let Replica { log, purger, data, state, .. } = &*cluster.replica;
    let refusal = async || {
        let before = log.bounds();
        let error = in_time(purger.compact_log()).await.unwrap_err();
        assert_eq!((error.kind, log.bounds()), (ErrorKind::Internal, before), "{error}");
        error.message
    };
    let obstacle = data.join("snapshots/draft");
    std::fs::write(&obstacle, "").unwrap();
    let message = refusal().await;
    assert_eq!(message, format!("cannot compact the log: {}", state.snapshot_problem().unwrap()));
    std::fs::remove_file(&obstacle).unwrap();
    wait_until("the snapshot succeeds", || state.snapshot_problem().is_none()).await;
    assert_eq!(in_time(purger.compact_log()).await, Ok(state.applied_index()));

    cluster.write(vec![buy(1)]).await;
    state.note_old_corruption(Fault::corrupt("a bad block"));
    assert_eq!(refusal().await, "cannot compact the log: the state is corrupt, and its repair needs the log");
}

#[tokio::test]
async fn a_follower_that_needs_purged_entries_gets_no_corrupt_snapshot() {
    let cluster = Cluster::start(0).await;
    let Replica { view, purger, state, .. } = &*cluster.replica;
    in_time(purger.compact_log()).await.unwrap();
    let (_, checkpoint) = state.generations.newest_checkpoint().unwrap();
    std::fs::remove_file(checkpoint.join("CURRENT")).unwrap();
    let learner = cluster.start_fake(1).await;
    learner.respond_to(RespondsTo::StartOfLog);
    let member = Member { peers: learner.address.to_string(), ..Member::default() };
    in_time(view.raft.add_learner(learner.id, member, false)).await.unwrap();

    let refusals = || cluster.events_where(|it| matches!(it, EventDetails::SnapshotRefused { .. }));
    wait_until("the attempt is recorded", || !refusals().is_empty()).await;
    let EventDetails::SnapshotRefused { by: 1, reason } = &refusals()[0] else { panic!("{:?}", refusals()) };
    assert!(reason.contains(&format!("the checkpoint {} is corrupt", checkpoint.display())), "{reason}");
}
