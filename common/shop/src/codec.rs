//! The record format on disk and on the wire: a version byte, then postcard.
//!
//! Postcard stores neither field names nor a field count, so a type that gains a field has a new layout. A new
//! variant at the end of an enum changes no existing record, and neither does a new field of an [`Extensible`].

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};

/// The first byte of every record.
pub const RECORD_VERSION: u8 = 1;

/// A record decoding error. The caller must reject the message or stop, never fall back to a default.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("the record is empty")]
    Empty,
    #[error("the record has the unknown version {found}")]
    Version { found: u8 },
    #[error("the record has an unknown format: {0}")]
    Format(#[from] postcard::Error),
    #[error("the record has {0} unexpected bytes at its end")]
    Trailing(usize),
}

/// A struct to which a later release may append fields, such as a status message.
///
/// It is sent with its length, so an older reader skips the new fields. A newer reader gets zeros for the fields that
/// the sender lacks, which postcard decodes as `None`, `false`, 0 or an empty list. Nested types cannot grow this way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extensible<T>(pub T);

/// How many fields the sender of an [`Extensible`] may lack. Each one is read from a zero byte.
const MISSING_FIELDS_MAX: usize = 64;

impl<T: Serialize> Serialize for Extensible<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = Vec::with_capacity(128);
        postcard::serialize_with_flavor(&self.0, Append(&mut fields)).map_err(serde::ser::Error::custom)?;
        serializer.serialize_bytes(&fields)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Extensible<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = [<&[u8]>::deserialize(deserializer)?, &[0; MISSING_FIELDS_MAX]].concat();
        postcard::from_bytes(&fields).map(Self).map_err(serde::de::Error::custom)
    }
}

/// Encodes a value as a record: the version byte, then the value in postcard.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    encode_into(&mut bytes, value);
    bytes
}

/// Appends a record to `bytes`.
pub fn encode_into<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    bytes.push(RECORD_VERSION);
    postcard::serialize_with_flavor(value, Append(bytes)).expect("all records can be serialized");
}

/// Lets postcard append whole slices to a vector. Its own `to_extend` is slower, because it copies byte by byte.
struct Append<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            // Most integers are encoded as one byte, and pushing one byte is faster than calling `memcpy`.
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    #[inline]
    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Decodes a record that spans all of `bytes`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match bytes.split_first().ok_or(DecodeError::Empty)? {
        (&RECORD_VERSION, body) => decode_body(body),
        (found, _) => Err(DecodeError::Version { found: *found }),
    }
}

/// Decodes the part of a record after its version byte. Fails on trailing bytes.
fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(body)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(rest.len())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_with_more_and_with_fewer_fields_read_each_other() {
        type Old = (Extensible<(u64, bool)>, char);
        type New = (Extensible<(u64, bool, Option<String>, Vec<u8>)>, char);
        let old: Old = (Extensible((300, true)), 'x');
        let new: New = (Extensible((300, true, Some("zone".into()), vec![7])), 'x');
        assert_eq!(decode::<Old>(&encode(&new)).unwrap(), old);
        assert_eq!(decode::<New>(&encode(&old)).unwrap(), (Extensible((300, true, None, Vec::new())), 'x'));
    }
}
