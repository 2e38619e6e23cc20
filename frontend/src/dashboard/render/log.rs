//! The logs of all replicas, and the page for a single entry.

use bazaar_protocol::status::{
    failover::{Action, Step},
    raft_view::{EntryState, EntryView},
};
use maud::{Markup, html};
use serde_json::Value;

use super::text::grouped;
use crate::dashboard::{
    lanes::{self, Cell, Lane, Lanes},
    model::View,
};

/// Number of shades for terms in the style sheet.
const TERM_SHADES: u64 = 2;
/// An index at least this large is wider than its column, so only every other one is shown.
const WIDE_INDEX_MIN: u64 = 1_000;
/// Number of items shown per entry.
const ITEMS_SHOWN: usize = 20;

/// How a kind of cell looks, and what it means.
#[derive(Clone, Copy, PartialEq)]
struct Mark {
    class: &'static str,
    meaning: &'static str,
}

const COMMITTED: Mark = Mark { class: "committed", meaning: "committed" };
const UNCOMMITTED: Mark = Mark { class: "uncommitted", meaning: "not known to be committed" };
const CONFLICTING: Mark = Mark { class: "conflicting", meaning: "conflicts, and will be overwritten" };
const UNKNOWN: Mark = Mark { class: "unknown", meaning: "unknown" };
const PURGED: Mark = Mark { class: "purged", meaning: "compacted into a snapshot" };
const OVERWRITTEN: Mark = Mark { class: "overwritten", meaning: "was overwritten" };
const COMMIT_INDEX: Mark = Mark { class: "commit-index", meaning: "commit index" };

/// One column of the table of logs.
pub(super) struct Column {
    /// `None` in the gap between two ranges of indexes.
    index: Option<u64>,
    /// Whether a narrow screen leaves the column out.
    is_optional: bool,
}

/// The columns for the entries up to `last`, and for those around the index `pinned`.
pub(super) fn columns(pinned: Option<u64>, last: u64) -> Vec<Column> {
    let is_near = |index: u64| {
        pinned.is_some_and(|first| (first..first + 3).contains(&(index + 1))) || (index..index + 3).contains(&last)
    };
    let column = |index: Option<u64>| Column { index, is_optional: index.is_some_and(|index| !is_near(index)) };
    lanes::columns(pinned, last).into_iter().map(column).collect()
}

/// Renders the Logs section: one row for each replica, with the entries around the last failover and the newest ones.
pub(super) fn lanes(view: &View) -> Markup {
    let lanes = Lanes::of(&view.replicas);
    let newest = view.incidents.iter().find_map(|observed| observed.incident.failover.as_ref());
    let columns = columns(newest.and_then(|failover| lanes.start_of(failover.term)), lanes.last());
    let steps = newest.map_or(&[][..], |failover| &failover.steps);
    html! {
        p { @if let Some(index) = lanes.committed() { "Committed up to entry " (grouped(index)) "." } }
        (Table { lanes: &lanes, columns: &columns, steps, is_live: true }.render())
    }
}

/// The logs of all replicas at one moment.
pub(super) struct Table<'a> {
    pub(super) lanes: &'a Lanes,
    pub(super) columns: &'a [Column],
    /// The steps that have led to this moment. They tell which entries were overwritten.
    pub(super) steps: &'a [Step],
    /// False in a replay, whose entries may no longer exist.
    pub(super) is_live: bool,
}

impl Table<'_> {
    /// Renders the table, and a legend of the marks in it.
    pub(super) fn render(&self) -> Markup {
        let mut drawn = Vec::new();
        let is_wide = self.indexes().any(|index| index >= WIDE_INDEX_MIN);
        html! {
            table.logs.sparse[is_wide] aria-label="The newest entries of each log, and those around the failover" {
                thead { tr {
                    th scope="col" { "index" }
                    @for Column { index, is_optional } in self.columns {
                        th.optional[*is_optional] scope="col" { @match index { Some(index) => { span { (index) } } None => "…" } }
                    }
                } }
                tbody { @for lane in &self.lanes.rows { (self.row(lane, &mut drawn)) } }
            }
            ul.legend aria-label="States of entries" {
                li { "Each entry shows its term." }
                @for mark in [COMMITTED, UNCOMMITTED, CONFLICTING, OVERWRITTEN, UNKNOWN, PURGED, COMMIT_INDEX] {
                    @if drawn.contains(&mark) { li { span class={ "sample " (mark.class) } { } (mark.meaning) } }
                }
            }
        }
    }

    fn indexes(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.columns.iter().filter_map(|column| column.index)
    }

    /// Renders the row of one replica: its name and its entries. Adds the marks that it uses to `drawn`.
    fn row(&self, lane: &Lane, drawn: &mut Vec<Mark>) -> Markup {
        let has_entry = |index| matches!(self.lanes.cell(lane, index), Cell::Entry { .. });
        let was_overwritten = |index: u64| {
            let mut own = self.steps.iter().filter(|step| step.replica == lane.replica);
            own.any(|step| matches!(step.action, Action::Truncated { first, last } if (first..=last).contains(&index)))
                && has_entry(index)
        };
        let committed =
            lane.log.as_ref().filter(|_| lane.is_complete).and_then(|log| log.committed).map(|entry| entry.index);
        // The Tab key stops only once per row, at its newest entry.
        let tab_stop = self.indexes().rfind(|index| has_entry(*index));
        for index in self.indexes() {
            drawn.extend(mark(self.lanes.cell(lane, index)));
            drawn.extend(was_overwritten(index).then_some(OVERWRITTEN));
            drawn.extend((committed == Some(index)).then_some(COMMIT_INDEX));
        }
        let has_entries = lane.log.as_ref().is_some_and(|log| log.last.is_some());
        html! {
            tr.lane[self.is_live].stale[!lane.is_complete] data-replica=(lane.replica) {
                th scope="row" {
                    "replica " (lane.replica) " "
                    small { @match (committed, lane.is_complete, has_entries) {
                        (Some(index), ..) => { "commit index " (grouped(index)) }
                        (None, true, true) => "commit index –",
                        (None, true, false) => "no data",
                        (None, false, true) => (if self.is_live { "last known log" } else { "may have more" }),
                        (None, false, false) => "log unknown",
                    } }
                }
                @for Column { index, is_optional } in self.columns {
                    td.optional[*is_optional].overwritten[index.is_some_and(was_overwritten)].commit-index[index.is_some() && *index == committed] {
                        @if let Some(index) = *index { (self.cell(lane, index, tab_stop)) }
                    }
                }
            }
        }
    }

    /// Renders one log entry as a box. If the replica can be asked for the entry, the box links to its page.
    fn cell(&self, lane: &Lane, index: u64, tab_stop: Option<u64>) -> Markup {
        let cell = self.lanes.cell(lane, index);
        let Some(Mark { class, meaning }) = mark(cell) else { return html! {} };
        let Cell::Entry { term, .. } = cell else {
            return html! { span class={ "cell " (class) } role="img" aria-label=(meaning) { @if cell == Cell::Unknown { "?" } } };
        };
        let label = format!("entry {index}, term {term}, {meaning}");
        let class = format!("cell t{} {class}", term % TERM_SHADES);
        html! {
            @if self.is_live && lane.is_complete {
                a href={ "/ui/log/" (lane.replica) "/" (index) } class=(class) tabindex=(if tab_stop == Some(index) { "0" } else { "-1" })
                    aria-label=(label) title=(label) { (term) }
            } @else {
                span class=(class) role="img" title=(label) { (term) }
            }
        }
    }
}

fn mark(cell: Cell) -> Option<Mark> {
    match cell {
        Cell::Missing => None,
        Cell::Unknown => Some(UNKNOWN),
        Cell::Purged => Some(PURGED),
        Cell::Entry { state: EntryState::Committed, .. } => Some(COMMITTED),
        Cell::Entry { state: EntryState::Uncommitted | EntryState::Unknown, .. } => Some(UNCOMMITTED),
        Cell::Entry { state: EntryState::Conflicting, .. } => Some(CONFLICTING),
    }
}

/// The page of a single entry. With scripts, the dashboard shows its `article` below the log.
pub(in crate::dashboard) fn entry_page(replica: u64, index: u64, entry: Result<&EntryView, &String>) -> Markup {
    let title = format!("Entry {index} of replica {replica}");
    let body = html! {
        main #main {
            // The script reads an entry again until it is committed, because until then it can be overwritten.
            article data-term=[entry.ok().map(|entry| entry.term)] data-committed[entry.is_ok_and(|entry| entry.committed)] {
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
    use bazaar_protocol::status::raft_view::LogView;
    use serde_json::json;

    use super::*;
    use crate::dashboard::fixtures;

    #[test]
    fn every_lane_has_one_tab_stop_and_a_label_for_each_entry() {
        let html = lanes(&fixtures::view()).into_string();
        assert_eq!(html.matches("tabindex=\"0\"").count(), 3);
        assert_eq!(html.matches("tabindex=\"-1\"").count(), 3 * 20);
        assert!(html.contains("aria-label=\"entry 40, term 7, committed\""), "{html}");
        assert!(html.contains("href=\"/ui/log/3/40\""));
        assert!(html.contains("/3/40\" class=\"cell t1 committed\" tabindex=\"0\""), "{html}");
    }

    #[test]
    fn the_legend_explains_only_what_is_drawn() {
        let mut view = fixtures::view();
        assert_eq!(lanes(&view).into_string().matches("sample ").count(), 2);
        view.replicas[2].raft.as_mut().unwrap().log.last = Some(41);
        assert!(lanes(&view).into_string().contains("sample uncommitted"));
    }

    #[test]
    fn an_entry_shows_its_first_items_and_the_number_of_others() {
        let trade = |number| json!({ "key": "secret", "text": format!("buy {number} <b>") });
        let items = (1..=23).map(trade).collect();
        let entry =
            EntryView { index: 5, term: 7, committed: true, kind: "trades".into(), time: None, version: None, items };
        let html = entry_page(3, 5, Ok(&entry)).into_string();
        assert!(html.contains("buy 20 &lt;b&gt;") && !html.contains("buy 21") && html.contains("and 3 more"), "{html}");
        assert!(html.contains("<h3>Entry 5 of replica 3</h3>"), "{html}");
        let failed = entry_page(3, 5, Err(&"timeout".to_owned())).into_string();
        assert!(failed.contains("timeout"));
    }

    #[test]
    fn idempotency_keys_are_left_out() {
        assert_eq!(item_text(&json!({ "key": "secret", "text": "restock BoarCo by 5" })), "restock BoarCo by 5");
        let trade = json!({ "key": "secret", "text": "sell 2 BoarCo", "account": "alice" });
        assert_eq!(item_text(&trade), "sell 2 BoarCo for alice");
    }

    #[test]
    fn a_narrow_screen_keeps_three_entries_around_the_failover_and_the_newest_three() {
        let kept = columns(Some(11), 40).into_iter().filter(|column| !column.is_optional).map(|column| column.index);
        assert_eq!(Vec::from_iter(kept), [Some(10), Some(11), Some(12), None, Some(38), Some(39), Some(40)]);
    }

    fn table(rows: Vec<Lane>, last: u64, steps: &[Step]) -> String {
        let lanes = Lanes { rows, leaders: Default::default() };
        Table { lanes: &lanes, columns: &columns(None, last), steps, is_live: true }.render().into_string()
    }

    #[test]
    fn wide_indexes_make_the_table_sparse() {
        let is_sparse = |last| table(Vec::new(), last, &[]).contains("class=\"logs sparse\"");
        assert_eq!([WIDE_INDEX_MIN - 1, WIDE_INDEX_MIN].map(is_sparse), [false, true]);
    }

    #[test]
    fn only_the_entries_that_have_replaced_truncated_ones_are_marked_as_overwritten() {
        let truncated = Step::new(0.0, 2, Action::Truncated { first: 39, last: 41 });
        let html = table(Lanes::of(&fixtures::view().replicas).rows, 41, &[truncated]);
        let marked = html.split("<td").filter(|cell| cell.split('>').next().unwrap().contains("overwritten"));
        let links = marked.map(|cell| cell.split('"').find(|text| text.starts_with("/ui/")));
        assert_eq!(Vec::from_iter(links), [Some("/ui/log/2/39"), Some("/ui/log/2/40")]);
        assert!(html.contains("sample overwritten"), "{html}");
    }

    #[test]
    fn a_row_says_how_much_is_known_of_its_log() {
        let whole = fixtures::replica(1).raft.unwrap().log;
        let uncommitted = LogView { committed: None, ..whole.clone() };
        for (log, is_complete, caption) in [
            (Some(whole.clone()), true, "commit index 40"),
            (Some(uncommitted.clone()), true, "commit index –"),
            (Some(LogView { last: None, ..uncommitted }), true, "no data"),
            (Some(whole), false, "last known log"),
            (None, false, "log unknown"),
        ] {
            let html = table(vec![Lane { replica: 1, log, is_complete }], 40, &[]);
            assert!(html.contains(&format!("<small>{caption}</small>")), "{caption}: {html}");
            // The cell has the mark, and the legend explains it.
            assert_eq!(html.matches("commit-index").count(), if caption.ends_with("40") { 2 } else { 0 }, "{caption}");
        }
    }
}
