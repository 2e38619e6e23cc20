//! What a replica concludes about the others, and how it explains that to an operator.

use std::pin::pin;

use bazaar_protocol::{
    api::{ReplicaProblem, Role},
    status::events::EventDetails,
};
use futures::{FutureExt, poll};

use super::{scenes::refusing_port, *};
use crate::{
    leadership::{
        heartbeats::{Heartbeats, Observation, Silence},
        view::PROMOTE_LAG_ENTRIES_MAX,
    },
    raft::types::RaftMetrics,
    state_machine::condition::STALL_MAX,
};

/// A replica that has offered to take over from replica 1 remembers that frontends cannot reach that one.
fn offers_to_lead(cluster: &Cluster) -> bool {
    cluster.replica.transfers.offer_to_lead();
    cluster.replica.frontends.is_avoided(RaftId::initial(1), Instant::now())
}

#[tokio::test]
async fn a_follower_counts_only_on_a_leader_that_it_hears_and_says_whether_one_can_be_elected() {
    let cluster = Cluster::start(0).await;
    only_a_leader_shows_a_refused_snapshot_and_only_for_a_member_that_is_far_behind(&cluster).await;
    let view = &cluster.node.view;
    let (_port, down) = refusing_port();
    let up = cluster.start_fake(2).await;
    let others = [(1, down), (2, up.address), (3, down)];
    cluster.be_led_among(&others, &[1, 2, LEADER]).await;
    let failure = |id| view.peers.failure(RaftId::initial(id));
    let dials_have_ended = || failure(1).is_some() && failure(2).is_none() && failure(3).is_some();
    wait_until("the dials have ended", dials_have_ended).await;
    let no_contact = "this replica has no contact with a leader; an election may be in progress";
    assert_eq!(view.why_no_progress(Role::Follower).as_deref(), Some(no_contact));
    let members = view.members();
    assert_eq!(members.leader, None);
    let shown = members.members.iter().map(|it| (it.id, it.voter, it.lag, it.lag_ms));
    let expected = [(1, true, None, None), (2, true, None, None), (3, false, None, None), (9, true, Some(0), Some(0))];
    assert_eq!(Vec::from_iter(shown), expected);

    // Half of the voters are no majority.
    cluster.be_led_among(&others, &[1, 2, 3, LEADER]).await;
    wait_until("the dials have ended", dials_have_ended).await;
    let failures = [1, 3].map(|id| failure(id).unwrap()).join("; ");
    assert_eq!(view.why_no_leader(), format!("no leader can be elected without a quorum: {failures}"));
    let last_change =
        || cluster.events_where(|it| matches!(it, EventDetails::QuorumLost | EventDetails::QuorumBack)).pop();
    wait_until("the loss is recorded", || last_change() == Some(EventDetails::QuorumLost)).await;
    wait_until("it would lead in silence", || !view.sends_heartbeats()).await;
    assert!(!offers_to_lead(&cluster), "it does not hear its leader");

    cluster.be_led_among(&others, &[1, 2, 3]).await;
    let _link = cluster.hear_from_first().await;
    assert!(!offers_to_lead(&cluster), "it is a learner");
    cluster.be_led_among(&others, &[1, 2, 3, LEADER]).await;
    assert!(offers_to_lead(&cluster));
    assert_eq!((view.members().leader, view.why_no_progress(Role::Follower)), (Some(1), None));
    wait_until("a leader counts as a quorum", || last_change() == Some(EventDetails::QuorumBack)).await;
    // The job may have noticed the change during any of the last three terms.
    let term = view.status().term;
    let recorded = cluster.terms_where(|it| *it == EventDetails::QuorumBack).pop().unwrap();
    assert!((term - 2..=term).contains(&recorded), "{recorded} in term {term}");
}

#[tokio::test]
async fn a_leader_judges_its_followers_by_their_responses() {
    let cluster = Cluster::with_successors().await;
    only_an_uncommitted_entry_can_silence_a_leader(&cluster);
    a_leader_does_not_count_on_followers_that_are_silent_or_store_nothing(&cluster);
    only_a_new_heartbeat_proves_that_a_follower_responds_and_a_silent_leader_sends_none(&cluster).await;
}

fn only_an_uncommitted_entry_can_silence_a_leader(cluster: &Cluster) {
    let Replica { view, log, .. } = &*cluster.replica;
    let idle = view.raft_metrics();
    let busy = RaftMetrics { last_log_index: idle.last_log_index.map(|index| index + 1), ..idle.clone() };
    let following = RaftMetrics { replication: None, ..busy.clone() };
    let much_later = |report| {
        let seen = Observation::of(view, log, &report);
        let mut heartbeats = Heartbeats::default();
        assert_eq!(heartbeats.why_silent(&seen, Instant::now()), None);
        heartbeats.why_silent(&seen, Instant::now() + Duration::from_millis(HOUR_MS))
    };
    assert_eq!([idle, busy, following].map(much_later), [None, Some(Silence::NoProgress), None]);
}

fn a_leader_does_not_count_on_followers_that_are_silent_or_store_nothing(cluster: &Cluster) {
    let report = cluster.node.view.raft_metrics();
    let [first, second] = [1, 2].map(RaftId::initial);
    let long_ago = Instant::now() - 2 * STALL_MAX;
    let recorded_as_silent = |view: &ClusterView, id| {
        for now in [long_ago, Instant::now()] {
            view.followers.lock().update_contacts(&[(first, false), (id, false)], now);
        }
    };
    let problems = |view: &ClusterView| Vec::from_iter(view.members().members.into_iter().map(|it| it.problem));
    let hearing = cluster.view_with(|_| {});
    recorded_as_silent(&hearing, second);
    assert_eq!(problems(&hearing), [None, None, None], "they have responded since");
    assert_eq!((hearing.why_not_working(&report, first), hearing.why_no_progress(Role::Leader)), (None, None));
    assert_eq!(hearing.members().leader, Some(LEADER));

    // To this view, no response is recent.
    let deaf = cluster.view_with(|config| config.raft.leader_silence_ms = 0);
    let silent = Some(format!("replica 1 at {} is not responding", cluster.followers[0].address));
    assert_eq!(deaf.why_not_working(&report, first), silent);
    assert_eq!((deaf.why_stalled(&report, first), problems(&deaf)), (None, vec![None; 3]), "it may be brief");
    recorded_as_silent(&deaf, first);
    assert_eq!(problems(&deaf), [silent, None, None]);
    assert!(!deaf.is_stalled(Role::Leader), "the other follower makes a majority");
    recorded_as_silent(&deaf, second);
    assert!(deaf.is_stalled(Role::Leader) && !deaf.is_stalled(Role::Follower));
    let reasons = [1, 2].map(|id| format!("replica 9 is not getting timely responses from replica {id}")).join(", ");
    let lost = format!("this leader has lost its majority; no quorum stores new trades: {reasons}");
    assert_eq!(deaf.why_no_progress(Role::Leader), Some(lost));

    hearing.followers.lock().sample(report.last_log_index.unwrap() + 1, long_ago);
    let age_ms = || long_ago.elapsed().as_millis() as u64;
    let least = age_ms();
    let lag_ms = hearing.members().members[0].lag_ms.unwrap();
    assert!((least..=age_ms()).contains(&lag_ms), "{lag_ms} is not the missing entry's age in milliseconds");
    hearing.peers.refusals.note(first, "no space");
    let problem = "replica 1 has not stored the entries from replica 9";
    let expected = ReplicaProblem { cause: Some("no space".into()), ..ReplicaProblem::new(1, problem) };
    assert_eq!(hearing.why_not_working(&report, first), Some(expected.to_string()));
    assert_eq!(hearing.why_stalled(&report, first), Some(expected));

    // A follower that was last heard of long ago may have any amount of space.
    let view = &cluster.node.view;
    for (arrived, lacks_space) in [(Instant::now() + WAIT_MAX, true), (long_ago, false)] {
        for peer in [first, second].map(|id| view.peers.get(id)) {
            let mut state = peer.state();
            let status = state.status.as_mut().unwrap();
            (status.0.room, status.1) = (Room::Reserve, arrived);
        }
        assert_eq!(view.lacks_space(), lacks_space);
    }
    *cluster.replica.condition.room.lock() = Room::Reserve;
    assert_eq!(view.why_not_working(&report, view.raft_id()).as_deref(), Some("replica 9's disk is full"));
    *cluster.replica.condition.room.lock() = Room::Enough;
}

async fn only_a_new_heartbeat_proves_that_a_follower_responds_and_a_silent_leader_sends_none(cluster: &Cluster) {
    let view = &cluster.node.view;
    let follower = &cluster.followers[0];
    assert!(view.responds_within(WAIT_MAX, follower.id).await);
    // Without the allowance for a slow disk, the wait below is short.
    *follower.peers.sync_time.lock() = Duration::ZERO;
    cluster.wait_for_statuses().await;
    follower.respond_to(RespondsTo::Nothing);
    assert!(!view.responds_within(Duration::ZERO, follower.id).await);
    assert!(view.responds_within(Duration::ZERO, view.raft_id()).await);

    for sends in [false, true] {
        view.raft.runtime_config().heartbeat(sends);
        let wanted = view.peers.heartbeat_wanted.notified();
        assert!(poll!(pin!(view.responds_within(WAIT_MAX, follower.id))).is_pending());
        assert_eq!(wanted.now_or_never().is_some(), sends);
    }
}

async fn only_a_leader_shows_a_refused_snapshot_and_only_for_a_member_that_is_far_behind(cluster: &Cluster) {
    let view = cluster.view_with(|_| {});
    let learner = cluster.add_learner(RaftId::initial(1)).await;
    learner.respond_to(RespondsTo::Heartbeats);
    let problem = || {
        view.peers.refusals.note(learner.id, "no space");
        view.members().members.remove(0).problem
    };
    for (entries, expected) in [(PROMOTE_LAG_ENTRIES_MAX, None), (1, Some("no space"))] {
        let last = cluster.write_entries(entries).await.iter().map(|it| it.log_index).max();
        wait_until("Raft reports the entries", || view.raft_metrics().last_log_index == last).await;
        assert_eq!(problem().as_deref(), expected);
    }
    cluster.be_led_among(&[(1, learner.address)], &[1, LEADER]).await;
    assert_eq!(problem(), None);
}
