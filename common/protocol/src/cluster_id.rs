//! The id that tells one cluster from another, and a restored cluster from the one that it replaces (ADR 0016).

use std::{fmt, ops::Deref, str::FromStr, sync::Arc};

use bazaar_shop::values::InvalidValue;
use serde::{Deserialize, Serialize};

/// The id of a restored cluster is this prefix, its creation time and a random part, both in hexadecimal.
const RESTORED: &str = "restored-";
const TIME_DIGITS: usize = 11;
const RESTORED_DIGITS_MAX: usize = 32;

/// The id of a cluster: non-empty visible ASCII, so that it is a valid header value. It is cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ClusterId(Arc<str>);

impl ClusterId {
    /// The id of a new cluster, from a number that no other cluster has.
    #[cfg(feature = "internal")]
    pub fn new(unique: u64) -> Self {
        Self(format!("bazaar-{unique:016x}").into())
    }

    /// A stand-in for an id that corruption has destroyed.
    #[cfg(feature = "internal")]
    pub fn unknown(unique: u64) -> Self {
        Self(format!("unknown-{unique:x}").into())
    }

    /// The id of a cluster that is restored at `unix_ms`.
    #[cfg(feature = "internal")]
    pub fn restored(unix_ms: u64, random: u64) -> Self {
        Self(format!("{RESTORED}{unix_ms:0TIME_DIGITS$x}{:05x}", random & 0xf_ffff).into())
    }

    /// Whether the cluster was restored from a backup, and so reissues the order numbers and versions that came after
    /// it. Such an id is safe in a file name.
    pub fn is_restored(&self) -> bool {
        let digits = self.strip_prefix(RESTORED);
        digits.is_some_and(|it| it.len() <= RESTORED_DIGITS_MAX && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
    }

    /// When the cluster was restored, in Unix milliseconds.
    pub fn restored_at_ms(&self) -> Option<u64> {
        u64::from_str_radix(self.strip_prefix(RESTORED)?.get(..TIME_DIGITS)?, 16).ok()
    }

    /// Whether this cluster was restored after `other` was created.
    pub fn is_restored_after(&self, other: &Self) -> bool {
        // The time has a fixed width, so the later restore sorts last.
        self.is_restored() && (!other.is_restored() || self > other)
    }
}

impl FromStr for ClusterId {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidValue("the cluster id is empty or has invalid characters".into()));
        }
        Ok(Self(text.into()))
    }
}

impl TryFrom<String> for ClusterId {
    type Error = InvalidValue;

    fn try_from(text: String) -> Result<Self, InvalidValue> {
        text.parse()
    }
}

impl Deref for ClusterId {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use bazaar_shop::codec;

    use super::*;

    #[test]
    fn an_id_is_serialized_as_its_text_and_validated_when_it_is_read() {
        let id = ClusterId::new(10);
        assert_eq!(serde_json::to_value(&id).unwrap(), "bazaar-000000000000000a");
        assert_eq!(codec::encode(&id), codec::encode(&id.to_string()));
        for text in ["", "a b", "a\n", "ü"] {
            assert!(codec::decode::<ClusterId>(&codec::encode(&text)).is_err(), "{text:?}");
        }
    }

    #[test]
    fn replicas_that_have_lost_their_ids_do_not_seem_to_share_a_cluster() {
        assert_ne!(ClusterId::unknown(1), ClusterId::unknown(2));
    }

    #[test]
    fn restores_are_ordered_by_their_time() {
        let ids = ["zoo".parse().unwrap(), ClusterId::restored(15, u64::MAX), ClusterId::restored(16, 0)];
        assert_eq!(ids.each_ref().map(ClusterId::restored_at_ms), [None, Some(15), Some(16)]);
        for (one, other) in (0..3).flat_map(|one| (0..3).map(move |other| (one, other))) {
            assert_eq!(ids[one].is_restored_after(&ids[other]), one > other);
        }
        assert!(!"restored-../a".parse::<ClusterId>().unwrap().is_restored());
    }
}
