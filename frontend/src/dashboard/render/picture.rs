//! Draws the processes and the messages between them. The live view and each step of a replay are such a picture.

use bazaar_protocol::ReplicaId;
use maud::{Markup, html};

use crate::dashboard::control::Verb;

/// Horizontal centres of these processes, in percent of the picture's width. The replicas have equal columns.
const FRONTEND_X: i32 = 20;
const CATALOG_X: i32 = 80;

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
}

/// The box of a process.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) look: Look,
    /// Such as `follower, term 7`.
    pub(super) state: String,
    /// Whether the replica is cut off from the others.
    pub(super) is_cut: bool,
    /// The buttons.
    pub(super) verbs: Vec<Verb>,
}

impl Node {
    /// A box without buttons.
    pub(super) fn new(look: Look, state: impl Into<String>) -> Self {
        Self { look, state: state.into(), is_cut: false, verbs: Vec::new() }
    }
}

/// The style of a box. In lower case, this is its CSS class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    Leader,
    Follower,
    /// The frontend or the catalog, if it is ready.
    Up,
    /// The process runs, but cannot do its work at the moment.
    Waiting,
    /// The process does not answer.
    Down,
    /// Nothing is known of the process at that moment.
    Unrecorded,
}

/// An arrow from one replica to another.
#[derive(Debug, Clone, Copy)]
pub(super) struct Message {
    pub(super) from: ReplicaId,
    pub(super) to: ReplicaId,
    pub(super) label: &'static str,
}

impl Picture {
    /// The box of a replica; `None` if the picture lacks it.
    pub(super) fn node(&mut self, replica: ReplicaId) -> Option<&mut Node> {
        self.replicas.iter_mut().find(|(id, _)| *id == replica).map(|(_, node)| node)
    }

    /// The centre of a replica's column, in percent of the width.
    fn x_of(&self, replica: ReplicaId) -> Option<i32> {
        let place = self.replicas.iter().position(|(id, _)| *id == replica)? as i32;
        Some(50 * (2 * place + 1) / self.replicas.len() as i32)
    }

    /// Renders the picture. Its arrows are drawn only in the areas between the boxes, so that they cross no text.
    pub(super) fn render(&self) -> Markup {
        let is_asked = self.frontend.look != Look::Unrecorded && self.catalog.look == Look::Up;
        html! {
            div.diagram {
                div.servers {
                    (process("frontend", "frontend", &self.frontend))
                    svg aria-hidden="true" { @if is_asked { (arrow("plain", (0, 60), (100, 60))) text x="50%" y="45%" { "lookups" } } }
                    (process("catalog", "catalog", &self.catalog))
                }
                svg.above aria-hidden="true" {
                    @if let Some(x) = self.route.and_then(|id| self.x_of(id)) {
                        (arrow("trades", (FRONTEND_X, 0), (x - 3, 96)))
                        text.trades x={ (FRONTEND_X - 9) "%" } y="45%" { "trades" }
                    }
                    @if let Some(x) = self.publisher.and_then(|id| self.x_of(id)) {
                        (arrow("plain", (x + 3, 100), (CATALOG_X, 4)))
                        text x={ (CATALOG_X + 11) "%" } y="45%" { "stocks" }
                    }
                }
                div.replicas { @for (id, node) in &self.replicas { (process(&id.to_string(), &format!("replica {id}"), node)) } }
                svg.below aria-hidden="true" {
                    @for message in &self.messages { (self.message(message)) }
                    @for x in self.replicas.iter().filter(|(_, node)| node.is_cut).filter_map(|(id, _)| self.x_of(*id)) {
                        text.cut x={ (x) "%" } y="38%" { "✕ cut off" }
                    }
                }
            }
        }
    }

    /// Draws an arrow below the replicas, with its label at the receiver.
    fn message(&self, message: &Message) -> Markup {
        let Some((from, to)) = self.x_of(message.from).zip(self.x_of(message.to)) else { return html! {} };
        html! {
            line x1={ (from) "%" } y1="0%" x2={ (from) "%" } y2="55%" { }
            line x1={ (from) "%" } y1="55%" x2={ (to) "%" } y2="55%" { }
            (arrow("plain", (to, 55), (to, 4)))
            text x={ (to) "%" } y="92%" { (message.label) }
        }
    }
}

/// Defines the arrowheads to which the lines of all pictures refer.
pub(super) fn arrow_heads() -> Markup {
    html! {
        svg.heads aria-hidden="true" { defs {
            @for id in ["head-plain", "head-trades"] {
                marker id=(id) viewBox="0 0 8 8" refX="7" refY="4" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto" {
                    path d="M0 0 L8 4 L0 8 z" { }
                }
            }
        } }
    }
}

/// Draws an arrow of the class `plain` or `trades`. The positions are in percent of the width and the height.
fn arrow(class: &str, (x1, y1): (i32, i32), (x2, y2): (i32, i32)) -> Markup {
    html! {
        line class=(class) x1={ (x1) "%" } y1={ (y1) "%" } x2={ (x2) "%" } y2={ (y2) "%" } marker-end={ "url(#head-" (class) ")" } { }
    }
}

/// Renders the box of one process. `key` is its name for `bazaar cluster`, and `name` that for people.
fn process(key: &str, name: &str, node: &Node) -> Markup {
    html! {
        div class={ "node " (format!("{:?}", node.look).to_lowercase()) @if node.is_cut { " isolated" } } data-node=(key) {
            strong { (name) } " " span { (node.state) }
            @if !node.verbs.is_empty() {
                div.controls {
                    @for verb in node.verbs.iter().map(|verb| verb.as_str()) {
                        button type="button" data-key=(verb) data-verb=(verb) data-process=(key) aria-label={ (verb) " " (name) } { (verb) }
                    }
                }
            }
        }
    }
}
