//! Order numbers and stock versions, with the cluster that issued them (ADR 0016).

use std::{fmt, str::FromStr};

use bazaar_shop::values::InvalidValue;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::ClusterId;

/// A sentinel that matches no stock version, because versions start at 1. If a client requires a version from another
/// cluster, this one is sent in its place, so that the leader rejects the operation.
pub const NO_VERSION: u64 = 0;

/// An order number or a stock's version that a client holds. After a restore, the same number can mean another order or
/// another price. Written `7@CLUSTER`, or `7` if the cluster is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClusterNumber {
    pub number: u64,
    pub cluster: Option<ClusterId>,
}

impl ClusterNumber {
    /// The `ETag` of a stock with this version.
    pub fn etag(&self) -> String {
        format!("\"{self}\"")
    }
}

/// Whether a client's order number or version can be assumed to come from the `current` cluster. `named` is the cluster
/// that the client specified. If it specified none, this is true unless the cluster was restored, because the number
/// could predate the restore.
pub fn is_own(named: Option<&ClusterId>, current: Option<&ClusterId>) -> bool {
    match named {
        Some(_) => named == current,
        None => !current.is_some_and(ClusterId::is_restored),
    }
}

impl FromStr for ClusterNumber {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (number, cluster) = match text.split_once('@') {
            Some((number, cluster)) => (number, Some(cluster)),
            None => (text, None),
        };
        // Check the digits here, because `u64::parse` alone would also accept a leading '+'.
        let is_valid = number.bytes().all(|byte| byte.is_ascii_digit());
        match (number.parse(), cluster.map(str::parse).transpose()) {
            (Ok(number), Ok(cluster)) if is_valid => Ok(Self { number, cluster }),
            _ => Err(InvalidValue("expected a whole number, or NUMBER@CLUSTER".into())),
        }
    }
}

impl fmt::Display for ClusterNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cluster {
            Some(cluster) => write!(f, "{}@{cluster}", self.number),
            None => write!(f, "{}", self.number),
        }
    }
}

impl Serialize for ClusterNumber {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ClusterNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_parsed_with_and_without_a_cluster() {
        for text in ["7", "0@a@b"] {
            assert_eq!(text.parse::<ClusterNumber>().unwrap().to_string(), text);
        }
        for malformed in ["", "@c", "1@", "1@a b", "1@a\nb", "+1", "-1", "x@c", "1.0", "18446744073709551616@c"] {
            let error = malformed.parse::<ClusterNumber>().unwrap_err().to_string();
            assert_eq!(error, "expected a whole number, or NUMBER@CLUSTER", "{malformed}");
        }
    }

    #[test]
    fn a_position_is_a_string_in_json_and_is_validated() {
        let position = ClusterNumber { number: 7, cluster: "c".parse().ok() };
        assert_eq!(serde_json::to_string(&position).unwrap(), r#""7@c""#);
        assert_eq!(serde_json::from_str::<ClusterNumber>(r#""7@c""#).unwrap(), position);
        let error = serde_json::from_str::<ClusterNumber>(r#""7@""#).unwrap_err().to_string();
        assert!(error.starts_with("expected a whole number, or NUMBER@CLUSTER"), "{error}");
    }
}
