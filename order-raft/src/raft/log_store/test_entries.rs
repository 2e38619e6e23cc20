//! Builds log entries for tests.

use bytes::Bytes;
use openraft::EntryPayload;

pub(crate) use crate::fuzzed::log_id;
use crate::raft::types::{Entry, LogCommand};

pub(crate) fn blank(term: u64, index: u64) -> Entry {
    Entry { log_id: log_id(term, index), payload: EntryPayload::Blank }
}

pub(crate) fn normal(term: u64, index: u64, payload_bytes: usize) -> Entry {
    let payload = EntryPayload::Normal(LogCommand { bytes: Bytes::from(vec![7; payload_bytes]), context: None });
    Entry { log_id: log_id(term, index), payload }
}

pub(crate) fn indexes(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.log_id.index).collect()
}
