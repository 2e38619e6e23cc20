//! The banner with the cluster's state, the live picture of its processes, and the next step.

use bazaar_protocol::{
    api::Role,
    status::health::{Audience, CatalogProblem, ClusterState, NextStep, Process},
};
use maud::{Markup, html};

use super::{
    Verbs,
    picture::{Kind, Look, Message, Node, Picture},
    text::clock,
};
use crate::dashboard::{
    control::Verb,
    model::{ReplicaState, View},
};

/// Renders the banner with the cluster's state.
pub(super) fn state(view: &View) -> Markup {
    let class = match view.condition.state {
        ClusterState::Healthy => "healthy",
        ClusterState::Degraded => "degraded",
        ClusterState::Unavailable => "unavailable",
        ClusterState::Unknown => "unknown",
    };
    let summary = &view.condition.summary;
    let (verdict, reasons) = summary.split_once(": ").unwrap_or((summary, ""));
    html! {
        div #banner class={ "banner " (class) } data-can-spare-leader[view.condition.can_spare_leader] {
            p.sentence role="status" { strong { (verdict) } " " span { (reasons) } }
            p.now { (&clock(view.at_unix_ms)[..8]) " UTC" }
        }
        div #warnings role="status" { @for warning in &view.warnings { p { (warning) } } }
    }
}

/// Renders the picture of the processes as they are now.
pub(super) fn diagram(view: &View, verbs: Verbs<'_>) -> Markup {
    let readiness =
        |is_ready| if is_ready { Node::new(Look::Up, "ready") } else { Node::new(Look::Waiting, "not ready") };
    let catalog = match &view.catalog_problem {
        Some(CatalogProblem::Absent(absence)) => Node::new(Look::Down, absence.state()),
        problem => readiness(problem.is_none()),
    };
    let is_reachable = |id: &_| view.replicas.iter().any(|replica| replica.id == *id && replica.is_reachable());
    let marked = |replica: &ReplicaState| {
        let node = replica_node(replica, verbs);
        let looks_well = matches!(node.look, Look::Leader | Look::Follower) && !node.is_cut && !node.lacks_quorum;
        let mut findings = view.condition.findings.iter().filter(|_| looks_well);
        let finding = findings.find(|finding| finding.suspects.contains(&Process::Replica(replica.id)));
        Node { finding: finding.map(|finding| finding.what.clone()), ..node }
    };
    let picture = Picture {
        frontend: readiness(view.knows_leader),
        catalog: Node { verbs: buttons(verbs("catalog"), catalog.look != Look::Down), ..catalog },
        replicas: view.replicas.iter().map(|replica| (replica.id, marked(replica))).collect(),
        route: view.route.filter(is_reachable),
        publisher: view.leader().filter(|_| view.catalog_problem.is_none()).map(|leader| leader.id),
        messages: view.leader().map(|leader| copies(leader, &view.replicas)).unwrap_or_default(),
        checks: Vec::new(),
    };
    picture.render()
}

/// Renders the first thing that the operator should do, if any, with its command. A playground also gets a button.
pub(super) fn next_step(view: &View, verbs: Verbs<'_>) -> Markup {
    let Some(step) = view.condition.next_steps.first() else { return html! { span { } } };
    let cure = match step {
        NextStep::Start(processes) => processes.first().map(|process| (Verb::Restart, process.clone())),
        NextStep::Resume(process) => Some((Verb::Resume, process.clone())),
        NextStep::Heal(id) => Some((Verb::Heal, Process::Replica(*id))),
        _ => None,
    };
    let button = cure.and_then(|(verb, process)| {
        // The control route takes the keys of the diagram's nodes.
        let (key, name) = match process {
            Process::Replica(id) => (id.to_string(), format!("replica-{id}")),
            Process::Catalog => ("catalog".into(), "catalog".into()),
            Process::Frontend(_) => return None,
        };
        // A replica can be healed whenever it can be paused.
        let needed = if verb == Verb::Heal { Verb::Pause } else { verb };
        verbs(&name).contains(&needed).then(|| (verb.as_str(), key, Audience::Public.name(&process)))
    });
    let words = match (&button, step) {
        (Some(("heal", ..)), _) => Some("cluster heal".into()),
        (Some((verb, key, _)), _) => Some(format!("cluster {verb} {key}")),
        (_, NextStep::ReplaceCorrupt(_)) => Some("members replace --help".into()),
        (_, NextStep::Recover) => Some("recover --help".into()),
        // The other sentences need no command, or one that depends on the service manager.
        _ => step.command(),
    };
    html! {
        p #next-step role="status" {
            strong { "Next step: " } (step.sentence(|it| Audience::Public.name(it))) ". "
            @if let Some((verb, key, name)) = &button {
                @let object = if *verb == "heal" { "all replicas" } else { name.as_str() };
                span.local data-process=(key) { button.primary type="button" data-verb=(verb) { (verb) " " (object) } }
            }
            @if let Some(words) = &words { span.command { "Run " code { "bazaar " (words) } } }
        }
    }
}

/// Whether the replica is a follower with no leader contact. It may still remember the last one.
fn lacks_leader(replica: &ReplicaState) -> bool {
    // A replica of another cluster responds, but its Raft state is not kept.
    let has_problem = replica.is_current && replica.current().is_none_or(|raft| raft.problem.is_some());
    let follower = replica.health.as_ref().ok().filter(|health| health.role == Role::Follower);
    replica.is_member && follower.is_some_and(|health| health.leader.is_none() || health.isolated || has_problem)
}

/// One arrow from the leader to each replica that reports contact with it.
fn copies(leader: &ReplicaState, replicas: &[ReplicaState]) -> Vec<Message> {
    let follows = |other: &&ReplicaState| {
        let hears = other.health.as_ref().is_ok_and(|health| health.leader == Some(leader.id));
        hears
            && other.is_member
            && !lacks_leader(other)
            && other.id != leader.id
            && !other.is_isolated()
            && !leader.is_isolated()
    };
    let message = |other: &ReplicaState| Message { from: leader.id, to: other.id, kind: Kind::Heartbeats };
    replicas.iter().filter(follows).map(message).collect()
}

/// The buttons of a process. One that `responds` although we cannot kill it was started by hand, and gets none.
fn buttons(verbs: &[Verb], responds: bool) -> Vec<Verb> {
    if responds && !verbs.contains(&Verb::Kill) { Vec::new() } else { verbs.to_vec() }
}

/// The node of one replica, with its role, its term and its buttons.
fn replica_node(replica: &ReplicaState, verbs: Verbs<'_>) -> Node {
    let mut verbs = buttons(verbs(&format!("replica-{}", replica.id)), replica.health.is_ok());
    // Only a running process can be paused, and only a running replica can be isolated or healed.
    if verbs.contains(&Verb::Pause) {
        verbs.push(if replica.is_isolated() { Verb::Heal } else { Verb::Isolate });
    }
    let health = match &replica.health {
        Ok(health) => health,
        Err(absence) => return Node { verbs, ..Node::new(Look::Down, absence.state()) },
    };
    if replica.is_removed() {
        return Node { verbs, ..Node::new(Look::Unrecorded, "removed") };
    }
    let (look, remark) = match health.role {
        Role::Candidate => (Look::Candidate, ""),
        Role::Leader if health.accepts_trades() => (Look::Leader, ""),
        Role::Follower if lacks_leader(replica) => (Look::Waiting, ", no leader"),
        Role::Follower => (Look::Follower, ""),
        _ => (Look::Waiting, ""),
    };
    let state = format!("{}, term {}{remark}", health.role_name(), health.term);
    Node { look, state, is_cut: health.isolated, lacks_quorum: replica.has_lost_majority(), finding: None, verbs }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{
        api::{Health, ServiceAddress},
        status::health::{Absence, FindingView},
    };

    use super::*;
    use crate::dashboard::{
        fixtures,
        render::ring::{self, Ring},
    };

    #[test]
    fn the_banner_has_the_style_of_the_clusters_state() {
        use ClusterState::*;
        for condition in [Healthy, Degraded, Unavailable, Unknown] {
            let mut view = fixtures::view();
            view.condition.state = condition;
            let html = state(&view).into_string();
            assert!(html.contains(&format!("class=\"banner {condition:?}\"").to_lowercase()), "{html}");
        }
    }

    #[test]
    fn the_diagram_shows_roles_and_the_route_of_trades() {
        let mut view = fixtures::view();
        fixtures::stop(&mut view.replicas[0], Absence::Down("refused".into()));
        let html = diagram(&view, &|_| &[]).into_string();
        assert!(html.contains("class=\"node leader\" data-node=\"3\""), "{html}");
        assert!(html.contains("class=\"node down\" data-node=\"1\""));
        assert_eq!((html.matches("link trades").count(), html.matches("link heartbeats").count()), (1, 1));
        assert!(!html.contains("button"));
    }

    #[test]
    fn trades_go_to_the_replica_that_the_frontend_uses_and_stocks_come_from_the_leader() {
        let html = diagram(&View { route: Some(2), ..fixtures::view() }, &|_| &[]).into_string();
        let ring = Ring::new(3);
        for (class, (points, _)) in [("trades", ring.trades(1)), ("stocks", ring.stocks(2))] {
            assert!(html.contains(&format!("link {class}\"><path d=\"{}\"", ring::path(&points))), "{class}: {html}");
        }
    }

    #[test]
    fn a_replica_gets_the_buttons_of_its_own_process() {
        let mut view = fixtures::view();
        view.condition.next_steps = vec![NextStep::Resume(Process::Replica(2))];
        let verbs: Verbs<'_> = &|name| if name == "replica-2" { &[Verb::Kill, Verb::Resume] } else { &[] };
        let html = diagram(&view, verbs).into_string();
        assert!(html.contains("data-key=\"node-2\" data-verbs=\"kill resume\""), "{html}");
        assert_eq!(html.matches("data-verbs").count(), 1);
        let html = next_step(&view, verbs).into_string();
        assert!(html.contains("data-process=\"2\"") && html.contains(">resume replica 2</button>"), "{html}");
    }

    #[test]
    fn a_replica_of_another_cluster_does_not_follow_the_leader_that_it_remembers() {
        assert!(!lacks_leader(&fixtures::replica(1)));
        assert!(lacks_leader(&ReplicaState { raft: None, ..fixtures::replica(1) }));
    }

    #[test]
    fn only_a_process_that_refuses_connections_is_called_down() {
        let catalog_problem = Some(CatalogProblem::NotReady("no leader".into()));
        let mut view = View { catalog_problem, knows_leader: false, ..fixtures::view() };
        let html = diagram(&view, &|_| &[]).into_string();
        assert!(html.matches("node waiting").count() == 2 && !html.contains("node down"), "{html}");
        for (absence, state) in [(Absence::Paused, "paused"), (Absence::Silent("timeout".into()), "silent")] {
            view.catalog_problem = Some(CatalogProblem::Absent(absence.clone()));
            fixtures::stop(&mut view.replicas[0], absence);
            let html = diagram(&view, &|_| &[]).into_string();
            assert_eq!(html.matches(&format!(">{state}</tspan>")).count(), 2, "{html}");
            assert!(!html.contains("link stocks"), "{html}");
        }
    }

    #[test]
    fn a_leader_without_a_majority_says_so() {
        let mut view = fixtures::view();
        view.replicas[2].raft.as_mut().unwrap().problem = Some("replica 1 at 10.0.0.1 does not respond".into());
        let html = diagram(&view, &|_| &[]).into_string();
        assert!(html.contains("leader, term 7, no quorum") && !html.contains("node leader"), "{html}");
    }

    #[test]
    fn an_isolated_replica_has_a_cut_and_a_button_that_ends_it() {
        let mut view = fixtures::view();
        view.replicas[0].health.as_mut().unwrap().isolated = true;
        let html = diagram(&view, &|_| &[Verb::Kill, Verb::Pause]).into_string();
        let texts = ["link cut", "link heartbeats", "pause heal", "pause isolate"];
        assert_eq!(texts.map(|text| html.matches(text).count()), [2, 1, 1, 2], "{html}");
    }

    #[test]
    fn screen_readers_get_a_sentence_without_the_time() {
        let banner = state(&fixtures::view()).into_string();
        assert!(banner.contains("class=\"banner healthy\""));
        let spoken = banner.split("role=\"status\"").nth(1).unwrap().split("</p>").next().unwrap();
        assert!(!spoken.contains("UTC") && spoken.contains("leads term 7;"));
    }

    #[test]
    fn only_a_process_that_does_not_respond_is_offered_a_restart() {
        let mut view = fixtures::view();
        fixtures::stop(&mut view.replicas[0], Absence::Down("refused".into()));
        assert_eq!(diagram(&view, &|_| &[Verb::Restart]).into_string().matches("data-verbs").count(), 1);
        view.catalog_problem = Some(CatalogProblem::Absent(Absence::Down("refused".into())));
        assert_eq!(diagram(&view, &|_| &[Verb::Restart]).into_string().matches("data-verbs").count(), 2);
    }

    #[test]
    fn the_next_step_has_its_command_and_a_button_only_where_that_works() {
        let shown = |step, verbs: &'static [Verb]| {
            let mut view = fixtures::view();
            view.condition.next_steps = vec![step];
            next_step(&view, &|_| verbs).into_string()
        };
        let start = || NextStep::Start(vec![Process::Replica(2)]);
        assert!(shown(start(), &[Verb::Restart]).contains("data-verb=\"restart\">restart replica 2<"));
        assert!(shown(NextStep::Heal(1), &[Verb::Pause]).contains("data-verb=\"heal\">heal all replicas<"));
        assert!(shown(start(), &[Verb::Restart]).contains("<code>bazaar cluster restart 2</code>"));
        assert!(shown(start(), &[]).ends_with("start replica 2. </p>"));
        assert!(shown(NextStep::Replace(2), &[Verb::Restart]).contains("<code>bazaar members replace 2</code>"));
        assert!(shown(NextStep::ReplaceCorrupt(2), &[]).contains("<code>bazaar members replace --help</code>"));
        assert!(shown(NextStep::Recover, &[]).contains("<code>bazaar recover --help</code>"));
        let frontend = shown(NextStep::Start(vec![Process::Frontend("a:1".into())]), &[Verb::Restart]);
        assert!(frontend.contains("start ") && !frontend.contains("button"), "{frontend}");
        assert!(!next_step(&fixtures::view(), &|_| &[]).into_string().contains("next-step"));
    }

    /// The classes of the lines and then of the nodes, in the order in which they are drawn, after a `change`.
    fn drawn(change: impl FnOnce(&mut View)) -> String {
        let mut view = fixtures::view();
        change(&mut view);
        let html = diagram(&view, &|_| &[]).into_string();
        let classes = html.split("<g class=\"").skip(1).map(|rest| rest.split('"').next().unwrap());
        Vec::from_iter(classes).join(" ").replace("link ", "").replacen("node ", "| ", 1).replace("node ", "")
    }

    fn health(replica: &mut ReplicaState) -> &mut Health {
        replica.health.as_mut().unwrap()
    }

    fn add_problem(replica: &mut ReplicaState) {
        replica.raft.as_mut().unwrap().problem = Some("no contact".into());
    }

    #[test]
    fn only_a_member_that_hears_from_the_leader_has_an_arrow_from_it() {
        type Change = fn(&mut ReplicaState);
        let cases: [(Role, Change, &str, &str); 11] = [
            (Role::Follower, |_| {}, "idle heartbeats", "follower"),
            (Role::Follower, |it| it.is_current = false, "idle heartbeats", "follower"),
            (Role::Follower, |it| health(it).leader = Some(2), "idle idle", "follower"),
            (Role::Follower, |it| health(it).leader = None, "idle idle", "waiting"),
            (Role::Follower, add_problem, "idle idle", "waiting"),
            (Role::Follower, |it| health(it).isolated = true, "cut cut", "waiting isolated"),
            (Role::Follower, |it| it.is_member = false, "idle idle", "unrecorded"),
            (Role::Joining, |it| it.is_member = false, "idle idle", "waiting"),
            (Role::Learner, add_problem, "idle heartbeats", "waiting"),
            (Role::Learner, |it| health(it).isolated = true, "cut cut", "waiting isolated"),
            (Role::Candidate, |it| health(it).leader = None, "idle idle", "candidate"),
        ];
        for (number, (role, change, lines, look)) in cases.into_iter().enumerate() {
            let shown = drawn(|view| {
                health(&mut view.replicas[0]).role = role;
                change(&mut view.replicas[0]);
            });
            assert_eq!(
                shown,
                format!("{lines} heartbeats trades stocks | up {look} follower leader up"),
                "case {number}"
            );
        }
    }

    #[test]
    fn no_arrow_leaves_an_isolated_leader_and_no_trades_go_to_one_that_is_down() {
        let isolated = drawn(|view| health(&mut view.replicas[2]).isolated = true);
        assert_eq!(isolated, "idle cut cut trades stocks | up follower follower waiting isolated up");
        let down = drawn(|view| {
            view.leader = None;
            fixtures::stop(&mut view.replicas[2], Absence::Paused);
        });
        assert_eq!(down, "idle idle idle | up follower follower down up");
    }

    #[test]
    fn a_finding_marks_its_suspects_unless_their_nodes_show_a_problem_already() {
        let nodes = |suspects: [u64; 2], change: fn(&mut [ReplicaState])| {
            let shown = drawn(|view| {
                let suspects = suspects.map(Process::Replica).into();
                view.condition.findings = vec![FindingView { what: "a slow link".into(), suspects }];
                change(&mut view.replicas);
            });
            shown.split_once("| ").unwrap().1.to_owned()
        };
        assert_eq!(nodes([1, 3], |_| {}), "up follower mark follower leader mark up");
        assert_eq!(
            nodes([1, 3], |all| all.iter_mut().step_by(2).for_each(add_problem)),
            "up waiting follower waiting up"
        );
        let isolate_the_only_voter = |all: &mut [ReplicaState]| {
            health(&mut all[2]).voters = vec![ServiceAddress { id: 3, service: String::new() }];
            health(&mut all[2]).isolated = true;
        };
        assert_eq!(nodes([2, 3], isolate_the_only_voter), "up follower follower mark leader isolated up");
    }

    #[test]
    fn screen_readers_get_the_name_and_the_state_of_each_process() {
        let mut view = fixtures::view();
        add_problem(&mut view.replicas[0]);
        health(&mut view.replicas[1]).isolated = true;
        let html = diagram(&view, &|_| &[]).into_string();
        let labels = html.split("role=\"img\" aria-label=\"").skip(1).map(|rest| rest.split('"').next().unwrap());
        let expected = [
            "frontend, ready",
            "replica 1, follower, term 7, no leader",
            "replica 2, follower, term 7, no leader, cut off",
            "replica 3, leader, term 7",
            "catalog, ready",
        ];
        assert_eq!(Vec::from_iter(labels), expected);
    }

    #[test]
    fn a_legend_replaces_the_labels_of_the_lines_between_more_than_three_replicas() {
        for (count, labels, legend) in [(3, 2, 0), (4, 0, 1)] {
            let view = View { replicas: (1..=count).map(fixtures::replica).collect(), ..fixtures::view() };
            let html = diagram(&view, &|_| &[]).into_string();
            let texts = ["AppendEntries</text>", "AppendEntries</span>", "class=\"stroke "];
            assert_eq!(texts.map(|text| html.matches(text).count()), [labels, legend, legend], "{html}");
        }
    }

    #[test]
    fn idle_lines_lie_beneath_the_others() {
        let shown = drawn(|view| view.replicas.push(fixtures::replica(4)));
        assert!(shown.starts_with("idle idle idle heartbeats heartbeats heartbeats trades"), "{shown}");
    }
}
