//! The failovers, each as a replay: a list of steps, and for each step a picture of the processes at that moment.
//!
//! The page's script only chooses which of these pictures is shown. A picture has nothing but what the steps so far have
//! said, so a process that has recorded nothing appears without a state.

use bazaar_protocol::{
    ReplicaId,
    status::{
        failover::{Action, Failover, Step},
        health::counted,
    },
};
use maud::{Markup, html};

use super::{
    picture::{Look, Message, Node, Picture},
    text::{clock, grouped, ms},
};
use crate::dashboard::model::{ObservedFailover, ObservedOutage, View};

/// Renders the last failovers: the newest in full, and the older ones collapsed.
pub(super) fn list(view: &View) -> Markup {
    // Of these replicas, the newest events are not known. The last old leader has missed the election anyway.
    let old_leader = view.failovers.first().map(|newest| newest.failover.old_leader);
    let mut absent = view.replicas.iter().filter(|replica| !replica.is_current && Some(replica.id) != old_leader);
    let caveat = absent.next().map(|replica| {
        html! { p.note { "Replica " (replica.id) " does not answer, so what it has recorded may be missing here." } }
    });
    let Some((newest, older)) = view.failovers.split_first() else {
        return caveat.unwrap_or_else(|| {
            html! {
                p { "No failover yet. When the leader fails, the other replicas elect a new one." }
                p { "You can then replay that election here, step by step." }
            }
        });
    };
    let replicas: Vec<ReplicaId> = view.replicas.iter().map(|replica| replica.id).collect();
    let key = |observed: &ObservedFailover| format!("term-{}", observed.failover.term);
    html! {
        div.failover data-key=(key(newest)) { p.title { (title(newest)) } (replay(newest, &replicas)) }
        @if let Some(caveat) = caveat { (caveat) }
        @for observed in older {
            details.failover data-key=(key(observed)) { summary { (title(observed)) } (replay(observed, &replicas)) }
        }
    }
}

/// Renders the headline of a failover: its time as `HH:MM:SS`, the new leader, and how long trades waited.
fn title(ObservedFailover { failover, outage, .. }: &ObservedFailover) -> Markup {
    html! {
        time { (&clock(failover.elected)[..8]) } " Replica " (failover.leader) " took over in term " (failover.term) "."
        @if let Some((begin, end)) = outage.and_then(|outage| outage.gap) { " Trades waited " strong { (ms(end - begin)) } "." }
    }
}

/// Renders the steps of a failover as buttons, each with its hidden picture, below the effect on trades.
fn replay(ObservedFailover { failover, outage, lost }: &ObservedFailover, replicas: &[ReplicaId]) -> Markup {
    let began = failover.steps.first().map_or(failover.elected, |step| step.at);
    let mut picture = before(failover, outage.as_ref(), replicas);
    let mut frames = vec![frame(
        "before",
        &format!("replica {} led term {}", failover.old_leader, failover.old_term),
        "A crash or a pause leaves no record, so the times count from its first sign.",
        &picture,
    )];
    for step in &failover.steps {
        advance(&mut picture, step, failover);
        let time = format!("{} ms", grouped((step.at - began).round() as u64));
        frames.push(frame(&time, &step.to_string(), explanation(&step.action), &picture));
    }
    html! {
        p.note {
            @if let Some(outage) = outage { (counts(outage)) }
            @if let Some(lost) = lost { " Orders lost: " (lost) "." }
        }
        ol.steps aria-label="Steps, with their times since the first one that was recorded" { @for frame in frames { (frame) } }
    }
}

/// Renders one step.
fn frame(time: &str, sentence: &str, explanation: &str, picture: &Picture) -> Markup {
    html! {
        li {
            button.step type="button" tabindex="-1" { time { (time) } " " span { (sentence) } }
            div.frame hidden data-explanation=(explanation) { (picture.render()) }
        }
    }
}

/// The picture before the first step.
fn before(failover: &Failover, outage: Option<&ObservedOutage>, replicas: &[ReplicaId]) -> Picture {
    let Failover { old_leader, old_term, .. } = *failover;
    let node = |id: ReplicaId| match id {
        _ if id == old_leader => Node::new(Look::Leader, format!("leader, term {old_term}")),
        _ if failover.followers.contains(&id) => follower(old_term),
        _ => unrecorded(),
    };
    let message = |to: &ReplicaId| Message { from: old_leader, to: *to, label: "entries, heartbeats" };
    Picture {
        frontend: outage.map_or_else(unrecorded, |outage| sending_to(outage.lost)),
        catalog: unrecorded(),
        replicas: replicas.iter().map(|id| (*id, node(*id))).collect(),
        route: outage.map(|outage| outage.lost),
        publisher: None,
        messages: failover.followers.iter().map(message).collect(),
    }
}

/// Changes the picture to show one more step of `failover`.
fn advance(picture: &mut Picture, step: &Step, failover: &Failover) {
    let replica = step.replica;
    // A leader that is cut off or hands over has recorded that, and so has kept running.
    let is_gone = failover.time_of(|action| matches!(action, Action::Isolated | Action::Transferred { .. })).is_none();
    picture.messages.clear();
    let mut send = |from, to, label| picture.messages.push(Message { from, to, label });
    // The box that the step changes, if that is one of a replica.
    let change = match step.action {
        Action::Noticed { leader, exited: true } => Some((leader, Node::new(Look::Down, "has exited"))),
        Action::Noticed { leader, .. } if is_gone => Some((leader, Node::new(Look::Down, "silent"))),
        Action::TradesStalled | Action::RouteLost if is_gone && Some(step.at) < failover.caused() => {
            Some((replica, Node::new(Look::Down, "no answer")))
        }
        Action::Transferred { to, .. } => {
            send(replica, to, "take over");
            None
        }
        Action::Stood { term } => {
            // Only an answer proves that a request has arrived.
            for answer in &failover.steps {
                if let Action::Voted { candidate, term: asked } | Action::Refused { candidate, term: asked, .. } =
                    answer.action
                    && (candidate, asked) == (replica, term)
                    && answer.at <= failover.elected
                {
                    send(replica, answer.replica, "vote for me?");
                }
            }
            Some((replica, Node::new(Look::Waiting, format!("candidate, term {term}"))))
        }
        Action::Voted { candidate, term } => {
            send(replica, candidate, "yes");
            Some((replica, follower(term)))
        }
        Action::Refused { candidate, .. } => {
            send(replica, candidate, "no");
            None
        }
        Action::Elected { term } => Some((replica, Node::new(Look::Leader, format!("leader, term {term}")))),
        Action::Restarted => Some((replica, Node::new(Look::Waiting, "starting"))),
        Action::SteppedDown { term } => Some((replica, follower(term))),
        Action::Truncated { .. } => {
            send(failover.leader, replica, "entries");
            None
        }
        _ => None,
    };
    // A timer started this election. The old leader is gone, but nobody has recorded how.
    if matches!(step.action, Action::Stood { .. })
        && failover.caused().is_none()
        && let Some(old) = picture.node(failover.old_leader).filter(|old| old.look == Look::Leader && !old.is_cut)
    {
        *old = unrecorded();
    }
    if let Some((id, changed)) = change
        && let Some(node) = picture.node(id)
    {
        *node = changed;
    }
    match step.action {
        Action::Isolated | Action::Healed => {
            picture.node(replica).into_iter().for_each(|node| node.is_cut = step.action == Action::Isolated);
        }
        // The others learn of the new leader by its first entry, which leaves no step. So their old state may be over.
        Action::Ready => {
            let current = follower(failover.term).state;
            let others = picture.replicas.iter_mut().filter(|(id, _)| ![replica, failover.old_leader].contains(id));
            others.filter(|(_, node)| node.state != current).for_each(|(_, node)| *node = unrecorded());
        }
        Action::TradesStalled => picture.frontend = Node::new(Look::Waiting, format!("waits for replica {replica}")),
        Action::RouteLost => {
            picture.frontend = Node::new(Look::Waiting, "looks for a leader");
            picture.route = None;
        }
        Action::RouteFound => {
            picture.frontend = sending_to(replica);
            picture.route = Some(replica);
        }
        _ => {}
    }
}

fn follower(term: u64) -> Node {
    Node::new(Look::Follower, format!("follower, term {term}"))
}

fn sending_to(leader: ReplicaId) -> Node {
    Node::new(Look::Up, format!("uses replica {leader}"))
}

fn unrecorded() -> Node {
    Node::new(Look::Unrecorded, "not recorded")
}

/// Says in one sentence why a step happens, or why it matters.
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
        Action::SteppedDown { .. } => {
            "A replica that sees a higher term knows that its own time as the leader is over."
        }
        Action::Truncated { .. } => "No majority had stored this, so no client was told of it, and it can be dropped.",
        Action::TradesStalled => "A leader answers a trade only when a majority has stored it.",
        Action::RouteLost => "The frontend holds the trades back, and checks the replicas from the highest id down.",
        Action::RouteFound => "The frontend trusts the leader with the highest term, and sends its open trades there.",
        Action::TradeAnswered => "A trade that is sent again has the same key, so it happens only once.",
    }
}

/// Describes in one sentence how many trades were retried, were recognized as duplicates, or timed out during an
/// outage.
fn counts(outage: &ObservedOutage) -> String {
    if !outage.has_waited {
        return "No trades were waiting.".into();
    }
    let retried = counted(outage.resent, "trade") + " retried";
    format!("{retried}, {} prevented, {} timed out.", counted(outage.replayed, "duplicate"), outage.expired)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::{
        fixtures,
        history::{Orders, failovers},
    };

    fn observed(outages: &[ObservedOutage]) -> Vec<ObservedFailover> {
        failovers(&fixtures::after_a_crash(), outages, Orders { held: Some(510), agreed: Some(505) })
    }

    fn shown(failovers: Vec<ObservedFailover>) -> String {
        list(&View { failovers, ..fixtures::view() }).into_string()
    }

    #[test]
    fn a_new_cluster_has_no_failover() {
        let html = shown(Vec::new());
        assert!(html.contains("No failover yet") && !html.contains("lost"), "{html}");
        let html = list(&View { replicas: fixtures::after_a_crash(), ..fixtures::view() }).into_string();
        assert!(html.contains("Replica 3 does not answer") && !html.contains("No failover"), "{html}");
    }

    #[test]
    fn each_picture_shows_the_moment_of_its_step() {
        let ObservedFailover { failover, outage, .. } = observed(&[fixtures::outage()]).remove(0);
        let mut picture = before(&failover, outage.as_ref(), &[1, 2, 3, 4]);
        let mut moments = Vec::new();
        for step in &failover.steps {
            advance(&mut picture, step, &failover);
            let states = picture.replicas[..3].iter().map(|(_, node)| node.state.replace(", term", ""));
            let arrows = picture.messages.iter().map(|Message { from, to, label }| format!("{from}>{to} {label}"));
            let route = picture.route.map(|id| format!("trades>{id}"));
            moments.push(states.chain(arrows).chain(route).collect::<Vec<_>>().join(", "));
            assert_eq!(picture.replicas[3].1.look, Look::Unrecorded);
        }
        let expected = [
            "follower 7, follower 7, no answer, trades>3",
            "follower 7, follower 7, no answer",
            "follower 7, follower 7, has exited",
            "follower 7, candidate 8, has exited, 2>1 vote for me?",
            "follower 8, candidate 8, has exited, 1>2 yes",
            "follower 8, leader 8, has exited",
            "follower 8, leader 8, has exited",
            "follower 8, leader 8, has exited, trades>2",
            "follower 8, leader 8, has exited, trades>2",
        ];
        assert_eq!(moments, expected);
    }

    #[test]
    fn only_observed_failovers_have_measurements() {
        let html = shown(observed(&[]));
        assert!(!html.contains("waited") && !html.contains("prevented") && !html.contains("lost:"), "{html}");
        let html = shown(observed(&[fixtures::outage()]));
        for text in ["Trades waited <strong>24 ms", "12 trades retried, 2 duplicates prevented", "Orders lost: 0."] {
            assert!(html.contains(text), "{text}: {html}");
        }
        let html = shown(observed(&[ObservedOutage { gap: None, expired: 3, ..fixtures::outage() }]));
        assert!(html.contains("3 timed out") && !html.contains("No trades were waiting"), "{html}");
    }
}
