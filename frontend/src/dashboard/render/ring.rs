//! The geometry of the diagram, in SVG units.
//!
//! The replicas have fixed positions on a ring, so each pair has its own straight line. The frontend and the catalog
//! are in the upper corners. Their lines go around the outside of the ring, so they cross nothing, whichever replica
//! leads.

use std::{f64::consts::TAU, fmt};

pub(super) const WIDTH: f64 = 700.0;
pub(super) const HEIGHT: f64 = 364.0;
pub(super) const FRONTEND: Point = point(62.0, TOP);
pub(super) const CATALOG: Point = FRONTEND.mirrored();
/// Half the width and half the height of the frontend and the catalog.
pub(super) const BOX_HALF: Point = point(55.0, 28.0);
const MIDDLE: f64 = WIDTH / 2.0;
/// The centres of the highest and the lowest replicas.
const TOP: f64 = 64.0;
const BOTTOM: f64 = 280.0;
/// The space between a line and a node or a label.
const GAP: f64 = 10.0;
const CORNER_RADIUS: f64 = 12.0;

#[derive(Debug, Clone, Copy)]
pub(super) struct Point {
    pub(super) x: f64,
    pub(super) y: f64,
}

const fn point(x: f64, y: f64) -> Point {
    Point { x, y }
}

impl Point {
    const fn mirrored(self) -> Self {
        point(WIDTH - self.x, self.y)
    }

    fn distance(self, other: Self) -> f64 {
        // `hypot` would need glibc 2.35.
        ((other.x - self.x).powi(2) + (other.y - self.y).powi(2)).sqrt()
    }

    /// The point at the distance `length` in the direction of `other`.
    fn towards(self, other: Self, length: f64) -> Self {
        let share = length / self.distance(other);
        point(self.x + share * (other.x - self.x), self.y + share * (other.y - self.y))
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} {:.0}", self.x, self.y)
    }
}

/// The position of a line's label, with its SVG `text-anchor`.
pub(super) struct Label {
    pub(super) at: Point,
    pub(super) anchor: &'static str,
}

/// The replica positions, counterclockwise. The last is at the top, because the highest id leads a new cluster.
pub(super) struct Ring {
    places: usize,
    pub(super) node_radius: f64,
}

impl Ring {
    pub(super) fn new(places: usize) -> Self {
        Self { places, node_radius: if places <= 5 { 48.0 } else { 38.0 } }
    }

    pub(super) fn centre(&self, place: usize) -> Point {
        let angle = |steps: usize| TAU * steps as f64 / self.places as f64;
        let depth = |steps: usize| 1.0 - angle(steps).cos();
        // An odd number of positions has none at the bottom, so the ring is stretched to fill the height.
        let y = TOP + (BOTTOM - TOP) * depth(place + 1) / depth(self.places / 2).max(1.0);
        let half_width = if self.places <= 3 { 160.0 } else { 195.0 };
        point((MIDDLE - half_width * angle(place + 1).sin()).round(), y.round())
    }

    /// The line between two replicas.
    pub(super) fn chord(&self, from: usize, to: usize) -> [Point; 2] {
        let from = self.centre(from);
        let to = self.centre(to);
        [from.towards(to, self.node_radius + GAP), to.towards(from, self.node_radius + GAP)]
    }

    /// The label for the line between two neighbours, on the outside of the ring.
    pub(super) fn beside(&self, from: usize, to: usize) -> Label {
        let from = self.centre(from);
        let to = self.centre(to);
        let Point { x, y } = from.towards(to, from.distance(to) / 2.0);
        if from.y == to.y {
            Label { at: point(x, y + 2.0 * GAP), anchor: "middle" }
        } else if x < MIDDLE {
            Label { at: point(x - GAP, y - GAP), anchor: "end" }
        } else {
            Label { at: point(x + GAP, y - GAP), anchor: "start" }
        }
    }

    /// The line from the frontend to a replica.
    pub(super) fn trades(&self, place: usize) -> (Vec<Point>, Label) {
        let (points, at) = self.around(self.centre(place));
        (points, Label { at, anchor: "start" })
    }

    /// The line from a replica to the catalog.
    pub(super) fn stocks(&self, place: usize) -> (Vec<Point>, Label) {
        let (points, at) = self.around(self.centre(place).mirrored());
        (points.into_iter().rev().map(Point::mirrored).collect(), Label { at: at.mirrored(), anchor: "end" })
    }

    /// Returns the path from the frontend to the replica at `to`, and the start of its label.
    fn around(&self, to: Point) -> (Vec<Point>, Point) {
        let Point { x, y } = FRONTEND;
        let reach = self.node_radius + GAP;
        let above = point(x, y - BOX_HALF.y - GAP / 2.0);
        let below = point(x, y + BOX_HALF.y + GAP / 2.0);
        let label_below = point(x + GAP, below.y + 1.5 * GAP);
        if to.y == y {
            let start = point(x + BOX_HALF.x + GAP, y);
            (vec![start, point(to.x - reach, y)], point(start.x + 6.0 * GAP, y - GAP))
        } else if to.x <= MIDDLE {
            (vec![below, point(x, to.y), point(to.x - reach, to.y)], label_below)
        } else if to.y < TOP.midpoint(BOTTOM) {
            // The replica is on the far side, so the line passes above or below all others.
            let edge = 2.0;
            (
                vec![above, point(x, edge), point(to.x, edge), point(to.x, to.y - reach)],
                point(x + GAP, edge + 2.0 * GAP),
            )
        } else {
            let edge = HEIGHT - 2.0;
            (vec![below, point(x, edge), point(to.x, edge), point(to.x, to.y + reach)], label_below)
        }
    }
}

/// The SVG path through `points`, with rounded corners.
pub(super) fn path(points: &[Point]) -> String {
    let [first, .., last] = points else { return String::new() };
    let corner = |three: &[Point]| {
        let [from, to] = [three[0], three[2]].map(|neighbour| three[1].towards(neighbour, CORNER_RADIUS));
        format!("L{from}Q{} {to}", three[1])
    };
    format!("M{first}{}L{last}", points.windows(3).map(corner).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_arrow_runs_from_its_sender_to_its_receiver() {
        for (places, leader) in (1..=7).flat_map(|places| (0..places).map(move |leader| (places, leader))) {
            let ring = Ring::new(places);
            let centre = ring.centre(leader);
            let mut arrows = vec![(FRONTEND, ring.trades(leader).0, centre), (centre, ring.stocks(leader).0, CATALOG)];
            arrows.extend((0..leader).map(|other| (centre, ring.chord(leader, other).to_vec(), ring.centre(other))));
            for (from, line, to) in arrows {
                let (tail, head) = (line[0], line[line.len() - 1]);
                let is_right = tail.distance(from) < head.distance(from) && head.distance(to) < tail.distance(to);
                assert!(is_right, "place {leader} of {places}: {line:?} does not run from {from} to {to}");
            }
        }
    }

    #[test]
    fn no_line_touches_a_replica_whichever_one_leads() {
        for (places, leader) in (1..=7).flat_map(|places| (0..places).map(move |leader| (places, leader))) {
            let ring = Ring::new(places);
            let mut lines = vec![ring.trades(leader).0, ring.stocks(leader).0];
            lines.extend((0..leader).map(|other| ring.chord(leader, other).to_vec()));
            for ends in lines.iter().flat_map(|line| line.windows(2)) {
                for length in 0..ends[0].distance(ends[1]) as u32 {
                    let at = ends[0].towards(ends[1], length.into());
                    let is_clear = (0..places).all(|place| ring.centre(place).distance(at) > ring.node_radius);
                    assert!(is_clear, "place {leader} of {places}, at {at}");
                }
            }
        }
    }

    #[test]
    fn three_replicas_form_a_triangle_with_its_labels_outside() {
        let ring = Ring::new(3);
        assert_eq!([0, 1, 2].map(|place| ring.centre(place).to_string()), ["211 280", "489 280", "350 64"]);
        for (from, to, x, y, anchor) in
            [(0, 1, 350.0, 300.0, "middle"), (2, 0, 270.5, 162.0, "end"), (2, 1, 429.5, 162.0, "start")]
        {
            let label = ring.beside(from, to);
            assert!(label.at.distance(point(x, y)) < 0.1 && label.anchor == anchor, "{from} to {to}: {}", label.at);
        }
    }

    #[test]
    fn trades_take_the_shortest_way_around_the_ring() {
        for (places, place, expected) in [
            (4, 0, "62 97, 62 172, 97 172"),
            (4, 1, "62 97, 62 280, 292 280"),
            (4, 2, "62 97, 62 362, 545 362, 545 230"),
            (4, 3, "127 64, 292 64"),
            (5, 3, "62 31, 62 2, 535 2, 535 89"),
            // From six replicas on, the nodes are smaller.
            (6, 5, "127 64, 302 64"),
        ] {
            let points = Ring::new(places).trades(place).0;
            assert_eq!(Vec::from_iter(points.iter().map(Point::to_string)).join(", "), expected);
        }
        assert_eq!(path(&Ring::new(4).trades(0).0), "M62 97L62 160Q62 172 74 172L97 172");
    }
}
