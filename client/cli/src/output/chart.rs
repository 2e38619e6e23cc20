//! Line charts as SVG files.
//!
//! `plotters` 0.3 cannot replace this module. It writes fixed colours into each element, and has no way to add a style
//! sheet or a `<title>`. So the charts would lose their dark theme, the tooltips with exact values, and the label for
//! screen readers.

use maud::{Markup, PreEscaped, html};

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 260.0;
const LEFT: f64 = 72.0;
const RIGHT: f64 = 32.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = 46.0;
/// Approximate number of labels on an axis.
const TICKS: f64 = 5.0;
/// Lines with more points have no markers or tooltips.
const MARKED_POINTS_MAX: usize = 120;
/// Height of the title and legend above each chart.
const HEAD: f64 = 34.0;
/// The distance from the top of a chart to the baseline of its title and legend.
const HEAD_LINE: f64 = 22.0;
/// Width of a legend entry.
const ENTRY_WIDTH: f64 = 96.0;
/// Length of the line in a legend entry.
const SAMPLE: f64 = 24.0;

/// The style sheet of every chart. Some renderers support neither `@media` nor `var()`, so the light colours come first
/// and there are no variables. The second line of a chart is dashed for readers who cannot distinguish the colours.
const STYLE: &str = "
.page { fill: #ffffff }
text { fill: #4a545e; font-size: 12px }
.title { fill: #1d2329; font-size: 14px; font-weight: bold }
.left { text-anchor: end }
.below, .none { text-anchor: middle }
.grid line { stroke: #d9dee3 }
.period rect { fill: #808a94; fill-opacity: 0.18 }
polyline { fill: none; stroke-width: 2; stroke-linejoin: round }
.line-0 polyline { stroke: #1f6fb2 }
.line-0 circle { fill: #1f6fb2 }
.line-1 polyline { stroke: #c2571a; stroke-dasharray: 7 4 }
.line-1 circle { fill: #c2571a }
@media (prefers-color-scheme: dark) {
  .page { fill: #14181c }
  text { fill: #a9b3bd }
  .title { fill: #e4e8ec }
  .grid line { stroke: #343b42 }
  .line-0 polyline { stroke: #6cb2ec }
  .line-0 circle { fill: #6cb2ec }
  .line-1 polyline { stroke: #f09a5e }
  .line-1 circle { fill: #f09a5e }
}
";

/// An SVG document with these charts stacked vertically.
pub fn svg_file(title: &str, charts: &[Chart]) -> String {
    let each = HEAD + HEIGHT;
    let height = each * charts.len() as f64 + BOTTOM / 4.0;
    let svg = html! {
        svg xmlns="http://www.w3.org/2000/svg" viewBox=(format!("0 0 {WIDTH} {height}")) width=(WIDTH) height=(height)
            role="img" aria-label=(title) font-family="system-ui, DejaVu Sans, sans-serif" {
            title { (title) }
            style { (PreEscaped(STYLE)) }
            rect class="page" width=(WIDTH) height=(height) {}
            @for (index, chart) in charts.iter().enumerate() {
                g transform=(format!("translate(0 {})", each * index as f64)) {
                    (head(chart))
                    g transform=(format!("translate(0 {HEAD})")) { (chart.plot()) }
                }
            }
        }
    };
    svg.into_string()
}

/// Draws the title and the legend of a chart.
fn head(chart: &Chart) -> Markup {
    let legend = WIDTH - RIGHT - ENTRY_WIDTH * chart.lines.len() as f64;
    let line_y = HEAD_LINE - 4.0;
    let after_sample = SAMPLE + 6.0;
    html! {
        text class="title" x=(LEFT) y=(HEAD_LINE) { (chart.title) }
        @for (index, line) in chart.lines.iter().enumerate() {
            @let x = legend + ENTRY_WIDTH * index as f64;
            g class=(format!("line-{index}")) {
                polyline points=(format!("{x},{line_y} {},{line_y}", x + SAMPLE)) {}
                text x=(x + after_sample) y=(HEAD_LINE) { (line.name) }
            }
        }
    }
}

/// An axis from its first to its last tick. Each tick is a position with a label.
#[derive(Debug, Clone, PartialEq)]
struct Axis {
    label: &'static str,
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// An axis from 0 to a round number that is at least `max`.
    fn linear(label: &'static str, max: f64) -> Self {
        let max = if max.is_finite() && max > 0.0 { max } else { 1.0 };
        let step = round_step(max / TICKS);
        // Labels get as many decimals as the step needs. Subtracting 1e-9 keeps a rounding error from adding a tick.
        let decimals = (-step.log10().floor()).max(0.0) as usize;
        let ticks = (0..=(max / step - 1e-9).ceil() as u32).map(|index| f64::from(index) * step);
        Self { label, ticks: ticks.map(|at| (at, format!("{at:.decimals$}"))).collect() }
    }

    /// The position of a value on the axis, from 0 to 1.
    fn position(&self, value: f64) -> f64 {
        // The first element of a tick is its value, and the second is its label.
        let first = self.ticks[0].0;
        let last = self.ticks[self.ticks.len() - 1].0;
        ((value - first) / (last - first)).clamp(0.0, 1.0)
    }
}

/// One line of a chart.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    pub name: &'static str,
    /// The x and y values, from left to right.
    pub points: Vec<(f64, f64)>,
}

/// A shaded range of the x axis.
#[derive(Debug, Clone, PartialEq)]
pub struct Period {
    pub label: String,
    pub from: f64,
    pub to: f64,
}

/// A line chart with a title, two axes, and optionally some shaded periods.
#[derive(Debug, Clone, PartialEq)]
pub struct Chart {
    title: String,
    x: Axis,
    y: Axis,
    lines: Vec<Series>,
    pub periods: Vec<Period>,
}

impl Chart {
    /// A chart whose axes run from 0 to the largest values. It has colours for at most two lines.
    pub fn new(title: String, x_label: &'static str, y_label: &'static str, lines: Vec<Series>) -> Self {
        let points = lines.iter().flat_map(|line| &line.points);
        let (right, top) = points.fold((0.0, 0.0), |(right, top), (x, y)| (x.max(right), y.max(top)));
        Self { title, x: Axis::linear(x_label, right), y: Axis::linear(y_label, top), lines, periods: Vec::new() }
    }

    /// Draws the chart without its title and legend: the axes, the shaded periods and the lines.
    fn plot(&self) -> Markup {
        html! {
            (self.grid())
            @for period in &self.periods {
                @let (from, to) = (self.x_of(period.from), self.x_of(period.to));
                g class="period" {
                    rect x=(from) y=(TOP) width=(tenths(to - from)) height=(HEIGHT - BOTTOM - TOP) {}
                    text class="below" x=(f64::midpoint(from, to)) y=(TOP - 3.0) { (period.label) }
                }
            }
            @for (index, line) in self.lines.iter().enumerate() {
                g class=(format!("line-{index}")) { (self.line(line)) }
            }
            @if self.lines.iter().all(|line| line.points.is_empty()) {
                text class="none" x=(WIDTH / 2.0) y=(HEIGHT / 2.0) { "no data" }
            }
        }
    }

    /// Draws the horizontal grid lines, the ticks of the x axis, and the labels of both axes.
    fn grid(&self) -> Markup {
        let right = WIDTH - RIGHT;
        let bottom = HEIGHT - BOTTOM;
        let middle = f64::midpoint(TOP, bottom);
        html! {
            g class="grid" {
                @for (at, text) in &self.y.ticks {
                    @let y = self.y_of(*at);
                    line x1=(LEFT) y1=(y) x2=(right) y2=(y) {}
                    text class="left" x=(LEFT - 8.0) y=(y + 4.0) { (text) }
                }
                @for (at, text) in &self.x.ticks {
                    @let x = self.x_of(*at);
                    line x1=(x) y1=(bottom) x2=(x) y2=(bottom + 5.0) {}
                    text class="below" x=(x) y=(bottom + 18.0) { (text) }
                }
                text class="below" x=(f64::midpoint(LEFT, right)) y=(HEIGHT - 8.0) { (self.x.label) }
                text class="below" transform=(format!("translate(14 {middle}) rotate(-90)")) { (self.y.label) }
            }
        }
    }

    /// Draws one series as a line. If it has few points, each also gets a marker with a tooltip.
    fn line(&self, line: &Series) -> Markup {
        let places = line.points.iter().map(|(x, y)| format!("{},{}", self.x_of(*x), self.y_of(*y)));
        let places: Vec<String> = places.collect();
        html! {
            polyline points=(places.join(" ")) {}
            @if line.points.len() <= MARKED_POINTS_MAX {
                @for (x, y) in &line.points {
                    circle cx=(self.x_of(*x)) cy=(self.y_of(*y)) r="2.5" {
                        title { (format!("{}: {y:.2}", line.name)) }
                    }
                }
            }
        }
    }

    /// Converts a value on the x axis to a coordinate in the SVG document.
    fn x_of(&self, value: f64) -> f64 {
        tenths(LEFT + self.x.position(value) * (WIDTH - RIGHT - LEFT))
    }

    /// Converts a value on the y axis to a coordinate in the SVG document, where y grows downwards.
    fn y_of(&self, value: f64) -> f64 {
        tenths(HEIGHT - BOTTOM - self.y.position(value) * (HEIGHT - BOTTOM - TOP))
    }
}

/// Rounds up to 1, 2 or 5 times a power of ten.
fn round_step(least: f64) -> f64 {
    let power = 10_f64.powf(least.log10().floor());
    let factor = [1.0, 2.0, 5.0].into_iter().find(|factor| factor * power >= least * (1.0 - 1e-9));
    factor.unwrap_or(10.0) * power
}

/// Rounds to one decimal, which keeps the SVG document short.
fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use roxmltree::{Document, Node};

    use super::*;

    fn labels(axis: &Axis) -> Vec<&str> {
        axis.ticks.iter().map(|(_, text)| text.as_str()).collect()
    }

    fn chart(points: Vec<(f64, f64)>) -> String {
        svg_file("a < b", &[Chart::new("Mean".into(), "seconds", "<ms> & more", vec![Series { name: "p50", points }])])
    }

    fn named<'a>(document: &'a Document, name: &'static str) -> Vec<Node<'a, 'a>> {
        document.descendants().filter(|node| node.has_tag_name(name)).collect()
    }

    #[test]
    fn axes_have_round_labels_and_include_the_largest_value() {
        assert_eq!(labels(&Axis::linear("", 10.0)), ["0", "2", "4", "6", "8", "10"]);
        assert_eq!(labels(&Axis::linear("", 83_864.4)), ["0", "20000", "40000", "60000", "80000", "100000"]);
        assert_eq!(labels(&Axis::linear("", 40.0)), ["0", "10", "20", "30", "40"]);
        assert_eq!(labels(&Axis::linear("", 0.7)), ["0.0", "0.2", "0.4", "0.6", "0.8"]);
        assert_eq!(labels(&Axis::linear("", 0.0)), labels(&Axis::linear("", 1.0)));
        assert_eq!(labels(&Axis::linear("", f64::NAN)), labels(&Axis::linear("", 1.0)));
    }

    #[test]
    fn a_chart_is_well_formed_and_its_points_are_in_place() {
        let text = chart(vec![(0.0, 0.0), (5.0, 25.0), (10.0, 50.0)]);
        let document = Document::parse(&text).unwrap();
        assert_eq!(named(&document, "polyline")[1].attribute("points"), Some("72,214 380,113 688,12"));
        assert_eq!(named(&document, "circle").len(), 3);
        assert_eq!(named(&document, "svg")[0].attribute("aria-label"), Some("a < b"));
        for label in ["Mean", "p50", "seconds", "<ms> & more"] {
            assert!(named(&document, "text").iter().any(|node| node.text() == Some(label)), "{label}");
        }
    }

    /// These attributes of each element with this name, separated by spaces.
    fn attributes(document: &Document, name: &'static str, wanted: &[&str]) -> Vec<String> {
        let values = |node: &Node| Vec::from_iter(wanted.iter().filter_map(|name| node.attribute(*name))).join(" ");
        named(document, name).iter().map(values).filter(|values| !values.is_empty()).collect()
    }

    #[test]
    fn stacked_charts_and_their_legends_fit_the_page() {
        let lines = ["on", "off"].map(|name| Series { name, points: Vec::new() });
        let chart = Chart::new("Mean".into(), "x", "y", lines.into());
        let text = svg_file("two", &[chart.clone(), chart]);
        let document = Document::parse(&text).unwrap();
        assert_eq!(attributes(&document, "svg", &["viewBox", "width", "height"]), ["0 0 720 599.5 720 599.5"]);
        let shifts = ["translate(0 0)", "translate(0 34)", "translate(0 294)", "translate(0 34)"];
        assert_eq!(attributes(&document, "g", &["transform"]), shifts);
        // The title, and then each name after a sample of its line.
        assert_eq!(attributes(&document, "text", &["x", "y"])[..3], ["72 22", "526 22", "622 22"]);
        assert_eq!(attributes(&document, "polyline", &["points"])[..2], ["496,18 520,18", "592,18 616,18"]);
    }

    #[test]
    fn the_grid_and_a_period_end_where_the_axes_do() {
        let mut chart = Chart::new("Mean".into(), "x", "y", vec![Series { name: "p50", points: vec![(10.0, 50.0)] }]);
        chart.periods.push(Period { label: "outage".into(), from: 5.0, to: 12.0 });
        let text = svg_file("one", &[chart]);
        let document = Document::parse(&text).unwrap();
        assert_eq!(attributes(&document, "circle", &["cx", "cy"]), ["688 12"]);
        let lines = attributes(&document, "line", &["x1", "y1", "x2", "y2"]);
        // The lowest and the highest grid line, and the last tick of the x axis.
        assert_eq!([&lines[0], &lines[5], &lines[11]], ["72 214 688 214", "72 12 688 12", "688 214 688 219"]);
        assert_eq!(attributes(&document, "rect", &["x", "y", "width", "height"])[1], "380 12 308 202");
    }

    #[test]
    fn empty_charts_have_a_note_and_long_lines_have_no_markers() {
        let text = chart(Vec::new());
        let document = Document::parse(&text).unwrap();
        assert!(named(&document, "text").iter().any(|node| node.text() == Some("no data")));
        let text = chart((0..5_000).map(|index| (f64::from(index) / 500.0, 1.0)).collect());
        let document = Document::parse(&text).unwrap();
        assert_eq!(named(&document, "circle").len(), 0);
        assert_eq!(named(&document, "polyline")[1].attribute("points").unwrap().split(' ').count(), 5_000);
    }

    #[test]
    fn dark_colours_come_after_light_ones() {
        let (light, dark) = STYLE.split_once("@media (prefers-color-scheme: dark)").unwrap();
        for selector in [".page", ".title", ".line-0 polyline", ".line-1 circle"] {
            assert!(light.contains(selector) && dark.contains(selector), "{selector}");
        }
    }
}
