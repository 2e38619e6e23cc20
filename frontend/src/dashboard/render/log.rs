//! The logs of all replicas, the page for a single entry, and the event log.

use std::ops::RangeInclusive;

use bazaar_protocol::status::raft_view::{EntryState, EntryView};
use maud::{Markup, html};
use serde_json::Value;

use super::text::{clock, grouped, or_dash};
use crate::dashboard::{
    lanes::{Cell, Lane, Lanes},
    model::View,
};

/// Number of colours for terms in the style sheet.
const TERM_COLOURS: u64 = 6;
/// Number of items shown per entry.
const ITEMS_SHOWN: usize = 20;

/// The CSS class of a committed entry's cell, and its text in the legend. The next constants do the same for the other
/// states.
const COMMITTED: (&str, &str) = ("committed", "committed");
const UNAWARE: (&str, &str) = ("committed unaware", "committed, but this replica does not know it yet");
const UNCOMMITTED: (&str, &str) = ("uncommitted", "not committed, as far as any replica knows");
const CONFLICTING: (&str, &str) = ("conflicting", "conflicts with the committed log, and will be overwritten");
const UNKNOWN: (&str, &str) = ("purged", "a snapshot of the other replicas has replaced this index");
const PURGED: (&str, &str) = ("purged", "replaced by a snapshot");

/// Renders the section Logs: the entries around the start of the newest term, the newest entries, and a legend.
pub(super) fn lanes(view: &View) -> Markup {
    let lanes = Lanes::of(&view.replicas);
    html! {
        p {
            "Each box is a log entry, and shows the term of the leader that added it. Select one to see its trades. "
            @if let Some(index) = lanes.committed() {
                strong { "Entries up to " (grouped(index)) " are committed" } ": a majority has stored them."
            }
        }
        div.windows {
            @if let Some((term, indexes)) = lanes.around_newest_term() {
                @let place = if lanes.has_purged_start_of(term) { "The oldest entries that are left of term" } else { "The beginning of term" };
                (window("term", &format!("{place} {term}"), &lanes, &indexes))
            }
            (window("newest", "Newest entries", &lanes, &lanes.newest()))
        }
        ul.legend aria-label="States of entries" {
            @for (class, text) in [COMMITTED, UNAWARE, UNCOMMITTED, CONFLICTING, PURGED] {
                li { span class={ "sample " (class) } { } (text) }
            }
            li { span.sample.commit-index { } "the replica's commit index" }
        }
    }
}

/// Renders a table with one row for each replica and one column for each of the `indexes`.
fn window(name: &str, title: &str, lanes: &Lanes<'_>, indexes: &RangeInclusive<u64>) -> Markup {
    html! {
        table class={ "window " (name) } data-key=(name) {
            caption { (title) }
            thead { tr { th scope="col" { "index" } @for index in indexes.clone() { th scope="col" { (index) } } } }
            tbody { @for lane in &lanes.0 { (row(lanes, lane, indexes)) } }
        }
    }
}

/// Renders the row of one replica: its name, its role and its entries at `indexes`.
fn row(lanes: &Lanes<'_>, lane: &Lane<'_>, indexes: &RangeInclusive<u64>) -> Markup {
    let replica = lane.replica;
    let committed = lane.log.as_ref().and_then(|log| log.committed).map(|entry| entry.index);
    // The Tab key stops only once per row. `stop` is the index at which it does: the row's newest entry.
    let stop = indexes.clone().rfind(|index| matches!(lanes.cell(lane, *index), Cell::Entry { .. }));
    html! {
        tr.lane.stale[!replica.is_reachable()] data-replica=(replica.id) {
            th scope="row" {
                "replica " (replica.id)
                small {
                    @if replica.is_isolated() { "isolated " } (replica.role())
                    @if !replica.is_reachable() && lane.log.is_some() { ", last seen" }
                }
                small { "commit index " (or_dash(committed)) }
            }
            @for index in indexes.clone() {
                td.commit-index[committed == Some(index)] { (cell(replica.id, index, lanes.cell(lane, index), stop == Some(index))) }
            }
        }
    }
}

/// Renders one log entry as a box that links to its page. `is_stop` says whether the Tab key stops at it.
fn cell(replica: u64, index: u64, cell: Cell, is_stop: bool) -> Markup {
    let (term, (class, meaning)) = match cell {
        Cell::Missing => return html! {},
        Cell::Purged => return html! { span.cell.purged role="img" aria-label=(PURGED.1) { } },
        Cell::Entry { term, is_known: true, .. } => (term, COMMITTED),
        Cell::Entry { term, state: EntryState::Committed, .. } => (term, UNAWARE),
        Cell::Entry { term, state: EntryState::Uncommitted, .. } => (term, UNCOMMITTED),
        Cell::Entry { term, state: EntryState::Unknown, .. } => (term, UNKNOWN),
        Cell::Entry { term, state: EntryState::Conflicting, .. } => (term, CONFLICTING),
    };
    let label = format!("entry {index}, term {term}, {meaning}");
    html! {
        a href={ "/ui/log/" (replica) "/" (index) } class={ "cell t" (term % TERM_COLOURS) " " (class) }
            tabindex=(if is_stop { "0" } else { "-1" }) aria-label=(label) title=(label) { (term) }
    }
}

/// Renders the last events of all replicas, one per line.
pub(super) fn events(view: &View) -> Markup {
    html! {
        @for (id, event) in &view.events {
            p data-key={ (event.unix_ms) "-" (id) "-" (event.what) } {
                time { (&clock(event.unix_ms as f64)[..8]) }
                // Term 0 is left out. It only means that a starting replica has not read its term yet.
                @if event.term > 0 { " term " (event.term) "," }
                " replica " (id) ": " (event.what)
            }
        }
    }
}

/// The page of a single entry. With scripts, the dashboard shows its `article` below the log.
pub(in crate::dashboard) fn entry_page(replica: u64, index: u64, entry: Result<&EntryView, &String>) -> Markup {
    let title = format!("Entry {index} of replica {replica}");
    let body = html! {
        main #main {
            article {
                h3 { (title) }
                @match entry {
                    Ok(entry) => { (decoded(entry)) }
                    Err(error) => { p { (error) } }
                }
            }
            p { a href="/ui#/cluster" { "Back to the dashboard" } }
        }
    };
    super::document(&title, &body)
}

/// Renders the term, the kind and the first operations of a log entry.
fn decoded(entry: &EntryView) -> Markup {
    let more = entry.items.len().saturating_sub(ITEMS_SHOWN);
    html! {
        p {
            "Term " (entry.term) ", " (entry.kind) ". The replica "
            (if entry.committed { "knows" } else { "does not know" }) " it to be committed."
        }
        @if entry.items.is_empty() {
            p { @match entry.kind.as_str() {
                "blank" => "Empty entry. A new leader adds one to commit the entries of earlier terms.",
                "expiry" => "This entry ends holds whose deadline has passed.",
                _ => "These operations are hidden, because they may belong to other accounts.",
            } }
        }
        @else {
            ol.items { @for item in entry.items.iter().take(ITEMS_SHOWN) { li { code { (item_text(item)) } } } }
        }
        @if more > 0 { p { "and " (grouped(more as u64)) " more" } }
    }
}

/// Describes one item of a log entry, such as `buy 3 GameStart for alice`. Idempotency keys are left out, because they
/// belong to their clients.
fn item_text(item: &Value) -> String {
    match (item["text"].as_str(), item["account"].as_str()) {
        (Some(text), Some(account)) => format!("{text} for {account}"),
        (Some(text), None) => text.to_owned(),
        // Only a membership has no text.
        (None, _) => format!("voters: {}", item["voters"]),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::dashboard::fixtures;

    #[test]
    fn every_lane_has_one_tab_stop_and_a_label_for_each_entry() {
        let html = lanes(&fixtures::view()).into_string();
        assert_eq!(html.matches("tabindex=\"0\"").count(), 2 * 3);
        assert_eq!(html.matches("tabindex=\"-1\"").count(), 2 * 3 * 9);
        assert!(html.contains("aria-label=\"entry 40, term 7, committed\""), "{html}");
        assert!(html.contains("href=\"/ui/log/3/40\""));
    }

    #[test]
    fn an_entry_shows_its_first_items_and_the_number_of_others() {
        let trade = |number| json!({ "key": "secret", "text": format!("buy {number} <b>") });
        let items = (1..=23).map(trade).collect();
        let entry = EntryView { index: 5, term: 7, committed: true, kind: "trades".into(), time: None, items };
        let html = entry_page(3, 5, Ok(&entry)).into_string();
        assert!(html.contains("buy 20 &lt;b&gt;") && !html.contains("buy 21") && html.contains("and 3 more"), "{html}");
        let failed = entry_page(3, 5, Err(&"timeout".to_owned())).into_string();
        assert!(failed.contains("timeout"));
    }

    #[test]
    fn idempotency_keys_are_left_out() {
        assert_eq!(item_text(&json!({ "key": "secret", "text": "restock BoarCo by 5" })), "restock BoarCo by 5");
        let trade = json!({ "key": "secret", "text": "sell 2 BoarCo", "account": "alice" });
        assert_eq!(item_text(&trade), "sell 2 BoarCo for alice");
    }
}
