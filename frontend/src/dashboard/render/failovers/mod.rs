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
mod tests;
