//! The format of records on disk and between processes: a version byte, then postcard.
//!
//! Postcard stores neither the names of fields nor their number, so a type that gains a field has a new layout. A new
//! variant at the end of an enum changes no existing record.

use serde::{Serialize, de::DeserializeOwned};

/// The first byte of every record.
pub const RECORD_VERSION: u8 = 1;

/// Callers must not replace a record that they cannot read with a default: they reject the message, or stop.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("corrupt record: no data")]
    Empty,
    #[error("unsupported record version {found}; a newer program may have written it, so upgrade this one")]
    Version { found: u8 },
    #[error("corrupt record: {0}")]
    Damaged(#[from] postcard::Error),
    #[error("corrupt record: {0} unexpected bytes at its end")]
    Trailing(usize),
}

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    bytes.push(RECORD_VERSION);
    postcard::to_extend(value, bytes).expect("all records can be serialized")
}

/// Decodes a record that fills `bytes`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match bytes.split_first().ok_or(DecodeError::Empty)? {
        (&RECORD_VERSION, body) => decode_body(body),
        (found, _) => Err(DecodeError::Version { found: *found }),
    }
}

fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(body)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(rest.len())) }
}
