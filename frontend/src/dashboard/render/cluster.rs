//! The banner with the cluster's state, and the diagram of its processes.

use bazaar_protocol::status::health::ClusterState;
use maud::{Markup, html};

use super::{Verbs, text::clock};
use crate::dashboard::{
    control::Verb,
    model::{ReplicaState, View},
};

/// Horizontal centres of these processes in the diagram, in percent of its width. The replicas have equal columns.
const FRONTEND_X: i32 = 20;
const CATALOG_X: i32 = 80;

/// Renders the banner with the cluster's state. Screen readers get its sentence without the time since the election,
/// which would change at every update.
pub(super) fn state(view: &View) -> Markup {
    let class = match view.condition.state {
        ClusterState::Healthy => "healthy",
        ClusterState::Degraded => "degraded",
        ClusterState::Unavailable => "unavailable",
        ClusterState::Unknown => "unknown",
    };
    html! {
        div #banner class={ "banner " (class) } {
            p.sentence aria-hidden="true" { (view.condition.sentence) }
            p.visually-hidden role="status" { (view.steady.sentence) }
            p.now { (&clock(view.at_unix_ms)[..8]) " UTC" }
        }
    }
}

/// Renders the diagram of the frontend, the catalog and the replicas. Its arrows are drawn only in the areas between
/// the boxes, so that they cross no text.
pub(super) fn diagram(view: &View, verbs: Verbs<'_>) -> Markup {
    let count = view.replicas.len().max(1) as i32;
    // The replicas have columns of equal width. `xs` pairs each replica with the centre of its column, in percent, and
    // `x_of` finds that position for a replica that is reachable.
    let centre = |(place, replica): (i32, _)| (replica, 50 * (2 * place + 1) / count);
    let xs: Vec<(&ReplicaState, i32)> = (0..).zip(&view.replicas).map(centre).collect();
    let x_of = |id| xs.iter().find(|(replica, _)| Some(replica.id) == id && replica.is_reachable()).map(|(_, x)| *x);
    let leader = x_of(view.leader().map(|leader| leader.id));
    let is_catalog_ready = view.catalog_problem.is_none();
    // A state is a pair of a CSS class and the text to show.
    let state = |is_ready| if is_ready { ("up", "ready") } else { ("waiting", "not ready") };
    let catalog = if view.catalog_answers { state(is_catalog_ready) } else { ("down", "down") };
    html! {
        p { "The frontend sends trades to the leader, along the blue line. The leader copies them to the other replicas and to the catalog, which answers lookups." }
        div.diagram {
            div.servers {
                (process("frontend", "frontend", state(view.frontend_problem.is_none()), &[]))
                svg aria-hidden="true" { (arrow_heads()) (line("", (0, 50), (100, 50))) }
                (process("catalog", "catalog", catalog, verbs("catalog")))
            }
            svg.above aria-hidden="true" {
                @if let Some(x) = x_of(view.route) { (line("trades", (FRONTEND_X, 0), (x - 3, 98))) }
                @if let (Some(x), true) = (leader, is_catalog_ready) {
                    (line("", (x + 3, 100), (CATALOG_X, 2)))
                }
            }
            div.replicas { @for replica in &view.replicas { (replica_node(replica, verbs)) } }
            svg.below aria-hidden="true" {
                @if let Some((leader, x)) = view.leader().zip(leader) { (copies(leader, x, &xs)) }
                @for (_, x) in xs.iter().filter(|(replica, _)| replica.is_isolated()) { (cut(*x)) }
            }
        }
    }
}

/// Draws the arrows that show replication, from the leader to each replica that it reaches. Horizontal positions are in
/// percent of the width.
fn copies(leader: &ReplicaState, from: i32, replicas: &[(&ReplicaState, i32)]) -> Markup {
    let is_connected = |other: &ReplicaState| other.is_reachable() && !other.is_isolated() && !leader.is_isolated();
    html! {
        @for (_, x) in replicas.iter().filter(|(other, _)| other.id != leader.id && is_connected(other)) {
            line x1={ (from) "%" } y1="0%" x2={ (from) "%" } y2="80%" { }
            line x1={ (from) "%" } y1="80%" x2={ (x) "%" } y2="80%" { }
            (line("", (*x, 80), (*x, 8)))
        }
    }
}

/// Draws the mark below an isolated replica: a short line that ends at a cross, at `x` percent of the width.
fn cut(x: i32) -> Markup {
    html! {
        line.cut x1={ (x) "%" } y1="0%" x2={ (x) "%" } y2="30%" { }
        text.cut x={ (x) "%" } y="68%" { "✕ cut" }
    }
}

/// Defines the two SVG arrowheads to which the lines of the diagram refer: a plain one, and one for trades.
fn arrow_heads() -> Markup {
    html! {
        defs {
            @for id in ["head", "head-trades"] {
                marker id=(id) viewBox="0 0 8 8" refX="7" refY="4" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto" {
                    path d="M0 0 L8 4 L0 8 z" { }
                }
            }
        }
    }
}

/// Draws an arrow. The positions are in percent of the picture's width and height.
fn line(class: &str, from: (i32, i32), to: (i32, i32)) -> Markup {
    let head = if class.is_empty() { "url(#head)".to_owned() } else { format!("url(#head-{class})") };
    html! { line class=(class) x1={ (from.0) "%" } y1={ (from.1) "%" } x2={ (to.0) "%" } y2={ (to.1) "%" } marker-end=(head) { } }
}

/// Renders the box of one replica, with its role, its term and its buttons.
fn replica_node(replica: &ReplicaState, verbs: Verbs<'_>) -> Markup {
    let role = replica.role();
    let class = match role.as_str() {
        _ if replica.is_isolated() => "isolated",
        "leader" | "follower" | "down" => role.as_str(),
        _ => "waiting",
    };
    let id = format!("replica-{}", replica.id);
    let mut verbs = verbs(&id).to_vec();
    // Only a running process can be paused, and only a running replica can be isolated or healed.
    if verbs.contains(&Verb::Pause) {
        verbs.push(if replica.is_isolated() { Verb::Heal } else { Verb::Isolate });
    }
    let state = match replica.term() {
        Some(term) if replica.is_isolated() => format!("isolated {role}, term {term}"),
        Some(term) => format!("{role}, term {term}"),
        None => role.clone(),
    };
    process(&id, &format!("replica {}", replica.id), (class, &state), &verbs)
}

/// Renders the box of one process, with a button for each of the `verbs`. `state` is the text, and `class` chooses its
/// style.
fn process(id: &str, name: &str, (class, state): (&str, &str), verbs: &[Verb]) -> Markup {
    html! {
        div id={ "node-" (id) } class={ "node " (class) } {
            strong { (name) } " " span { (state) }
            @if !verbs.is_empty() {
                div.controls {
                    @for verb in verbs.iter().map(|verb| verb.as_str()) {
                        button type="button" data-key=(verb) data-verb=(verb) data-process=(id.trim_start_matches("replica-"))
                            aria-label={ (verb) " " (name) } { (verb) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures;

    #[test]
    fn the_diagram_shows_roles_and_the_route_of_trades() {
        let mut view = fixtures::view();
        view.replicas[0].health = Err("refused".into());
        let html = diagram(&view, &|_| &[]).into_string();
        assert!(html.contains("id=\"node-replica-3\" class=\"node leader\""), "{html}");
        assert!(html.contains("id=\"node-replica-1\" class=\"node down\""));
        assert_eq!(html.matches("class=\"trades\"").count(), 1);
        assert!(!html.contains("<button"));
    }

    #[test]
    fn only_a_process_that_does_not_respond_is_down() {
        let problem = || Some("no leader".to_owned());
        let view = View { catalog_problem: problem(), frontend_problem: problem(), ..fixtures::view() };
        let html = diagram(&view, &|_| &[]).into_string();
        assert!(html.matches("node waiting").count() == 2 && !html.contains("node down"), "{html}");
        let html = diagram(&View { catalog_answers: false, ..view }, &|_| &[]).into_string();
        assert!(html.contains("id=\"node-catalog\" class=\"node down\""), "{html}");
    }

    #[test]
    fn the_buttons_of_a_playground_are_on_the_processes() {
        let verbs: Verbs<'_> =
            &|name| if name == "replica-1" { &[Verb::Kill, Verb::Resume] } else { &[Verb::Kill, Verb::Pause] };
        let html = diagram(&fixtures::view(), verbs).into_string();
        assert_eq!(html.matches("data-verb=\"kill\"").count(), 4, "three replicas and the catalog");
        assert!(html.contains("aria-label=\"resume replica 1\"") && html.contains("aria-label=\"pause replica 2\""));
    }

    #[test]
    fn an_isolated_replica_has_a_cut_and_a_button_that_ends_it() {
        let mut view = fixtures::view();
        view.replicas[0].health.as_mut().unwrap().isolated = true;
        let html = diagram(&view, &|_| &[Verb::Pause]).into_string();
        assert!(html.contains("id=\"node-replica-1\" class=\"node isolated\"") && html.contains("✕ cut"), "{html}");
        assert!(html.contains("\"heal replica 1\"") && html.contains("\"isolate replica 2\""), "{html}");
        assert!(!html.contains("isolate catalog"), "{html}");
    }

    #[test]
    fn screen_readers_get_a_sentence_without_the_time() {
        let banner = state(&fixtures::view()).into_string();
        assert!(banner.contains("class=\"banner healthy\""));
        let spoken = banner.split("role=\"status\"").nth(1).unwrap();
        assert!(!spoken.contains("3 m 12 s") && spoken.contains("leads term 7;"));
    }
}
