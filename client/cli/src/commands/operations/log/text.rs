//! Log entries as text.

use bazaar_protocol::status::raft_view::{EntryState, EntryView};
use serde_json::Value;

use crate::output::{abridged, counted, table};

/// The summary of a log entry shows at most this many of its items.
const ITEMS_SHOWN_MAX: usize = 3;
/// An item of an unknown type is shown as JSON, truncated after this many characters.
const ITEM_CHARS_MAX: usize = 80;

pub(super) const COLUMNS: [&str; 5] = ["INDEX", "TERM", "STATE", "KIND", "CONTENT"];

/// Formats log entries as a table. Each row has an entry's index, term, state, kind and content.
pub(super) fn entries_table(rows: impl IntoIterator<Item = [String; 5]>, colour: bool) -> String {
    let mut lines = table(&COLUMNS, colour);
    for row in rows {
        lines.add_row(row);
    }
    lines.trim_fmt()
}

/// Whether an entry is committed, judged only by the replica that stores it.
pub(super) fn own_state(entry: &EntryView) -> EntryState {
    if entry.committed { EntryState::Committed } else { EntryState::Uncommitted }
}

/// The cells of an entry in the table: index, term, state, kind and content.
pub(super) fn row(entry: &EntryView, state: EntryState) -> [String; 5] {
    let EntryView { index, term, kind, items, time, .. } = entry;
    let content = match time {
        Some(time) if kind == "expiry" => format!("end holds that have expired by {time}"),
        _ => summary(items),
    };
    [index.to_string(), term.to_string(), state.name().into(), kind.clone(), content]
}

/// An entry as one line of `--follow`.
pub(super) fn line(entry: &EntryView) -> String {
    // `--follow` shows only committed entries, so the line omits the state.
    let [index, term, _, kind, content] = row(entry, EntryState::Committed);
    format!("{index:>9}  {term:>4}  {kind:<10}  {content}")
}

/// Describes the items of an entry, such as its trades, in one line.
fn summary(items: &[Value]) -> String {
    match items {
        [] => return "-".into(),
        [item] => return item_text(item),
        _ => {}
    }
    format!("{}: {}", counted(items.len() as u64, "item"), abridged(items.iter().map(item_text), ITEMS_SHOWN_MAX, ", "))
}

/// Describes one item of an entry, such as `buy 3 GameStart`, `list GameStart: 100 at 15.99` or `voters 1, 2, 3`. An
/// item of an unknown type is shown as truncated JSON.
fn item_text(item: &Value) -> String {
    match (item["text"].as_str(), item["account"].as_str()) {
        (Some(text), Some(account)) => format!("{text} for {account}"),
        (Some(text), None) => text.to_owned(),
        (None, _) => membership_text(item).unwrap_or_else(|| item.to_string().chars().take(ITEM_CHARS_MAX).collect()),
    }
}

/// Describes a membership change, or returns `None` if the item is something else.
fn membership_text(item: &Value) -> Option<String> {
    let voters: Vec<String> = item.get("voters")?.as_array()?.iter().map(ToString::to_string).collect();
    Some(format!("voters {}", voters.join(", ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn trades_are_listed_and_long_entries_are_truncated() {
        let trade = json!({"key": "k", "name": "BoarCo", "text": "buy 3 BoarCo"});
        assert_eq!(summary(&[]), "-");
        assert_eq!(summary(std::slice::from_ref(&trade)), "buy 3 BoarCo");
        let many = vec![trade; 5];
        assert_eq!(summary(&many), "5 items: buy 3 BoarCo, buy 3 BoarCo, buy 3 BoarCo, and 2 more");
    }

    #[test]
    fn memberships_are_readable() {
        assert_eq!(summary(&[json!({ "voters": [1, 2, 3] })]), "voters 1, 2, 3");
    }

    #[test]
    fn an_item_of_an_unknown_type_is_shown_as_json() {
        let listing = json!({"name": "BoarCo", "change": "x".repeat(200)});
        let text = item_text(&listing);
        assert!(text.starts_with("{\"change\":\"xxx"), "{text}");
        assert_eq!(text.chars().count(), ITEM_CHARS_MAX);
    }
}
