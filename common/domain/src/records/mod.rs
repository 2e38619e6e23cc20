//! Stored records whose layout has changed between [cluster versions](crate::version).
//!
//! Files are never rewritten by an upgrade. The first byte of a record says which layout follows, and older layouts are
//! converted when they are read. So an upgrade takes no time, a crash cannot leave it half done, and digests and backups
//! stay valid. Types that have had only one layout use [`crate::codec`] directly.

pub mod digest;
mod layouts;
pub mod v1;

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    codec::{self, DecodeError},
    inventory::{Stock, StockRecord},
    operation::Command,
    order::Order,
    version::{self, ClusterVersion},
};

/// A type with a current layout and an older one.
pub trait Record: Serialize + DeserializeOwned {
    /// The cluster version that introduced the current layout. Records in that layout begin with it.
    const SINCE: ClusterVersion;
    /// The layout of cluster versions 1 to 3.
    type V1: Serialize + DeserializeOwned + Into<Self> + for<'a> From<&'a Self>;

    /// Encodes the value exactly as a program of this cluster version would. The digest covers the bytes of orders, so an
    /// old entry must give the old bytes also on a replica that applies it after the upgrade.
    fn to_record(&self, version: ClusterVersion) -> Vec<u8> {
        if version >= Self::SINCE { codec::encode_as(Self::SINCE, self) } else { codec::encode(&Self::V1::from(self)) }
    }

    /// Decodes a record in any layout.
    fn from_record(bytes: &[u8]) -> Result<Self, DecodeError> {
        match bytes.split_first() {
            Some((&layout, body)) if layout == Self::SINCE => codec::decode_body(body),
            _ => codec::decode::<Self::V1>(bytes).map(Into::into),
        }
    }
}

impl Record for Order {
    const SINCE: ClusterVersion = 4;
    type V1 = v1::OrderV1;
}

impl Record for Stock {
    const SINCE: ClusterVersion = 4;
    type V1 = v1::StockV1;
}

impl Record for StockRecord {
    const SINCE: ClusterVersion = 4;
    type V1 = v1::StockRecordV1;
}

/// Encodes the content of a log entry. Its first byte is its cluster version, so a replica whose program is too old stops
/// at the entry, instead of applying it by other rules than the rest.
pub fn encode_command(command: &Command) -> Vec<u8> {
    assert!((version::OLDEST..=version::NEWEST).contains(&command.version), "a replica can apply its own entries");
    codec::encode_as(command.version, &(command.time, &command.operations))
}

/// Decodes the content of a log entry of any version up to [`version::NEWEST`].
pub fn decode_command(bytes: &[u8]) -> Result<Command, DecodeError> {
    let (&version, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    let (time, operations) = match version {
        1..=v1::LAST_VERSION => v1::decode_command(version, body)?,
        4..=version::NEWEST => codec::decode_body(body)?,
        found => return Err(DecodeError::Version { found }),
    };
    Ok(Command { version, time, operations })
}
