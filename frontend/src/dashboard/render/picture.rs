//! Draws the processes and the messages between them. The live view and each step of a replay are such a picture.

use std::{collections::BTreeSet, fmt::Debug};

use bazaar_protocol::{ReplicaId, status::events::HealthCheck};
use maud::{Markup, html};

use super::ring::{self, Point, Ring};
use crate::dashboard::control::Verb;

/// With more replicas, lines cross inside the ring and leave no room for labels. A legend then explains them.
const LABELLED_REPLICAS_MAX: usize = 3;
/// The distance between the lines of a node's text.
const LINE_HEIGHT_EM: f64 = 1.2;

/// The cluster at one moment.
#[derive(Debug, Clone)]
pub(super) struct Picture {
    pub(super) frontend: Node,
    pub(super) catalog: Node,
    /// Sorted by id.
    pub(super) replicas: Vec<(ReplicaId, Node)>,
    /// The replica to which the frontend sends trades.
    pub(super) route: Option<ReplicaId>,
    /// The replica that sends the changed stocks to the catalog.
    pub(super) publisher: Option<ReplicaId>,
    pub(super) messages: Vec<Message>,
    /// What the frontend has just learned of each replica, highest id first.
    pub(super) checks: Vec<HealthCheck>,
}

/// The node of a process.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) look: Look,
    /// Such as `follower, term 7`. Each comma starts a new line.
    pub(super) state: String,
    /// Whether the replica is cut off from the others.
    pub(super) is_cut: bool,
    /// Whether the replica cannot reach a majority. It then looks as if waiting, whatever its role.
    pub(super) lacks_quorum: bool,
    /// What the status says about a process that looks well otherwise.
    pub(super) finding: Option<String>,
    /// The buttons.
    pub(super) verbs: Vec<Verb>,
}

impl Node {
    /// A node without buttons.
    pub(super) fn new(look: Look, state: impl Into<String>) -> Self {
        Self { look, state: state.into(), is_cut: false, lacks_quorum: false, finding: None, verbs: Vec::new() }
    }
}

/// The style of a node. In lower case, this is its CSS class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    Leader,
    Follower,
    Candidate,
    /// The frontend or the catalog, if it is ready.
    Up,
    /// The process runs, but cannot do its work at the moment.
    Waiting,
    /// The process does not respond.
    Down,
    /// Nothing is known of the process at that moment.
    Unrecorded,
}

/// An arrow from one replica to another.
#[derive(Debug, Clone, Copy)]
pub(super) struct Message {
    pub(super) from: ReplicaId,
    pub(super) to: ReplicaId,
    pub(super) kind: Kind,
}

/// What the line between two replicas shows. In lower case, this is its CSS class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Idle,
    Cut,
    Heartbeats,
    Entries,
    Snapshot,
    Transfer,
    Request,
    Vote,
    Refusal,
}

impl Kind {
    fn label(self) -> &'static str {
        match self {
            Self::Idle => "",
            Self::Cut => "cut off",
            Self::Heartbeats => "AppendEntries",
            Self::Entries => "log entries",
            Self::Snapshot => "InstallSnapshot",
            Self::Transfer => "take over",
            Self::Request => "RequestVote",
            Self::Vote => "vote granted",
            Self::Refusal => "vote refused",
        }
    }
}

impl Picture {
    /// The node of a replica; `None` if it is not in the picture.
    pub(super) fn node(&mut self, replica: ReplicaId) -> Option<&mut Node> {
        self.replicas.iter_mut().find(|(id, _)| *id == replica).map(|(_, node)| node)
    }

    /// The replicas in the picture, sorted by id.
    pub(super) fn replica_ids(&self) -> Vec<ReplicaId> {
        self.replicas.iter().map(|(id, _)| *id).collect()
    }

    /// Returns exactly one line for each pair of replicas, as the positions of its sender and its receiver.
    fn lines(&self) -> Vec<(usize, usize, Kind)> {
        let mut lines = Vec::new();
        for (place, (id, node)) in self.replicas.iter().enumerate() {
            for (other_place, (other_id, other)) in self.replicas[..place].iter().enumerate() {
                let sent = |from, to| self.messages.iter().find(|message| (message.from, message.to) == (from, to));
                lines.push(match (sent(*id, *other_id), sent(*other_id, *id)) {
                    (Some(message), _) => (place, other_place, message.kind),
                    (_, Some(message)) => (other_place, place, message.kind),
                    _ if node.is_cut || other.is_cut => (place, other_place, Kind::Cut),
                    _ => (place, other_place, Kind::Idle),
                });
            }
        }
        // Idle lines are drawn first, so that they lie beneath the others.
        lines.sort_by_key(|(.., kind)| *kind);
        lines
    }

    /// Renders the picture as SVG, with its legend below.
    pub(super) fn render(&self) -> Markup {
        let ring = Ring::new(self.replicas.len());
        let place_of = |replica| self.replicas.iter().position(|(id, _)| Some(*id) == replica);
        let lines = self.lines();
        let has_labels = self.replicas.len() <= LABELLED_REPLICAS_MAX;
        let legend: BTreeSet<Kind> =
            lines.iter().map(|(.., kind)| *kind).filter(|kind| !has_labels && *kind != Kind::Idle).collect();
        html! {
            div.diagram {
                svg viewBox={ "0 0 " (ring::WIDTH) " " (ring::HEIGHT) } role="group" aria-label="Diagram" {
                    g aria-hidden="true" {
                        @for &(from, to, kind) in &lines {
                            @let label = (has_labels && kind != Kind::Idle).then(|| (kind.label(), ring.beside(from, to)));
                            (link(&class(kind), &ring.chord(from, to), label))
                        }
                        @if let Some(place) = place_of(self.route) {
                            @let (points, label) = ring.trades(place);
                            (link("trades", &points, Some(("trades", label))))
                        }
                        @if let Some(place) = place_of(self.publisher) {
                            @let (points, label) = ring.stocks(place);
                            (link("stocks", &points, Some(("stocks", label))))
                        }
                    }
                    (process("frontend", &self.frontend, ring::FRONTEND, None))
                    @for (place, (id, node)) in self.replicas.iter().enumerate() {
                        (process(&id.to_string(), node, ring.centre(place), Some(ring.node_radius)))
                    }
                    (process("catalog", &self.catalog, ring::CATALOG, None))
                }
                div.legend {
                    @for kind in legend { span { span class={ "stroke " (class(kind)) } { } (kind.label()) } }
                    @if !self.checks.is_empty() { span { "Health checks:" } }
                    @for check in &self.checks { span class={ "check " (class(check.result)) } { (HealthCheck::describe(&[*check])) } }
                }
            }
        }
    }
}

/// The CSS class for a variant of an enum.
fn class(variant: impl Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

/// Defines the arrowheads that the style sheet puts on the lines of all pictures.
pub(super) fn arrow_heads() -> Markup {
    html! {
        svg.heads aria-hidden="true" { defs {
            @for (id, size) in [("head-plain", 10), ("head-accent", 11), ("head-large", 18)] {
                marker id=(id) viewBox="0 0 8 8" refX="5.5" refY="4" markerWidth=(size) markerHeight=(size) markerUnits="userSpaceOnUse" orient="auto" {
                    path d="M0 0.5 L8 4 L0 7.5 z" { }
                }
            }
        } }
    }
}

/// Draws a line through `points`.
fn link(class: &str, points: &[Point], label: Option<(&str, ring::Label)>) -> Markup {
    html! {
        g class={ "link " (class) } {
            path d=(ring::path(points)) { }
            @if let Some((text, ring::Label { at, anchor })) = label {
                text x=(at.x.round()) y=(at.y.round()) text-anchor=(anchor) { (text) }
            }
        }
    }
}

/// Draws a replica as a circle with this `radius`, or another process as a box. `key` is its name for `bazaar cluster`.
/// A process with commands can be selected, and the script then offers them as buttons.
fn process(key: &str, node: &Node, at: Point, radius: Option<f64>) -> Markup {
    let prefix = if radius.is_some() { "replica " } else { "" };
    let (look, remark) = if node.lacks_quorum { (Look::Waiting, "no quorum") } else { (node.look, "") };
    let lines: Vec<&str> = node.state.split(", ").chain([remark]).filter(|line| !line.is_empty()).collect();
    let verbs: Vec<&str> = node.verbs.iter().map(|verb| verb.as_str()).collect();
    let is_button = !verbs.is_empty();
    let shape = |class: &str, margin: f64| {
        let x = ring::BOX_HALF.x + margin;
        let y = ring::BOX_HALF.y + margin;
        html! {
            @if let Some(radius) = radius { circle class=(class) r=(radius + margin) { } }
            @else { rect class=(class) x=(-x) y=(-y) width=(2.0 * x) height=(2.0 * y) rx=(10.0 + margin) { } }
        }
    };
    html! {
        g class={ "node " (class(look)) @if node.is_cut { " isolated" } } data-node=(key) data-key={ "node-" (key) }
            data-verbs=[is_button.then(|| verbs.join(" "))] tabindex=[is_button.then_some(0)] role=(if is_button { "button" } else { "img" })
            aria-label={ (prefix) (key) @for line in &lines { ", " (line) } @if node.is_cut { ", cut off" } } transform={ "translate(" (at) ")" } {
            @if is_button { (shape("halo", 4.0)) }
            (shape("shape", 0.0))
            text y=(format!("{:.1}em", 0.35 - LINE_HEIGHT_EM * lines.len() as f64 / 2.0)) {
                tspan.name { tspan.prefix { (prefix) } (key) }
                @for line in &lines { " " tspan x="0" dy={ (LINE_HEIGHT_EM) "em" } { (line) } }
            }
            @if let Some(finding) = &node.finding {
                @let corner = radius.map_or(ring::BOX_HALF, |radius| Point { x: 0.75 * radius, y: 0.75 * radius });
                title { (finding) }
                g.mark transform={ "translate(" (Point { y: -corner.y, ..corner }) ")" } { circle r="12" { } text y="0.35em" { "!" } }
            }
        }
    }
}
