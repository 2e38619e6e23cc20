//! The format of records on disk and between processes: a version byte, then postcard.
//!
//! A type that gains a field must still read its old records, and write them while older programs may read them: see
//! [`crate::command::Trade`] and [`encode_stamped`].

use serde::{Serialize, de::DeserializeOwned};

use crate::values::Timestamp;

pub const RECORD_VERSION: u8 = 1;
/// A record that follows a time.
const STAMPED_VERSION: u8 = 2;
/// The newest version of log entries. It has the layout of version 2, but from the first such entry on, the trade volume
/// rejects no trade. A replica with the earlier rule stops at it, instead of storing other orders than the rest.
pub const ENTRY_VERSION: u8 = 3;
pub const RECORD_MEDIA_TYPE: &str = "application/vnd.bazaar.record";

/// Callers must not replace a record that they cannot read with a default: they reject the message, or stop.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("corrupt record: no data")]
    Empty,
    #[error("unsupported record version {found}; a newer program may have written it")]
    Version { found: u8 },
    #[error("corrupt record: {0}")]
    Damaged(#[from] postcard::Error),
    #[error("corrupt record: {0} unexpected bytes at its end")]
    Trailing(usize),
}

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encode_into(value, Vec::with_capacity(128))
}

pub fn encode_into<T: Serialize>(value: &T, mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.push(RECORD_VERSION);
    postcard::to_extend(value, bytes).expect("all records can be serialized")
}

/// Encodes a value with the time at which it was made. The first versions reject such a record.
pub fn encode_stamped<T: Serialize>(time: Timestamp, value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    bytes.push(STAMPED_VERSION);
    postcard::to_extend(&(time, value), bytes).expect("all records can be serialized")
}

/// Like [`encode_stamped`], as [`ENTRY_VERSION`].
pub fn encode_entry<T: Serialize>(time: Timestamp, value: &T) -> Vec<u8> {
    let mut bytes = encode_stamped(time, value);
    bytes[0] = ENTRY_VERSION;
    bytes
}

/// Decodes a record that fills `bytes`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match bytes.split_first().ok_or(DecodeError::Empty)? {
        (&RECORD_VERSION, body) => decode_body(body),
        (found, _) => Err(DecodeError::Version { found: *found }),
    }
}

/// Decodes a record with or without a time.
pub fn decode_stamped<T: DeserializeOwned>(bytes: &[u8]) -> Result<(Option<Timestamp>, T), DecodeError> {
    match bytes.split_first() {
        Some((&(STAMPED_VERSION | ENTRY_VERSION), body)) => decode_body(body).map(|(time, value)| (Some(time), value)),
        _ => decode(bytes).map(|value| (None, value)),
    }
}

fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(body)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(rest.len())) }
}
