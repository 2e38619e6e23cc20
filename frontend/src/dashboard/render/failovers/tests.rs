use bazaar_protocol::{
    LogPosition,
    status::{
        events::{EventDetails, RaftEvent, Refusal},
        incidents::SHOWN_MAX,
        raft_view::RecordedLog,
    },
};

use super::*;
use crate::dashboard::{fixtures, history::incidents};

fn observed(outages: &[ObservedOutage]) -> Vec<ObservedIncident> {
    incidents(&fixtures::after_a_crash(), outages).0
}

fn shown(incidents: Vec<ObservedIncident>) -> String {
    list(&View { incidents, ..fixtures::view() }).into_string()
}

/// Each text in `html` that follows `start`, up to the next `end`.
fn all_between<'a>(html: &'a str, start: &str, end: char) -> Vec<&'a str> {
    html.split(start).skip(1).map(|rest| rest.split(end).next().unwrap()).collect()
}

#[test]
fn a_time_has_its_date_unless_it_is_today() {
    assert_eq!(short_time(1_000, 86_399_000.0), "00:00:01 UTC");
    assert_eq!(short_time(1_000, 86_400_000.0), "1970-01-01 00:00:01 UTC");
}

#[test]
fn a_new_cluster_has_no_failover() {
    let html = shown(Vec::new());
    assert!(html.contains("No failover yet") && !html.contains("lost"), "{html}");
    let html = list(&View { replicas: fixtures::after_a_crash(), ..fixtures::view() }).into_string();
    assert!(html.contains("cannot read the records of replica 3") && !html.contains("No failover"), "{html}");
    let mut removed = fixtures::after_a_crash();
    removed[2].is_member = false;
    assert!(!list(&View { replicas: removed, ..fixtures::view() }).into_string().contains("cannot read"));
}

#[test]
fn a_long_list_of_incidents_says_where_the_others_are() {
    for (count, has_note) in [(SHOWN_MAX, false), (SHOWN_MAX + 1, true)] {
        let mut view = fixtures::view();
        view.replicas[0].events = (0..count).map(|at| RaftEvent::new(at as u64, 7, EventDetails::Resumed)).collect();
        (view.incidents, view.incidents_left_out) = incidents(&view.replicas, &[]);
        let html = list(&view).into_string();
        assert_eq!(html.matches("class=\"failover\"").count(), SHOWN_MAX);
        assert_eq!(html.contains("bazaar status --history"), has_note);
    }
}

/// The page's script matches entries by their keys when it updates the list.
#[test]
fn entries_that_differ_in_their_kind_their_replica_or_their_time_have_different_keys() {
    use IncidentKind::{Crash, Return};
    let entry = |(kind, replica, at)| {
        let mut incident = observed(&[]).remove(0).incident;
        incident.kind = kind;
        incident.replicas = [replica].into();
        incident.at = at;
        ObservedIncident { incident, outage: None }
    };
    let entries = [(Crash, 1, 50), (Return, 1, 50), (Crash, 2, 50), (Crash, 1, 60)];
    let html = shown(entries.map(entry).into());
    let keys = BTreeSet::from_iter(all_between(&html, "class=\"failover\" data-key=\"", '"'));
    assert_eq!(keys.len(), entries.len(), "{keys:?}");
}

#[test]
fn a_replay_has_a_node_and_a_log_for_each_replica_even_if_it_took_no_part() {
    let replicas = [1, 2, 3, 7].map(fixtures::replica).into();
    let html = list(&View { replicas, incidents: observed(&[]), ..fixtures::view() }).into_string();
    let frame = html.split("<li class=").nth(1).unwrap();
    assert_eq!(all_between(frame, "data-node=\"", '"'), ["frontend", "1", "2", "3", "7", "catalog"]);
    assert_eq!(all_between(frame, "data-replica=\"", '"'), ["1", "2", "3", "7"]);
}

#[test]
fn every_step_shows_the_entries_around_the_first_new_one_and_the_newest_ones() {
    let step = |replica, action, last| {
        let starts = [(7, 0), (8, 20)].into_iter().filter(|(_, index)| *index <= last);
        let terms = starts.map(|(term, index)| LogPosition { term, index }).collect();
        Step { at: 50.0, replica, action, log: Some(RecordedLog { last: Some(last), terms, ..RecordedLog::default() }) }
    };
    let steps = vec![step(2, Action::Elected { term: 8 }, 20), step(2, Action::Ready, 60)];
    let followers = [1, 2].into();
    let failover = Failover { old_leader: 3, old_term: 7, leader: 2, term: 8, elected: 50.0, followers, steps };
    let steps = vec![step(1, Action::Restarted, 19), step(1, caught_up_without_entries(), 60)];
    let catch_up = CatchUp { replica: 1, old_term: 7, term: 8, steps };
    let expected = Vec::from_iter((16..26).chain(51..=60).map(|index| index.to_string()));
    let election = failover_timeline(&failover, None, None, &[1, 2, 3], &History::default());
    let comeback = catch_up_timeline(&catch_up, &[1, 2, 3], &History::default()).unwrap();
    for frame in election.frames.into_iter().chain(comeback.frames) {
        assert_eq!(all_between(&frame.into_string(), "scope=\"col\"><span>", '<'), expected);
    }
}

#[test]
fn each_picture_shows_the_moment_of_its_step() {
    let ObservedIncident { incident, outage } = observed(&[fixtures::outage()]).remove(0);
    let failover = incident.failover.unwrap();
    let mut picture = before(&failover, outage.as_ref(), &[1, 2, 3, 4]);
    let mut moments = Vec::new();
    for step in &failover.steps {
        advance(&mut picture, step, &failover);
        let states = picture.replicas[..3].iter().map(|(_, node)| node.state.replace(", term", ""));
        let arrows = picture.messages.iter().map(|Message { from, to, kind }| format!("{from}>{to} {kind:?}"));
        let route = picture.route.map(|id| format!("trades>{id}"));
        moments.push(states.chain(arrows).chain(route).collect::<Vec<_>>().join(", "));
        assert_eq!(picture.replicas[3].1.look, Look::Unrecorded);
        assert_looks(&picture);
    }
    let expected = [
        "follower 7, follower 7, no response, trades>3",
        "follower 7, follower 7, no response",
        "follower 7, follower 7, has exited",
        "follower 7, candidate 8, has exited, 2>1 Request",
        "follower 8, candidate 8, has exited, 1>2 Vote",
        "follower 8, leader 8, has exited",
        "follower 8, leader 8, has exited",
        "follower 8, leader 8, has exited, trades>2",
        "follower 8, leader 8, has exited, trades>2",
    ];
    assert_eq!(moments, expected);
}

#[test]
fn every_failover_shows_its_election_time_and_only_an_observed_one_the_pause_of_trades() {
    let html = shown(observed(&[]));
    assert!(html.contains("Election</dt><dd>5 ms") && !html.contains("Trades waited"), "{html}");
    assert!(shown(observed(&[fixtures::outage()])).contains("Trades waited</dt><dd>24 ms"));
}

#[test]
fn an_outage_takes_the_place_of_the_last_success() {
    let mut view = View { incidents: observed(&[]), ..fixtures::view() };
    assert!(list(&view).into_string().starts_with("<div class=\"failover\""));
    view.condition.blocker = Some(Blocker::Quorum);
    let html = list(&view).into_string();
    assert!(html.contains("No quorum") && !html.contains("<div class=\"failover\""), "{html}");
    assert!(html.contains("<details class=\"failover\" data-key=\"term-8\">"), "{html}");
}

#[test]
fn only_a_blocker_that_keeps_running_replicas_from_committing_is_an_outage() {
    for (blocker, expected) in [
        (Blocker::Quorum, &["No quorum"][..]),
        (Blocker::Stalled, &["No commits"]),
        (Blocker::Leader, &["No leader"]),
        (Blocker::NoSpace, &["No disk space"]),
        (Blocker::NotBootstrapped, &[]),
        (Blocker::LostCluster, &[]),
        (Blocker::Frontend, &[]),
    ] {
        let mut view = fixtures::view();
        view.condition.blocker = Some(blocker);
        let html = list(&view).into_string();
        assert_eq!(all_between(&html, "id=\"outage\">", '<'), expected, "{blocker:?}: {html}");
    }
}

#[test]
fn a_refused_vote_has_its_own_arrow_and_explanation() {
    let refusal = Action::Refused { candidate: 2, term: 8, refusal: Refusal::AlreadyWon };
    let steps = vec![Step::new(50.0, 2, Action::Elected { term: 8 }), Step::new(51.0, 1, refusal)];
    let followers = [1, 2].into();
    let failover = Failover { old_leader: 3, old_term: 7, leader: 2, term: 8, elected: 50.0, followers, steps };
    let mut timeline = failover_timeline(&failover, None, None, &[1, 2, 3], &History::default());
    let frame = timeline.frames.pop().unwrap().into_string();
    assert!(frame.contains(">vote refused<") && frame.contains("keep a term from having two leaders"), "{frame}");
}

#[test]
fn the_return_of_a_follower_is_a_timeline() {
    let shown = |entries, of_leader: &[RaftEvent]| {
        let mut view = fixtures::view();
        let result = CaughtUp { leader: 3, by_snapshot: false, entries, index: 40, took_ms: 5 };
        let events = [
            EventDetails::LeaderChanged { leader: Some(3) },
            EventDetails::Started { starts: 2, last_entry_unix_ms: None },
            EventDetails::CaughtUp { result },
        ];
        view.replicas[0].events = events.map(|it| RaftEvent::new(50, 7, it)).into();
        view.replicas[2].events = of_leader.to_vec();
        list(&View { incidents: incidents(&view.replicas, &[]).0, ..view }).into_string()
    };
    assert!(shown(0, &[]).contains("replica 1 started after a crash"));
    assert!(shown(9, &[]).contains("link entries"));
    let html =
        shown(0, &[RaftEvent::new(10, 7, EventDetails::QuorumLost), RaftEvent::new(60, 7, EventDetails::QuorumBack)]);
    assert!(html.contains("leader, term 7, no quorum") && html.contains("pre-vote"), "{html}");
    assert!(html.contains("a majority can vote and store entries again"), "{html}");
}

#[test]
fn a_replay_has_a_frame_for_each_step_with_its_time_and_its_picture() {
    let html = shown(observed(&[fixtures::outage()]));
    let frames: Vec<&str> = html.split("<li class=").skip(1).collect();
    let between = |frame: &str, start, end| frame.split(start).nth(1).unwrap().split(end).next().unwrap().to_owned();
    let summary = |frame: &&str| {
        let parts = [("\"", "\""), ("<time>", "<"), ("aria-label=\"replica 2, ", ",")];
        parts.map(|(start, end)| between(frame, start, end)).join(", ")
    };
    let expected = [
        "fault, 6 ms, follower",
        "plain, 8 ms, candidate",
        "plain, 9 ms, candidate",
        "milestone, 11 ms, leader",
        "plain, 19 ms, leader",
        "plain, 21 ms, leader",
        "plain, 24 ms, leader",
    ];
    assert_eq!(summary(&frames[0]), "plain, before, follower");
    for text in ["replica 3 led term 7", "replica 3, leader, term 7", "replica 2, follower, term 7"] {
        assert!(frames[0].contains(text), "{text}: {}", frames[0]);
    }
    assert_eq!(Vec::from_iter(frames[3..].iter().map(summary)), expected);
    assert!(frames[4].contains(">RequestVote<") && frames[5].contains(">vote granted<"), "{html}");
    let reasons = [
        "acknowledges a trade only",
        "holds the trades back",
        "connections have closed",
        "votes for itself",
        "one vote per term",
        "no other replica can win",
        "an entry of its own term",
        "trusts the leader",
        "happens only once",
    ];
    for (frame, reason) in frames[1..].iter().zip(reasons) {
        assert!(between(frame, "data-explanation=\"", "\"").contains(reason), "{reason}: {frame}");
    }
    assert!(html.contains("data-completes=\"election\"") && !html.contains("<tr class=\"lane"), "{html}");
}

#[test]
fn a_catch_up_says_how_it_was_done_and_shows_a_cut_only_until_it_heals() {
    for (comeback, by_snapshot, entries, figure, experiments, cut_frames, reasons) in [
        (Action::Healed, false, 1, "log replay", &["replay"][..], 1, ["Messages pass again", "both logs share"]),
        (Action::Restarted, true, 0, "snapshot", &["snapshot"], 0, ["from the disk", "After the snapshot"]),
        (Action::Resumed, false, 0, "", &[], 0, ["where it was paused", "already has all"]),
    ] {
        let result = CaughtUp { leader: 3, by_snapshot, entries, index: 40, took_ms: 5 };
        let steps = [(10.0, 3, Action::QuorumLost), (12.0, 1, comeback), (17.0, 1, Action::CaughtUp(result))];
        let steps = steps.map(|(at, replica, action)| Step::new(at, replica, action)).into();
        let catch_up = CatchUp { replica: 1, old_term: 7, term: 7, steps };
        let timeline = catch_up_timeline(&catch_up, &[1, 2, 3], &History::default()).unwrap();
        let figures = timeline.figures.into_string();
        let how = figures.split_once("Catch-up by ").and_then(|(_, rest)| rest.split_once("</dt><dd>5 ms"));
        assert_eq!((how.unwrap_or_default().0, &timeline.experiments[..]), (figure, experiments));
        let frames = Vec::from_iter(timeline.frames.into_iter().map(Markup::into_string));
        assert_eq!(frames.iter().filter(|frame| frame.contains("link cut")).count(), cut_frames);
        assert_eq!(frames[0].contains(">cut off<"), cut_frames > 0);
        let classes = Vec::from_iter(frames.iter().map(|frame| frame.split('"').nth(1).unwrap()));
        assert_eq!(classes, ["fault", "plain", "milestone"]);
        assert!(frames[1].contains(reasons[0]) && frames[2].contains(reasons[1]), "{frames:?}");
        let last = &frames[2];
        let arrow = if entries > 0 { ">log entries<" } else { ">AppendEntries<" };
        assert!(last.contains("<time>7 ms<") && last.contains(arrow), "{last}");
        assert!(last.contains("replica 1, follower, term 7"), "{last}");
        assert_eq!(last.matches("aria-label=\"replica ").count(), 3, "{last}");
        assert!(!frames.concat().contains("<tr class=\"lane"), "only the live logs can be opened");
    }
}

/// The frontend, each replica, the messages, and the number of health checks.
fn describe(picture: &Picture) -> String {
    let state = |node: &Node| {
        let state = if node.look == Look::Unrecorded { "?".into() } else { node.state.replace(", term", "") };
        state + if node.is_cut { " cut" } else { "" } + if node.lacks_quorum { " alone" } else { "" }
    };
    let nodes = [&picture.frontend].into_iter().chain(picture.replicas.iter().map(|(_, node)| node)).map(state);
    let arrows = picture.messages.iter().map(|Message { from, to, kind }| format!("{from}>{to} {kind:?}"));
    let checks = (!picture.checks.is_empty()).then(|| format!("{} checked", picture.checks.len()));
    nodes.chain(arrows).chain(checks).collect::<Vec<_>>().join(", ")
}

/// Checks that the colour of each node agrees with its text.
#[track_caller]
fn assert_looks(picture: &Picture) {
    for node in picture.replicas.iter().map(|(_, node)| node).chain([&picture.frontend]) {
        let expected = match node.state.split(',').next().unwrap() {
            "" => Look::Unrecorded,
            "leader" => Look::Leader,
            "candidate" => Look::Candidate,
            "follower" => Look::Follower,
            "silent" | "no response" | "has exited" | "down" => Look::Down,
            "starting" | "resumed" | "waiting" | "no leader" => Look::Waiting,
            _ => Look::Up,
        };
        assert_eq!(node.look, expected, "{}", node.state);
    }
}

/// Checks the picture after each step of a failover. Replica 3 led term 7, and replica 2 wins term 8 at time 50.
#[track_caller]
fn assert_pictures(story: &[(u8, ReplicaId, Action, &str)]) {
    let steps = story.iter().map(|(at, replica, action, _)| Step::new((*at).into(), *replica, action.clone()));
    let followers = [1, 2].into();
    let steps = steps.collect();
    let failover = Failover { old_leader: 3, old_term: 7, leader: 2, term: 8, elected: 50.0, followers, steps };
    let observed = describe(&before(&failover, Some(&fixtures::outage()), &[1, 2]));
    assert_eq!(observed, "uses replica 3, follower 7, follower 7, leader 7, 3>1 Heartbeats, 3>2 Heartbeats");
    let mut picture = before(&failover, None, &[1, 2, 3]);
    for (step, (.., expected)) in failover.steps.iter().zip(story) {
        advance(&mut picture, step, &failover);
        assert_eq!(describe(&picture), *expected, "{step}");
        assert_looks(&picture);
    }
}

fn found(replica: ReplicaId, result: CheckResult) -> Action {
    Action::RouteFound { checks: vec![HealthCheck { replica, result, term: 0 }] }
}

fn caught_up_without_entries() -> Action {
    Action::CaughtUp(CaughtUp { leader: 2, by_snapshot: false, entries: 0, index: 9, took_ms: 5 })
}

#[test]
fn an_isolated_leader_is_drawn_as_a_leader_until_it_steps_down() {
    use Action::*;
    let vote = Voted { candidate: 2, term: 8 };
    assert_pictures(&[
        (10, 3, Isolated, "?, follower 7, follower 7, leader 7 cut"),
        (11, 3, TradesStalled, "waiting, follower 7, follower 7, leader 7 cut"),
        (12, 3, QuorumLost, "waiting, follower 7, follower 7, leader 7 cut alone"),
        (13, 3, RouteLost, "no leader, follower 7, follower 7, leader 7 cut alone"),
        (20, 2, Noticed { leader: 3, exited: false }, "no leader, follower 7, follower 7, leader 7 cut alone"),
        (30, 2, Stood { term: 8 }, "no leader, follower 7, candidate 8, leader 7 cut alone, 2>1 Request"),
        (50, 1, vote, "no leader, follower 8, candidate 8, leader 7 cut alone, 1>2 Vote"),
        (50, 2, Elected { term: 8 }, "no leader, follower 8, leader 8, leader 7 cut alone"),
        (51, 2, Ready, "no leader, follower 8, leader 8, leader 7 cut alone"),
        (52, 2, found(3, CheckResult::Down), "uses replica 2, follower 8, leader 8, leader 7 cut alone, 1 checked"),
        (60, 3, Healed, "uses replica 2, follower 8, leader 8, leader 7 alone"),
        (61, 3, QuorumBack, "uses replica 2, follower 8, leader 8, leader 7"),
        (62, 3, SteppedDown { term: 8 }, "uses replica 2, follower 8, leader 8, follower 8"),
        (63, 3, Truncated { first: 9, last: 9 }, "uses replica 2, follower 8, leader 8, follower 8, 2>3 Entries"),
        (64, 2, caught_up_without_entries(), "uses replica 2, follower 8, leader 8, follower 8"),
    ]);
}

#[test]
fn a_picture_shows_only_what_has_been_recorded_so_far() {
    use Action::*;
    let late_refusal = Refused { candidate: 2, term: 8, refusal: Refusal::AlreadyWon };
    assert_pictures(&[
        (20, 2, Noticed { leader: 3, exited: false }, "?, follower 7, follower 7, silent"),
        (20, 3, RouteLost, "no leader, follower 7, follower 7, silent"),
        (21, 1, QuorumLost, "no leader, follower 7 alone, follower 7, silent"),
        (25, 1, Stood { term: 8 }, "no leader, candidate 8, follower 7, silent"),
        (30, 2, Stood { term: 8 }, "no leader, candidate 8, candidate 8, silent, 2>3 Request"),
        (40, 3, Voted { candidate: 2, term: 8 }, "no leader, candidate 8, candidate 8, follower 8, 3>2 Vote"),
        (50, 2, Elected { term: 8 }, "no leader, candidate 8, leader 8, follower 8"),
        (51, 2, Ready, "no leader, ?, leader 8, follower 8"),
        (52, 2, found(1, CheckResult::Silent), "uses replica 2, ?, leader 8, follower 8, 1 checked"),
        (53, 2, found(1, CheckResult::Down), "uses replica 2, down, leader 8, follower 8, 1 checked"),
        (60, 1, Restarted, "uses replica 2, starting, leader 8, follower 8"),
        (61, 1, late_refusal, "uses replica 2, starting, leader 8, follower 8, 1>2 Refusal"),
        (62, 1, Installed { from: 2, index: 9 }, "uses replica 2, follower 8, leader 8, follower 8, 2>1 Snapshot"),
        (70, 3, Resumed, "uses replica 2, follower 8, leader 8, resumed"),
        (71, 3, caught_up_without_entries(), "uses replica 2, follower 8, leader 8, follower 8, 2>3 Heartbeats"),
    ]);
}

#[test]
fn the_old_leader_is_forgotten_once_a_step_proves_that_it_is_gone() {
    use Action::*;
    assert_pictures(&[(30, 2, Stood { term: 8 }, "?, follower 7, candidate 8, ?")]);
    assert_pictures(&[(50, 1, QuorumLost, "?, follower 7 alone, follower 7, ?")]);
    assert_pictures(&[(51, 1, QuorumLost, "?, follower 7 alone, follower 7, leader 7")]);
    assert_pictures(&[
        (10, 3, Transferred { to: 2, reason: String::new() }, "?, follower 7, follower 7, leader 7, 3>2 Transfer"),
        (20, 2, Noticed { leader: 3, exited: false }, "?, follower 7, follower 7, leader 7"),
        (30, 2, Stood { term: 8 }, "?, follower 7, candidate 8, leader 7"),
    ]);
}

#[test]
fn an_acknowledged_trade_shows_which_replica_the_frontend_uses() {
    assert_pictures(&[
        (50, 2, Action::Elected { term: 8 }, "?, follower 7, leader 8, leader 7"),
        (51, 2, caught_up_without_entries(), "?, follower 7, leader 8, leader 7"),
        (52, 2, Action::TradeAcknowledged, "uses replica 2, follower 7, leader 8, leader 7"),
    ]);
}
