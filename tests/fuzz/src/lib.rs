//! Fuzz targets: functions that feed arbitrary bytes to our code, and panic if they find a bug.
//!
//! A target treats its bytes as a peer's message, as a file, or as a sequence of commands. For example, the state
//! machine target turns them into log entries, applies those, and compares the result with a simple model. Each target
//! comes with valid inputs, its *seeds*, from which the fuzzer starts.
//!
//! `scripts/check/fuzz` runs the targets with libFuzzer. An ordinary test replays the inputs in
//! `tests/fuzz/corpus`. Start at [`Target`] and the list [`TARGETS`]; `docs/internals/reliability.md` has the
//! results.

mod backups;
mod catalog_messages;
mod data_files;
#[cfg(test)]
mod frozen;
mod network;
mod samples;
mod state_machine;
#[cfg(test)]
mod tests;

use std::fmt::Debug;

use bazaar_order_raft::raft::types::LogCommand;
use bazaar_shop::codec;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use samples::{entries, log_id, member, members, stock, with_selector};

#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// Also the name of its corpus.
    pub name: &'static str,
    /// The target is a decoder, so its memory must be proportional to the input. The targets that run commands may
    /// create many trades from one byte.
    pub decodes: bool,
    /// Panics if it finds a bug. Returns whether the bytes were accepted, because a check that rejects every input
    /// tests nothing.
    pub check: fn(&[u8]) -> bool,
    /// Valid inputs, from which the search starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: [Target; 7] = [
    Target {
        name: "catalog_messages",
        decodes: true,
        check: catalog_messages::catalog_messages,
        seeds: catalog_messages::catalog_message_seeds,
    },
    Target { name: "peer_messages", decodes: true, check: network::peer_messages, seeds: network::peer_message_seeds },
    Target { name: "data_files", decodes: true, check: data_files::data_files, seeds: data_files::data_file_seeds },
    Target { name: "snapshots", decodes: true, check: network::snapshots, seeds: network::snapshot_seeds },
    Target { name: "backups", decodes: true, check: backups::backups, seeds: backups::backup_seeds },
    Target {
        name: "state_machine",
        decodes: false,
        check: state_machine::state_machine,
        seeds: state_machine::command_seeds,
    },
    Target {
        name: "state_database",
        decodes: false,
        check: state_machine::state_database,
        seeds: state_machine::command_seeds,
    },
];

/// Decodes a record, encodes it, and decodes it again. The second encoding must have the same bytes as the first:
/// records have no unordered parts.
pub(crate) fn round_trip_bytes<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    checked_round_trip(bytes, |_, _| ())
}

/// Like [`round_trip_bytes`], but also compares the values.
pub(crate) fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    checked_round_trip(bytes, |value: &T, second| assert_eq!(second, value, "the round trip changed the value"))
}

fn checked_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8], compare: impl FnOnce(&T, &T)) -> Option<T> {
    let value: T = codec::decode(bytes).ok()?;
    let encoded = codec::encode(&value);
    let second: T = codec::decode(&encoded).expect("what was encoded can be decoded");
    assert_eq!(codec::encode(&second), encoded, "the round trip changed the bytes");
    compare(&value, &second);
    assert!(codec::decode::<T>(&bytes[..bytes.len() - 1]).is_err(), "a record without its last byte is rejected");
    assert!(codec::decode::<T>(&[bytes, &[0]].concat()).is_err(), "a record with a trailing byte is rejected");
    Some(value)
}

/// Whether a log entry's command can be decoded. If so, it survives a round trip.
pub(crate) fn is_readable(command: &LogCommand) -> bool {
    let Ok(mut decoded) = command.decode() else { return false };
    decoded.version = bazaar_shop::version::NEWEST;
    let again = LogCommand::encode(&decoded).decode();
    assert_eq!(again.expect("what was encoded can be decoded"), decoded);
    true
}

/// Splits off the first byte, which selects how to interpret the rest.
pub(crate) fn selected(bytes: &[u8], choices: usize) -> Option<(usize, &[u8])> {
    let (first, rest) = bytes.split_first()?;
    Some((usize::from(*first) % choices, rest))
}
