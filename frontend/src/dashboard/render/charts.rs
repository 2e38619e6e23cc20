//! Charts and figures of this frontend's traffic.

use maud::{Markup, html};

use super::text::{grouped, ms, or_dash, rate};
use crate::dashboard::{
    model::View,
    traffic::{CHART_SECONDS, RequestStats, Sample},
};

/// The height of a chart in SVG units. Its width is one unit per second.
const CHART_HEIGHT: f64 = 40.0;

/// Renders the Traffic section: throughput charts, a latency table, and the errors.
pub(super) fn traffic(view: &View) -> Markup {
    let traffic = &view.traffic;
    html! {
        p { "This frontend's traffic, recorded while a dashboard is open." }
        (chart("Trades sent to the leader per second", &traffic.samples, |sample| sample.trades))
        (chart("Lookups per second", &traffic.samples, |sample| sample.lookups))
        table {
            thead { tr { th scope="col" { "Duration, last second" } th.number scope="col" { "Median" } th.number scope="col" { "99 % within" } } }
            tbody { (durations("Trades", &traffic.trades)) (durations("Lookups", &traffic.lookups)) }
        }
        @if let Some(share) = traffic.cached { p { "The cache served " (format!("{:.0}", 100.0 * share)) " % of lookups since startup." } }
        @if !traffic.errors.is_empty() {
            h3 { "Errors since the start" }
            ul.errors { @for (kind, count) in &traffic.errors { li { code { (kind) } " " (grouped(*count)) } } }
        }
    }
}

/// Renders one table row with the median and the 99th percentile of a request type.
fn durations(name: &str, stats: &RequestStats) -> Markup {
    html! {
        tr {
            th scope="row" { (name) }
            td.number { (or_dash(stats.p50_ms.map(ms))) }
            td.number { (or_dash(stats.p99_ms.map(ms))) }
        }
    }
}

/// Renders a line chart of the rate that `value` takes from each sample.
fn chart(title: &str, samples: &[Sample], value: fn(&Sample) -> f64) -> Markup {
    let highest = samples.iter().map(value).fold(0.0, f64::max);
    let newest = samples.last().map_or(0.0, value);
    let top = axis_top(highest);
    html! {
        figure.chart {
            figcaption { (title) ": " strong { (rate(newest)) } }
            span.top { (grouped(top as u64)) "/s" }
            span.bottom { "0" }
            svg viewBox={ "0 0 " (CHART_SECONDS) " " (CHART_HEIGHT) } preserveAspectRatio="none" role="img"
                aria-label={ "The highest recorded value in the last 2 minutes was " (rate(highest)) } {
                polyline points=(points(samples, value, top)) { }
            }
            span.begin { "2 minutes ago" }
            span.end { "now" }
        }
    }
}

/// Returns the top of a chart's axis: the smallest of 10, 20, 50, 100, 200 and so on that is not below `highest`.
fn axis_top(highest: f64) -> f64 {
    let magnitude = 10_f64.powf(highest.max(10.0).log10().floor());
    [1.0, 2.0, 5.0, 10.0].map(|step| step * magnitude).into_iter().find(|top| *top >= highest).unwrap_or(highest)
}

/// Returns the coordinates of a chart's line, for an SVG `polyline`. The newest sample is at the right edge, and the
/// value `top` at the upper edge.
fn points(samples: &[Sample], value: fn(&Sample) -> f64, top: f64) -> String {
    let now = samples.last().map_or(0.0, |sample| sample.at_ms);
    let point = |sample: &Sample| {
        let x = CHART_SECONDS - (now - sample.at_ms) / 1_000.0;
        format!("{x:.1},{:.1}", CHART_HEIGHT * (1.0 - value(sample) / top))
    };
    samples.iter().map(point).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_ends_now_and_its_scale_has_a_round_number() {
        let samples = [(1_000.0, 0.0), (2_000.0, 25.0), (2_300.0, 50.0)].map(|(at_ms, trades)| Sample {
            at_ms,
            trades,
            lookups: 0.0,
        });
        assert_eq!(points(&samples, |sample| sample.trades, 50.0), "118.7,40.0 119.7,20.0 120.0,0.0");
        assert_eq!(points(&[], |sample| sample.trades, 10.0), "");
        assert_eq!([0.0, 10.0, 11.0, 201.0, 864.0].map(axis_top), [10.0, 10.0, 20.0, 500.0, 1_000.0]);
        let html = chart("Trades", &samples, |sample| sample.trades).into_string();
        assert!(html.contains(">50/s<") && html.contains(" 119.7,20.0 120.0,0.0\""), "{html}");
    }

    #[test]
    fn a_row_has_the_median_and_then_the_99th_percentile_or_a_dash() {
        let html =
            durations("Trades", &RequestStats { per_second: 9.0, p50_ms: Some(1.5), p99_ms: None }).into_string();
        assert!(html.ends_with(">1.5 ms</td><td class=\"number\">–</td></tr>"), "{html}");
    }

    #[test]
    fn a_chart_without_samples_shows_no_traffic() {
        let html = chart("Trades", &[], |sample| sample.trades).into_string();
        let zero = rate(0.0);
        assert!(html.contains(&format!("<strong>{zero}<")) && html.contains(&format!("was {zero}\"")), "{html}");
    }
}
