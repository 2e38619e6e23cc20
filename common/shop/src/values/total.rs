//! Sums of money.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::value::RawValue;

use super::{InvalidValue, json_text};

/// A sum in whole cents. The largest basket needs 78 bits. In JSON, it is a number with all its digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "internal", schema(description = "An exact amount with two decimals.", value_type = f64, format = "decimal", examples(47.97)))]
pub struct Total(pub i128);

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        let cents = self.0.unsigned_abs();
        write!(f, "{sign}{}.{:02}", cents / 100, cents % 100)
    }
}

impl Serialize for Total {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return self.0.serialize(serializer);
        }
        // JSON gets the digits as a raw number, because a float would round large sums.
        RawValue::from_string(self.to_string()).map_err(ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Total {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return i128::deserialize(deserializer).map(Self);
        }
        json_text(deserializer)?.parse().map_err(de::Error::custom)
    }
}

impl FromStr for Total {
    type Err = InvalidValue;

    /// Parses an amount with at most two decimals, such as `31.98`.
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
        let is_amount = whole.ends_with(|last: char| last.is_ascii_digit()) && decimals.len() <= 2;
        // Pad the decimals to two digits and drop the point, which gives cents: `47.9` becomes 4790.
        match format!("{whole}{decimals:0<2}").parse() {
            Ok(cents) if is_amount => Ok(Self(cents)),
            _ => Err(InvalidValue(format!("expected an amount with two decimals, got {text}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "step")]
    enum Saved {
        Paid { total: Total },
    }

    #[test]
    fn a_total_has_one_spelling_and_at_most_two_decimals() {
        for (cents, text) in [(0, "0.00"), (-5, "-0.05"), (4_790, "47.90")] {
            assert_eq!((Total(cents).to_string().as_str(), text.parse()), (text, Ok(Total(cents))));
            assert_eq!(crate::codec::encode(&Total(cents)), crate::codec::encode(&cents));
            assert_eq!(crate::codec::decode::<Total>(&crate::codec::encode(&cents)).unwrap(), Total(cents));
        }
        for text in ["", "-", ".5", "1.234", "1e3"] {
            assert_eq!(
                text.parse::<Total>().unwrap_err().0,
                format!("expected an amount with two decimals, got {text}")
            );
        }
        // Inside a tagged enum, only a whole number is exact beyond 15 digits.
        let read = |total: &str| serde_json::from_str::<Saved>(&format!(r#"{{"step":"Paid","total":{total}}}"#)).ok();
        assert_eq!(read("10000000000000"), Some(Saved::Paid { total: Total(10_i128.pow(15)) }));
        assert_eq!(read("10000000000000.00"), None);
    }

    #[test]
    fn a_total_is_read_exactly_or_not_at_all() {
        let saved = |cents| serde_json::to_string(&Saved::Paid { total: Total(cents) }).unwrap();
        for cents in [0, -750, 4797, 999_999_999_999_999] {
            assert_eq!(serde_json::from_str::<Saved>(&saved(cents)).unwrap(), Saved::Paid { total: Total(cents) });
        }
        let huge = Total(10_i128.pow(23) + 1);
        assert_eq!(serde_json::from_str::<Total>(&huge.to_string()).unwrap(), huge);
        assert!(serde_json::from_str::<Saved>(&saved(huge.0)).unwrap_err().to_string().contains("rounded"));
    }
}
