//! The newest log entries of all replicas, the page for a single entry, and the event log.

use bazaar_domain::status::{health::counted, raft_view::EntryView};
use maud::{Markup, html};
use serde_json::Value;

use super::text::{clock, grouped};
use crate::dashboard::{
    lanes::{Cell, Lane, align},
    model::View,
};

/// Number of colours for terms in the style sheet.
const TERM_COLOURS: u64 = 6;
/// Number of items shown per entry.
const ITEMS_SHOWN: usize = 20;
/// The kinds of entries, with their symbols and their texts in the legend.
const KINDS: [(&str, &str, &str); 8] = [
    ("trades", "T", "trades"),
    ("baskets", "B", "baskets and holds"),
    ("returns", "R", "returns"),
    ("listings", "S", "changes of stocks"),
    ("mixed", "+", "several kinds"),
    ("expiry", "E", "expiry of holds"),
    ("blank", "L", "new leader"),
    ("membership", "M", "membership"),
];

pub(super) fn lanes(view: &View) -> Markup {
    html! {
        p { "Every replica stores the same log. The newest entry is on the right. Select one to see its operations." }
        @for lane in &align(&view.replicas) { (lane_of(lane)) }
        ul.legend aria-label="States of entries" {
            li { span.cell.committed { } " committed" }
            li { span.cell.stored { } " not committed yet" }
            li { span.cell { } " missing" }
            li { span.cell.committed.t1 { } span.cell.committed.t2 { } " one colour per term" }
        }
        ul.legend aria-label="Kinds of entries" { @for (_, symbol, text) in KINDS { li { b { (symbol) } " " (text) } } }
    }
}

fn lane_of(lane: &Lane) -> Markup {
    // The Tab key stops once per lane, at its newest entry.
    let newest = lane.cells.iter().flatten().next_back().map(|cell| cell.entry.index);
    html! {
        div.lane.stale[!lane.is_current] data-replica=(lane.replica) {
            span { "replica " (lane.replica) }
            div.cells role="group" aria-label={ "Log of replica " (lane.replica) } {
                @for cell in &lane.cells {
                    @match cell {
                        Some(cell) => { (link(lane, cell, newest == Some(cell.entry.index))) }
                        None => { span.cell { } }
                    }
                }
            }
        }
    }
}

fn link(lane: &Lane, cell: &Cell, is_stop: bool) -> Markup {
    let Cell { entry, is_committed } = cell;
    let progress = if *is_committed { "committed" } else { "stored" };
    let label =
        format!("entry {}, term {}, {}, {progress}", entry.index, entry.term, content(&entry.kind, entry.count));
    html! {
        a href={ "/ui/log/" (lane.replica) "/" (entry.index) } data-key={ (lane.replica) "-" (entry.index) }
            class={ "cell t" (entry.term % TERM_COLOURS) " " (progress) " " (entry.kind) }
            tabindex=(if is_stop { "0" } else { "-1" }) aria-label=(label) title=(label) {
            @if let Some((_, symbol, _)) = KINDS.iter().find(|(kind, ..)| *kind == entry.kind) { (symbol) }
        }
    }
}

/// `2 trades`, `blank`.
fn content(kind: &str, count: u64) -> String {
    kind.strip_suffix('s').map_or_else(|| kind.to_owned(), |item| counted(count, item))
}

pub(super) fn events(view: &View) -> Markup {
    html! {
        @for (id, event) in &view.events {
            p data-key={ (event.unix_ms) "-" (id) "-" (event.what) } {
                time { (&clock(event.unix_ms as f64)[..8]) } " replica " (id) ": " (event.what)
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

fn decoded(entry: &EntryView) -> Markup {
    let more = entry.items.len().saturating_sub(ITEMS_SHOWN);
    html! {
        p { "Term " (entry.term) ", " (entry.kind) "." }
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

/// `buy 3 GameStart for alice`. Idempotency keys are left out, because they belong to their clients.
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
        assert_eq!(html.matches("tabindex=\"0\"").count(), 3);
        assert_eq!(html.matches("tabindex=\"-1\"").count(), 3 * 19);
        assert!(html.contains("aria-label=\"entry 40, term 7, 1 trade, committed\""), "{html}");
        assert!(html.contains("href=\"/ui/log/3/40\""));
    }

    #[test]
    fn an_entry_shows_its_first_items_and_the_number_of_others() {
        let trade = |number| json!({ "key": "secret", "text": format!("buy {number} <b>") });
        let items = (1..=23).map(trade).collect();
        let entry = EntryView { index: 5, term: 7, kind: "trades".into(), time: None, items };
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
