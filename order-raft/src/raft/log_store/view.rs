//! Log entries as JSON, for `GET /admin/log` and `bazaar log`.

use std::io;

use bazaar_domain::{
    Command, Operation,
    codec::DecodeError,
    status::raft_view::{EntryView, LogPosition},
};
use openraft::EntryPayload;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::LogStore;
use crate::raft::types::{Entry, LogId};

/// A log entry with the number of its items in place of the items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub struct EntryBrief {
    pub index: u64,
    pub term: u64,
    /// As in a full entry.
    pub kind: &'static str,
    /// The number of items.
    pub count: usize,
}

/// Reads of the log for one list. Each read returns a limited number of bytes, so this limits the cost of a request.
const BRIEF_READS_MAX: usize = 32;

impl EntryBrief {
    /// At most `limit` entries after the index `after` (`None`: from the first one). Reads the log in steps, so that
    /// few large entries are in memory at a time.
    pub fn list(log: &LogStore, mut after: Option<u64>, limit: usize) -> io::Result<Vec<Self>> {
        let mut list = Vec::new();
        for _ in 0..BRIEF_READS_MAX {
            let entries = log.entries(after, limit - list.len())?;
            let Some(last) = entries.last() else { break };
            after = Some(last.log_id.index);
            for entry in &entries {
                list.push(Self::of(entry).map_err(io::Error::other)?);
            }
            if list.len() == limit {
                break;
            }
        }
        Ok(list)
    }

    pub fn of(entry: &Entry) -> Result<Self, DecodeError> {
        let (kind, count) = match &entry.payload {
            EntryPayload::Blank => ("blank", 0),
            EntryPayload::Membership(_) => ("membership", 1),
            EntryPayload::Normal(command) => {
                command.decode().map(|command| (kind(&command), command.operations.len()))?
            }
        };
        Ok(Self { index: entry.log_id.index, term: entry.log_id.leader_id.term, kind, count })
    }
}

pub fn position(id: LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}

pub fn entry_view(entry: &Entry) -> Result<EntryView, DecodeError> {
    let mut time = None;
    let (kind, items) = match &entry.payload {
        EntryPayload::Blank => ("blank", Vec::new()),
        EntryPayload::Membership(membership) => {
            let voters: Vec<u64> = membership.voter_ids().map(|id| id.replica).collect();
            ("membership", vec![json!({ "voters": voters })])
        }
        EntryPayload::Normal(command) => {
            let command = command.decode()?;
            time = Some(command.time);
            (kind(&command), command.operations.iter().map(item).collect())
        }
    };
    let index = entry.log_id.index;
    let term = entry.log_id.leader_id.term;
    Ok(EntryView { index, term, kind: kind.to_owned(), time, items })
}

fn kind(command: &Command) -> &'static str {
    match command.operations.split_first() {
        None => "expiry",
        Some((first, rest)) if rest.iter().all(|other| other.kind() == first.kind()) => first.kind(),
        Some(_) => "mixed",
    }
}

/// The fields of the operation that are set, and a `text` for people.
fn item(operation: &Operation) -> Value {
    let mut item = json!({ "text": operation.to_string() });
    // Serde wraps the fields in an object with the name of the variant.
    let wrapped = json!(operation);
    let fields = wrapped.as_object().and_then(|wrapper| wrapper.values().next()?.as_object());
    let is_set =
        |(name, value): &(&String, &Value)| !value.is_null() && (*name != "is_account_implied" || **value == true);
    for (name, value) in fields.into_iter().flatten().filter(is_set) {
        // What requests call `type` is `side` in the log.
        item[if name == "type" { "side" } else { name }] = value.clone();
    }
    item
}
