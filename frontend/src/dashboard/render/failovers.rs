//! The incidents. Each failover or catch-up is a replay: a list of steps, each with a picture of the processes and logs.
//!
//! The page's script only chooses which of these pictures is shown. A picture reflects only the steps so far, so a
//! process that has recorded nothing appears without a state.

use std::collections::BTreeSet;

use bazaar_protocol::{
    ReplicaId,
    status::{
        events::{CaughtUp, CheckResult, HealthCheck},
        failover::{Action, CatchUp, Failover, History, Step, UnixMs},
        health::Blocker,
        incidents::{Incident, Kind as IncidentKind, gaps, latest},
        time::{duration, utc},
    },
};
use bazaar_shop::Timestamp;
use maud::{Markup, html};

use super::{
    log::{Table, columns},
    picture::{Kind, Look, Message, Node, Picture},
    text::grouped,
};
use crate::dashboard::{
    history::history,
    lanes::Lanes,
    model::{ObservedIncident, ObservedOutage, View},
    past_logs,
};

/// The replay of a failover or a catch-up.
struct Timeline {
    figures: Markup,
    /// The experiments of "Things to try" that this timeline completes.
    experiments: Vec<&'static str>,
    frames: Vec<Markup>,
}

/// Renders the current outage or else the latest entry of the history, and then the other entries, collapsed.
pub(super) fn list(view: &View) -> Markup {
    let replicas: Vec<ReplicaId> = view.replicas.iter().map(|replica| replica.id).collect();
    let history = history(&view.replicas);
    let unread = view.replicas.iter().filter(|it| it.is_member && !it.is_current).map(|it| it.id).collect();
    let gaps = gaps(&history, &unread);
    let outage = outage(view);
    let mut others: Vec<&ObservedIncident> = view.incidents.iter().collect();
    let first = latest(view.incidents.iter().map(|it| &it.incident)).filter(|_| outage.is_none());
    let first = first.map(|place| others.remove(place));
    // This identifies an entry while more records arrive. They can change the time of an election.
    let key = |Incident { at, term, kind, replicas, .. }: &Incident| match kind {
        IncidentKind::Election | IncidentKind::Transfer => format!("term-{term}"),
        _ => format!("{kind:?}-{}-{at}", replicas.first().unwrap_or(&0)),
    };
    let title = |it: &Incident| {
        html! { time datetime=(Timestamp::from_millis(it.at)) { (short_time(it.at, view.at_unix_ms)) } span.bad[it.stands_out()] { (it.title()) } }
    };
    let body = |ObservedIncident { incident, outage }: &ObservedIncident| {
        let timeline = match (&incident.failover, &incident.catch_up) {
            (Some(failover), _) => {
                Some(failover_timeline(failover, incident.duration_ms, outage.as_ref(), &replicas, &history))
            }
            (None, catch_up) => catch_up.as_ref().and_then(|it| catch_up_timeline(it, &replicas, &history)),
        };
        html! {
            p.detail { (incident.detail) }
            @if let Some(timeline) = timeline {
                dl.figures data-completes=(timeline.experiments.join(" ")) { (timeline.figures) }
                ol.steps aria-label="Steps, with their times since the first one that was recorded" { @for frame in &timeline.frames { (frame) } }
            }
        }
    };
    html! {
        @if let Some(outage) = outage {
            (outage)
        } @else if let Some(first) = first {
            div.failover data-key=(key(&first.incident)) { p.title { (title(&first.incident)) } (body(first)) }
        } @else if gaps.is_empty() {
            p.headline { "No failover yet" }
            p { "When the leader fails, the other replicas elect a new one. You can then replay that election here, step by step." }
        }
        @for it in others { details.failover data-key=(key(&it.incident)) { summary { (title(&it.incident)) } (body(it)) } }
        @if !gaps.is_empty() { p #gaps .note { (gaps.join("; ")) "." } }
        @if view.incidents_left_out > 0 { p.note { "For all entries, run " code { "bazaar status --history --output json" } "." } }
    }
}

/// A time in UTC, without its date if that is the same as `now`'s.
fn short_time(unix_ms: u64, now: UnixMs) -> String {
    let (time, today) = (utc(unix_ms), utc(now as u64));
    time.strip_prefix(today.split(' ').next().unwrap_or_default()).unwrap_or(&time).trim_start().to_owned()
}

/// Describes why the replicas commit nothing at the moment; `None` if they do, or if the cause lies elsewhere.
fn outage(view: &View) -> Option<Markup> {
    let (headline, explanation) = match view.condition.blocker? {
        Blocker::Quorum => (
            "No quorum",
            "Too few replicas can work together, so no trade is committed and no leader can be elected. \
             Trading resumes as soon as a majority is back.",
        ),
        Blocker::Stalled => (
            "No commits",
            "A majority is running, but too few replicas are storing new entries, because their links or disks are \
             slow or broken. Trades wait until a majority stores them.",
        ),
        Blocker::Leader => ("No leader", "A majority is running. Trades wait until it has elected a leader."),
        Blocker::NoSpace => ("No disk space", "Too few replicas have room for new entries, so trades are rejected."),
        Blocker::NotBootstrapped | Blocker::LostCluster | Blocker::Frontend => return None,
    };
    Some(html! {
        p #outage .headline { (headline) }
        p { (explanation) }
    })
}

fn failover_timeline(
    failover: &Failover,
    election_ms: Option<u64>,
    outage: Option<&ObservedOutage>,
    replicas: &[ReplicaId],
    history: &History<'_>,
) -> Timeline {
    let Failover { old_leader, old_term, term, steps, .. } = failover;
    let mut picture = before(failover, outage, replicas);
    let logs = past_logs::of_failover(failover, &picture.replica_ids(), history);
    let columns = columns(logs.iter().find_map(|lanes| lanes.start_of(*term)), last_index(&logs));
    let table = |done: usize| Table { lanes: &logs[done], columns: &columns, steps: &steps[..done], is_live: false };
    let mut frames = vec![frame(
        "plain",
        "before",
        &format!("replica {old_leader} led term {old_term}"),
        "Times count from the first recorded step. A crash or a pause itself leaves no record.",
        &picture,
        &table(0),
    )];
    for (number, step) in steps.iter().enumerate() {
        advance(&mut picture, step, failover);
        frames.push(step_frame(step, steps[0].at, &picture, &table(number + 1)));
    }
    let figures = html! {
        @if let Some(ms) = election_ms { (figure("Election", &duration(ms))) }
        @if let Some((begin, end)) = outage.and_then(|outage| outage.gap) { (figure("Trades waited", &duration((end - begin).round() as u64))) }
        @if let Some(result) = caught_up(steps) { (catch_up_figure(result)) }
    };
    Timeline { figures, experiments: experiments(steps), frames }
}

fn catch_up_timeline(catch_up: &CatchUp, replicas: &[ReplicaId], history: &History<'_>) -> Option<Timeline> {
    let CatchUp { replica, term, steps, .. } = catch_up;
    let result = caught_up(steps)?;
    let mut picture = blank(replicas.iter().copied().chain([*replica, result.leader]));
    put(&mut picture, result.leader, leader(*term));
    picture.node(*replica)?.is_cut = steps.iter().any(|step| step.action == Action::Healed);
    let logs = past_logs::of_catch_up(catch_up, &picture.replica_ids(), history);
    let first_missed = catch_up.own_steps().next()?.log.as_ref().and_then(|log| Some(log.last? + 1));
    let columns = columns(first_missed, last_index(&logs));
    let mut frames = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        draw(&mut picture, step, result.leader, *term);
        let table = Table { lanes: &logs[number], columns: &columns, steps: &steps[..=number], is_live: false };
        frames.push(step_frame(step, steps[0].at, &picture, &table));
    }
    Some(Timeline {
        figures: html! { (catch_up_figure(result)) (figure("Entries replayed", &grouped(result.entries))) },
        experiments: experiments(steps),
        frames,
    })
}

/// The highest index at any step. All steps get the same columns, so that an entry stays in its place.
fn last_index(logs: &[Lanes]) -> u64 {
    logs.iter().map(Lanes::last).max().unwrap_or(0)
}

/// The experiments that these `steps` complete, by their names in [`super::experiments`].
fn experiments(steps: &[Step]) -> Vec<&'static str> {
    let completed = steps.iter().filter_map(|step| match step.action {
        Action::Elected { .. } => Some("election"),
        Action::CaughtUp(CaughtUp { by_snapshot: true, .. }) => Some("snapshot"),
        Action::CaughtUp(CaughtUp { entries: 1.., .. }) => Some("replay"),
        Action::Truncated { .. } => Some("overwrite"),
        _ => None,
    });
    completed.collect()
}

/// The result of the last catch-up among `steps`.
fn caught_up(steps: &[Step]) -> Option<CaughtUp> {
    steps.iter().rev().find_map(|step| if let Action::CaughtUp(result) = step.action { Some(result) } else { None })
}

fn catch_up_figure(result: CaughtUp) -> Markup {
    let name = if result.by_snapshot { "Catch-up by snapshot" } else { "Catch-up by log replay" };
    html! { @if result.by_snapshot || result.entries > 0 { (figure(name, &duration(result.took_ms))) } }
}

fn figure(name: &str, value: &str) -> Markup {
    html! { div { dt { (name) } dd { (value) } } }
}

/// Renders a recorded step of a timeline that `began` at that time.
fn step_frame(step: &Step, began: UnixMs, picture: &Picture, logs: &Table<'_>) -> Markup {
    let class = match step.action {
        Action::Isolated | Action::Noticed { .. } | Action::QuorumLost => "fault",
        Action::Elected { .. } | Action::CaughtUp(_) => "milestone",
        _ => "plain",
    };
    let time = duration((step.at - began).round() as u64);
    frame(class, &time, &step.to_string(), explanation(&step.action), picture, logs)
}

/// Renders one step as a button, with its hidden picture and logs.
fn frame(class: &str, time: &str, sentence: &str, explanation: &str, picture: &Picture, logs: &Table<'_>) -> Markup {
    html! {
        li class=(class) {
            button.step type="button" tabindex="-1" { time { (time) } " " span { (sentence) } }
            div.frame hidden data-explanation=(explanation) { div { (picture.render()) } div { (logs.render()) } }
        }
    }
}

/// A picture in which nothing is known of any process.
fn blank(replicas: impl Iterator<Item = ReplicaId>) -> Picture {
    Picture {
        frontend: unrecorded(),
        catalog: unrecorded(),
        replicas: BTreeSet::from_iter(replicas).into_iter().map(|id| (id, unrecorded())).collect(),
        route: None,
        publisher: None,
        messages: Vec::new(),
        checks: Vec::new(),
    }
}

/// The picture before the first step.
fn before(failover: &Failover, outage: Option<&ObservedOutage>, replicas: &[ReplicaId]) -> Picture {
    let Failover { old_leader, old_term, .. } = *failover;
    // A replica that took part may have been removed since.
    let actors = failover.steps.iter().map(|step| step.replica).chain([old_leader]);
    let mut picture = blank(replicas.iter().copied().chain(actors));
    put(&mut picture, old_leader, leader(old_term));
    for &id in &failover.followers {
        put(&mut picture, id, follower(old_term));
        send(&mut picture, old_leader, id, Kind::Heartbeats);
    }
    picture.route = outage.map(|outage| outage.lost);
    picture.frontend = picture.route.map_or_else(unrecorded, sending_to);
    picture
}

/// Changes the picture to show one more step of `failover`, including what follows from its other steps.
fn advance(picture: &mut Picture, step: &Step, failover: &Failover) {
    let replica = step.replica;
    draw(picture, step, failover.leader, failover.term);
    // A leader that is cut off or transfers leadership has recorded that, and so has kept running.
    let is_gone = failover.time_of(|action| matches!(action, Action::Isolated | Action::Transferred { .. })).is_none();
    // The old leader is gone, but nobody has recorded how.
    let forget_old_leader = |picture: &mut Picture| {
        if let Some(old) = picture.node(failover.old_leader).filter(|old| old.look == Look::Leader && !old.is_cut) {
            *old = unrecorded();
        }
    };
    match step.action {
        Action::Noticed { leader, exited: false } if is_gone => put(picture, leader, Node::new(Look::Down, "silent")),
        Action::TradesStalled | Action::RouteLost if is_gone && Some(step.at) < failover.caused() => {
            put(picture, replica, Node::new(Look::Down, "no response"));
        }
        Action::QuorumLost if step.at <= failover.elected => forget_old_leader(picture),
        Action::Stood { term } => {
            // Only a response proves that a request has arrived.
            for vote in &failover.steps {
                if let Action::Voted { candidate, term: asked } | Action::Refused { candidate, term: asked, .. } =
                    vote.action
                    && (candidate, asked) == (replica, term)
                    && vote.at <= failover.elected
                {
                    send(picture, replica, vote.replica, Kind::Request);
                }
            }
            // A timer started this election.
            if failover.caused().is_none() {
                forget_old_leader(picture);
            }
        }
        // The others learn of the new leader by its first entry, which leaves no step. So their old state may be stale.
        Action::Ready => {
            let current = follower(failover.term).state;
            let others = picture.replicas.iter_mut().filter(|(id, _)| ![replica, failover.old_leader].contains(id));
            others.filter(|(_, node)| node.state != current).for_each(|(_, node)| *node = unrecorded());
        }
        _ => {}
    }
}

/// Draws one step in isolation. At the end of its timeline, `last_leader` leads `last_term`.
fn draw(picture: &mut Picture, step: &Step, last_leader: ReplicaId, last_term: u64) {
    let replica = step.replica;
    picture.messages.clear();
    picture.checks.clear();
    match step.action {
        Action::Noticed { leader, exited: true } => put(picture, leader, Node::new(Look::Down, "has exited")),
        Action::Transferred { to, .. } => send(picture, replica, to, Kind::Transfer),
        Action::Stood { term } => put(picture, replica, candidate(term)),
        Action::Voted { candidate, term } => {
            send(picture, replica, candidate, Kind::Vote);
            put(picture, replica, follower(term));
        }
        Action::Refused { candidate, .. } => send(picture, replica, candidate, Kind::Refusal),
        Action::Elected { term } => put(picture, replica, leader(term)),
        Action::Restarted | Action::StartedEmpty => put(picture, replica, Node::new(Look::Waiting, "starting")),
        Action::Resumed => put(picture, replica, Node::new(Look::Waiting, "resumed")),
        Action::SteppedDown { term } => put(picture, replica, follower(term)),
        Action::Truncated { .. } => send(picture, last_leader, replica, Kind::Entries),
        Action::Installed { from, .. } => {
            send(picture, from, replica, Kind::Snapshot);
            put(picture, replica, follower(last_term));
        }
        Action::CaughtUp(result) if result.leader != replica => {
            send(picture, result.leader, replica, if result.entries > 0 { Kind::Entries } else { Kind::Heartbeats });
            put(picture, replica, follower(last_term));
        }
        Action::Isolated | Action::Healed => {
            picture.node(replica).into_iter().for_each(|node| node.is_cut = step.action == Action::Isolated);
        }
        Action::QuorumLost | Action::QuorumBack => {
            picture.node(replica).into_iter().for_each(|node| node.lacks_quorum = step.action == Action::QuorumLost);
        }
        Action::TradesStalled => picture.frontend = Node::new(Look::Waiting, "waiting"),
        Action::RouteLost => {
            picture.frontend = Node::new(Look::Waiting, "no leader");
            picture.route = None;
        }
        Action::RouteFound { .. } | Action::TradeAcknowledged => {
            picture.frontend = sending_to(replica);
            picture.route = Some(replica);
        }
        Action::Noticed { .. } | Action::Ready | Action::CaughtUp(_) => {}
    }
    if let Action::RouteFound { checks } = &step.action {
        draw_checks(picture, checks);
    }
}

/// Shows the frontend's health checks. A replica that they found down could not record that itself.
fn draw_checks(picture: &mut Picture, checks: &[HealthCheck]) {
    picture.checks = checks.to_vec();
    for check in checks.iter().filter(|check| check.result == CheckResult::Down) {
        if let Some(node) = picture.node(check.replica).filter(|node| node.look == Look::Unrecorded) {
            *node = Node::new(Look::Down, "down");
        }
    }
}

fn put(picture: &mut Picture, replica: ReplicaId, changed: Node) {
    if let Some(node) = picture.node(replica) {
        *node = changed;
    }
}

fn send(picture: &mut Picture, from: ReplicaId, to: ReplicaId, kind: Kind) {
    picture.messages.push(Message { from, to, kind });
}

fn leader(term: u64) -> Node {
    Node::new(Look::Leader, format!("leader, term {term}"))
}

fn candidate(term: u64) -> Node {
    Node::new(Look::Candidate, format!("candidate, term {term}"))
}

fn follower(term: u64) -> Node {
    Node::new(Look::Follower, format!("follower, term {term}"))
}

fn sending_to(leader: ReplicaId) -> Node {
    Node::new(Look::Up, format!("uses replica {leader}"))
}

fn unrecorded() -> Node {
    Node::new(Look::Unrecorded, "")
}

/// Explains in one sentence why a step happens, or why it matters.
fn explanation(action: &Action) -> &'static str {
    match action {
        Action::Isolated => "The leader keeps running and taking trades, because nobody tells it about the cut.",
        Action::Noticed { exited: true, .. } => {
            "Its connections have closed, so the followers need not wait for heartbeats."
        }
        Action::Noticed { .. } => "A majority has waited for its heartbeats in vain, by default for 350 ms.",
        Action::Transferred { .. } => "A leader can name its successor, which then starts an election at once.",
        Action::Stood { .. } => "A candidate raises the term and votes for itself, and needs the votes of a majority.",
        Action::Voted { .. } => {
            "A replica has one vote per term, and only for a candidate whose log is as new as its own."
        }
        Action::Refused { .. } => {
            "Such refusals keep a term from having two leaders, or one that lacks committed entries."
        }
        Action::Elected { .. } => "A majority has voted for it, so no other replica can win this term.",
        Action::Ready => "Committing an entry of its own term settles all entries that the old leader left behind.",
        Action::Healed => "Messages pass again, and each one carries the term of its sender.",
        Action::Restarted => "It has its log and its term from the disk, but has missed all that happened since.",
        Action::StartedEmpty => "It joins as a learner, and gets its vote when it has caught up.",
        Action::SteppedDown { .. } => {
            "A replica that sees a higher term knows that its own time as the leader is over."
        }
        Action::Truncated { .. } => "No majority had stored this, so no client was told of it, and it can be dropped.",
        Action::TradesStalled => "A leader acknowledges a trade only when a majority has stored it.",
        Action::RouteLost => "The frontend holds the trades back, and checks the replicas from the highest id down.",
        Action::RouteFound { .. } => {
            "The frontend checks the replicas from the highest id down, and trusts the leader with the highest term."
        }
        Action::QuorumLost => {
            "Nothing commits, and nobody becomes a candidate: a follower first asks whether a majority would vote for it (pre-vote)."
        }
        Action::QuorumBack => "With the replica that has returned, a majority can vote and store entries again.",
        Action::Resumed => "It continues where it was paused, and has missed all that happened since.",
        Action::Installed { .. } => {
            "The leader has compacted the missing entries away, so it sends its whole state instead."
        }
        Action::CaughtUp(CaughtUp { by_snapshot: true, .. }) => {
            "After the snapshot, the replica needs only the entries that follow it."
        }
        Action::CaughtUp(CaughtUp { entries: 0, .. }) => "Its log already has all that the leader has committed.",
        Action::CaughtUp(_) => "The leader finds the last entry that both logs share, and sends all that follow it.",
        Action::TradeAcknowledged => "A trade that is sent again has the same key, so it happens only once.",
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::{
        events::{EventDetails, RaftEvent, Refusal},
        incidents::SHOWN_MAX,
    };

    use super::*;
    use crate::dashboard::{fixtures, history::incidents};

    fn observed(outages: &[ObservedOutage]) -> Vec<ObservedIncident> {
        incidents(&fixtures::after_a_crash(), outages).0
    }

    fn shown(incidents: Vec<ObservedIncident>) -> String {
        list(&View { incidents, ..fixtures::view() }).into_string()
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
            view.replicas[0].events =
                (0..count).map(|at| RaftEvent::new(at as u64, 7, EventDetails::Resumed)).collect();
            (view.incidents, view.incidents_left_out) = incidents(&view.replicas, &[]);
            let html = list(&view).into_string();
            assert_eq!(html.matches("class=\"failover\"").count(), SHOWN_MAX);
            assert_eq!(html.contains("bazaar status --history"), has_note);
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
        let html = shown(
            0,
            &[RaftEvent::new(10, 7, EventDetails::QuorumLost), RaftEvent::new(60, 7, EventDetails::QuorumBack)],
        );
        assert!(html.contains("leader, term 7, no quorum") && html.contains("pre-vote"), "{html}");
    }

    #[test]
    fn a_replay_has_a_frame_for_each_step_with_its_time_and_its_picture() {
        let html = shown(observed(&[fixtures::outage()]));
        let frames: Vec<&str> = html.split("<li class=").skip(1).collect();
        let between =
            |frame: &str, start, end| frame.split(start).nth(1).unwrap().split(end).next().unwrap().to_owned();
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
        assert_eq!(Vec::from_iter(frames[3..].iter().map(summary)), expected);
        assert!(html.contains("data-completes=\"election\"") && !html.contains("<tr class=\"lane"), "{html}");
    }

    #[test]
    fn a_catch_up_says_how_it_was_done_and_shows_a_cut_only_until_it_heals() {
        for (comeback, by_snapshot, entries, figure, experiments, cut_frames) in [
            (Action::Healed, false, 1, "log replay", &["replay"][..], 1),
            (Action::Restarted, true, 0, "snapshot", &["snapshot"], 0),
            (Action::Resumed, false, 0, "", &[], 0),
        ] {
            let result = CaughtUp { leader: 3, by_snapshot, entries, index: 40, took_ms: 5 };
            let steps = [(3, Action::QuorumLost), (1, comeback), (1, Action::CaughtUp(result))];
            let steps = steps.map(|(replica, action)| Step::new(0.0, replica, action)).into();
            let catch_up = CatchUp { replica: 1, old_term: 7, term: 7, steps };
            let timeline = catch_up_timeline(&catch_up, &[1, 2, 3], &History::default()).unwrap();
            let figures = timeline.figures.into_string();
            let how = figures.split_once("Catch-up by ").and_then(|(_, rest)| rest.split_once("</dt><dd>5 ms"));
            assert_eq!((how.unwrap_or_default().0, &timeline.experiments[..]), (figure, experiments));
            let frames = Vec::from_iter(timeline.frames.into_iter().map(Markup::into_string));
            assert_eq!(frames.iter().filter(|frame| frame.contains("link cut")).count(), cut_frames);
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

    /// Checks the picture after each step of a failover. Replica 3 led term 7, and replica 2 wins term 8 at time 50.
    #[track_caller]
    fn assert_pictures(story: &[(u8, ReplicaId, Action, &str)]) {
        let steps = story.iter().map(|(at, replica, action, _)| Step::new((*at).into(), *replica, action.clone()));
        let (followers, steps) = ([1, 2].into(), steps.collect());
        let failover = Failover { old_leader: 3, old_term: 7, leader: 2, term: 8, elected: 50.0, followers, steps };
        let observed = describe(&before(&failover, Some(&fixtures::outage()), &[1, 2]));
        assert_eq!(observed, "uses replica 3, follower 7, follower 7, leader 7, 3>1 Heartbeats, 3>2 Heartbeats");
        let mut picture = before(&failover, None, &[1, 2, 3]);
        for (step, (.., expected)) in failover.steps.iter().zip(story) {
            advance(&mut picture, step, &failover);
            assert_eq!(describe(&picture), *expected, "{step}");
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
            (30, 2, Stood { term: 8 }, "?, follower 7, candidate 8, leader 7"),
        ]);
    }
}
