//! The small values that operations are made of: names, keys, prices, quantities and times.
//!
//! Each type checks its input when it is created or deserialized, so the rest of the code does not check it again. For
//! example, every [`Quantity`] is at least 1, and a request with `"quantity": 0` fails to parse.
//!
//! Some types have two forms: a readable one in JSON, and a compact one in records. A price is `15.99` in JSON, and
//! 1599 [`Cents`] in a record. [`IdempotencyKey`] has the most rules, because all spellings of a key must name the same
//! request, and keys of different clients must never collide.

mod json_text;
#[cfg(feature = "internal")]
mod name_map;
mod names;
pub(crate) mod open_enum;
#[cfg(feature = "internal")]
mod stored_key;
mod total;

use std::{
    fmt,
    str::FromStr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::value::RawValue;
use time::{OffsetDateTime, format_description::well_known::Rfc3339, macros::format_description};

#[cfg(feature = "internal")]
pub use self::name_map::NameMap;
#[cfg(feature = "internal")]
pub use self::stored_key::StoredKey;
pub use self::{
    json_text::json_text,
    names::{AccountId, StockName},
    open_enum::OtherName,
    total::Total,
};
use crate::limits::{KEY_BYTES_MAX, PRICE_CENTS_MAX, REFERENCE_CHARS_MAX, TOKEN_NAME_BYTES_MAX, TRADE_QUANTITY_MAX};

/// Separates the token's name from the client's key. Clients cannot send it, because keys are printable ASCII.
const SCOPE_END: char = '\u{1f}';
/// The prefix of the placeholder that a client sees in place of another client's key. The order's number follows it. A
/// hash of the key would let clients test guesses.
const HIDDEN: &str = "hidden:";

/// The error for a value that fails validation. Its message says which values are valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(pub String);

/// Whether `text` has 1 to `bytes_max` characters, all of them ASCII letters, digits, `.`, `_` or `-`.
fn is_plain_name(text: &str, bytes_max: usize) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=bytes_max).contains(&text.len()) && text.bytes().all(allowed)
}

/// A client's idempotency key: 1 to 255 printable ASCII characters (0x20 to 0x7e). In records, the name of the client's
/// token may precede it (see [`KeyScope`]). Client input never parses to such a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "internal", schema(
    description = "The idempotency key of a trade. Requests with the same key happen at most once.",
    value_type = String, pattern = "^[ -~]{1,255}$", min_length = 1, max_length = 255,
    examples("0192f0c4-6d1e-7a3b-9f1e-2c5d8e4b7a60"),
))]
pub struct IdempotencyKey(Arc<str>);

impl IdempotencyKey {
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        if !Self::is_valid(text) {
            return Err(InvalidValue("idempotency key must be 1 to 255 printable ASCII characters".into()));
        }
        Ok(Self(text.into()))
    }

    /// Whether a client may send `text` as a key: 1 to 255 printable ASCII characters.
    fn is_valid(text: &str) -> bool {
        // Unlike `all`, this loop has no early exit, so the compiler checks many bytes at once.
        let is_printable = text.as_bytes().iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
        is_printable && (1..=KEY_BYTES_MAX).contains(&text.len())
    }

    /// Parses a key from a stored record or an internal message. Unlike a client's key, it may start with a token's
    /// name.
    fn read_record(text: &str) -> Result<Self, InvalidValue> {
        match text.split_once(SCOPE_END) {
            Some((scope, key)) if is_plain_name(scope, TOKEN_NAME_BYTES_MAX) && Self::is_valid(key) => {
                Ok(Self(text.into()))
            }
            _ => Self::new(text),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The key without surrounding spaces and quotes, unless it consists of nothing else.
    ///
    /// HTTP removes spaces around a header, and the draft standard for `Idempotency-Key` puts the key in quotes, but JSON
    /// and paths do neither. All these spellings must identify the same trade.
    #[must_use]
    #[doc(hidden)]
    pub fn normalized(&self) -> Self {
        // `scope` is the token's name with its separator, or empty. Only `sent`, the client's part, is normalized.
        let (scope, sent) = self.0.split_at(self.0.find(SCOPE_END).map_or(0, |end| end + 1));
        if !sent.starts_with([' ', '"']) && !sent.ends_with(' ') {
            return self.clone();
        }
        let mut key = sent.trim().to_owned();
        // Remove all layers of quotes. An order shows the normalized key, and that must not change when it is resent.
        while let Some(inner) = unquote(&key).filter(|inner| !inner.trim().is_empty()) {
            inner.trim().clone_into(&mut key);
        }
        if key.is_empty() { self.clone() } else { Self(format!("{scope}{key}").into()) }
    }

    /// Parses a header value. Quotes and escapes do not count towards the key length.
    ///
    /// # Errors
    /// Also rejects keys mangled by libraries or proxies: one with parameters (`"k";v=1`, RFC 8941), and two headers
    /// joined into a list (`"k", "k"` or `k, k`). Taken literally, they would be new keys.
    #[doc(hidden)]
    pub fn from_header(text: &str) -> Result<Self, InvalidValue> {
        // A key without quotes and commas is neither a list nor has parameters. Overlong text is invalid anyway.
        if text.len() > 2 * KEY_BYTES_MAX + 2 || (!text.contains('"') && !text.contains(',')) {
            return Self::new(text);
        }
        // `goes_on`: a complete quoted string is followed by `;` or `,`. `is_repeated`: a list repeats one key.
        let is_item = |end: usize| unquote(text[..end].trim_end()).is_some();
        let goes_on = text.match_indices([';', ',']).any(|(end, _)| is_item(end));
        let parts: Vec<&str> = text.split(',').map(|part| part.trim().trim_matches('"')).collect();
        let is_repeated = parts.len() > 1 && !parts[0].is_empty() && parts.iter().all(|part| *part == parts[0]);
        if (goes_on && unquote(text).is_none()) || is_repeated {
            return Err(InvalidValue("idempotency key has parameters or is a list; send only the key, once".into()));
        }
        Self::new(text).or_else(|invalid| Self::new(&unquote(text).ok_or(invalid)?))
    }

    /// The key under which this key's outcome is stored. Call it on a [normalized](Self::normalized) key.
    #[cfg(feature = "internal")]
    pub fn stored(&self) -> StoredKey {
        let sent = self.as_str().split_once(SCOPE_END).map_or(self.as_str(), |(_scope, sent)| sent);
        StoredKey::new(self.as_str(), sent)
    }

    /// Prefixes the key with the token name, so that keys from different clients do not collide. Without a token, the
    /// key is unchanged.
    #[must_use]
    #[doc(hidden)]
    pub fn scoped(&self, scope: Option<&KeyScope>) -> Self {
        match scope {
            Some(scope) => Self([scope.as_str(), SCOPE_END.encode_utf8(&mut [0]), self.as_str()].concat().into()),
            None => self.clone(),
        }
    }

    /// The name of the token with which the key was sent, if any.
    #[doc(hidden)]
    pub fn scope(&self) -> Option<&str> {
        self.as_str().split_once(SCOPE_END).map(|(scope, _)| scope)
    }

    /// The key as a client may see it: its owner sees the original key, others see a placeholder that is unique to the
    /// order with this number. Keys without a scope are visible to everyone.
    #[must_use]
    #[doc(hidden)]
    pub fn seen_by(&self, scope: Option<&KeyScope>, number: u64) -> Self {
        match self.as_str().split_once(SCOPE_END) {
            None => self.clone(),
            Some((owner, key)) if scope.is_some_and(|scope| scope.as_str() == owner) => Self(key.into()),
            Some(_) => Self(format!("{HIDDEN}{number}").into()),
        }
    }
}

/// Removes the quotes and escapes from a quoted string (RFC 8941, section 3.3.3). Returns `None` if `text` is not
/// exactly one such string.
fn unquote(text: &str) -> Option<String> {
    let mut rest = text.strip_prefix('"')?.strip_suffix('"')?.chars();
    let mut content = String::new();
    while let Some(next) = rest.next() {
        content.push(match next {
            '\\' => rest.next().filter(|escaped| matches!(escaped, '"' | '\\'))?,
            '"' => return None,
            other => other,
        });
    }
    Some(content)
}

/// Free-form client text for an order, such as a cart number: 1 to 64 printable characters.
#[derive(Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "internal", schema(value_type = String, min_length = 1, max_length = 64, examples("cart 17")))]
#[cfg_attr(
    feature = "internal",
    schema(pattern = r"^[^\u0000-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]{1,64}$")
)]
pub struct Reference(Arc<str>);

impl Reference {
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        if text.is_empty() || text.chars().count() > REFERENCE_CHARS_MAX || !text.chars().all(is_printable) {
            return Err(InvalidValue(format!("reference must be 1 to {REFERENCE_CHARS_MAX} printable characters")));
        }
        Ok(Self(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether a character is allowed in a reference. Control characters are not, and neither are characters that break
/// lines or change the direction of text, because they could make one order look like another.
fn is_printable(c: char) -> bool {
    match c {
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}' => false,
        _ => !c.is_control(),
    }
}

/// Implements `Display`, `Debug`, `FromStr` and serde for a validated string type. JSON is parsed with the type's
/// `new`, and so are binary records, unless a second argument names another function for them.
macro_rules! impl_text {
    ($type:ty) => {
        impl_text!($type, new);
    };
    ($type:ty, $read_record:ident) => {
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self.as_str(), f)
            }
        }
        impl FromStr for $type {
            type Err = InvalidValue;
            fn from_str(text: &str) -> Result<Self, InvalidValue> {
                Self::new(text)
            }
        }
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct TextVisitor {
                    is_record: bool,
                }
                impl de::Visitor<'_> for TextVisitor {
                    type Value = $type;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("a string")
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$type, E> {
                        let parsed = if self.is_record { <$type>::$read_record(text) } else { <$type>::new(text) };
                        parsed.map_err(|error| E::custom(format_args!("{error}, got {text:?}")))
                    }
                }
                let is_record = !deserializer.is_human_readable();
                deserializer.deserialize_str(TextVisitor { is_record })
            }
        }
    };
}
impl_text!(StockName);
impl_text!(AccountId);
impl_text!(IdempotencyKey, read_record);
impl_text!(Reference);
impl_text!(KeyScope);

/// Milliseconds since the Unix epoch (UTC). Clocks can be wrong, so it affects only hold expiry (ADR 0020). JSON uses
/// RFC 3339: `2026-03-01T09:30:00.123Z`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "internal", schema(as = Time, description = "A time in UTC, with milliseconds."))]
#[cfg_attr(feature = "internal", schema(value_type = String, format = DateTime, examples("2026-03-01T09:30:00.123Z")))]
pub struct Timestamp(u64);

impl Timestamp {
    /// The last millisecond of the year 9999, the last year of RFC 3339.
    const MAX: u64 = 253_402_300_799_999;

    /// Converts a system time, clamped to the years 1970 to 9999.
    pub fn of(time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self::from_millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    pub fn from_millis(millis: u64) -> Self {
        Self(millis.min(Self::MAX))
    }

    pub fn millis(self) -> u64 {
        self.0
    }

    /// Adds `duration`, saturating at the end of the year 9999.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self::from_millis(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
        let time = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(self.0);
        f.write_str(&time.format(format).expect("checked: at most the year 9999"))
    }
}

impl FromStr for Timestamp {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let invalid = |_| InvalidValue("expected a time such as 2026-03-01T09:30:00Z".into());
        let time = OffsetDateTime::parse(text, &Rfc3339).map_err(invalid)?;
        Ok(Self::of(time.into()))
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // JSON gets RFC 3339 text, and records get milliseconds. A `String` is faster here than `collect_str`, which
        // would check each digit and separator for escapes separately.
        if serializer.is_human_readable() {
            serializer.serialize_str(&self.to_string())
        } else {
            serializer.serialize_u64(self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
        } else {
            u64::deserialize(deserializer).map(Self::from_millis)
        }
    }
}

/// The name of the token that a client used: 1 to 32 of `A-Z a-z 0-9 . _ -`. Keys are scoped by it: the same key sent
/// with two tokens identifies two different trades.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeyScope(Arc<str>);

impl KeyScope {
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        if !is_plain_name(text, TOKEN_NAME_BYTES_MAX) {
            return Err(InvalidValue("token name must be 1 to 32 letters, digits, '.', '_' or '-'".into()));
        }
        Ok(Self(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Money in whole cents. In JSON a number with two decimals (`15.99`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "internal", schema(as = Price, description = "The price per unit, with two decimals."))]
#[cfg_attr(feature = "internal", schema(value_type = f64, format = "decimal", minimum = 0, maximum = 1_000_000_000, examples(15.99)))]
pub struct Cents(u64);

/// A price in a request, with at most two decimals.
// Schema only. Responses omit `multipleOf`, because validators that divide floats would reject valid prices.
#[cfg(feature = "internal")]
#[derive(utoipa::ToSchema)]
#[cfg_attr(
    feature = "internal",
    schema(format = "decimal", minimum = 0, maximum = 1_000_000_000, multiple_of = 0.01, examples(15.99))
)]
pub struct RequestedPrice(pub f64);

impl Cents {
    pub fn new(cents: u64) -> Result<Self, InvalidValue> {
        if cents > PRICE_CENTS_MAX {
            return Err(InvalidValue(format!("price must be at most {}", Cents(PRICE_CENTS_MAX))));
        }
        Ok(Self(cents))
    }

    pub fn get(self) -> u64 {
        self.0
    }

    /// Converts an amount such as `15.99` to cents. Fails if it is negative, too large, or has more than two decimals.
    pub fn from_decimal(amount: f64) -> Result<Self, InvalidValue> {
        let cents = (amount * 100.0).round();
        let exact = amount.is_finite() && amount >= 0.0 && (cents / 100.0 - amount).abs() < 1e-7;
        if !exact || cents > PRICE_CENTS_MAX as f64 {
            let max = PRICE_CENTS_MAX / 100;
            return Err(InvalidValue(format!("price must be from 0 to {max}, with at most two decimals")));
        }
        Self::new(cents as u64)
    }
}

impl FromStr for Cents {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        // NaN is invalid too, so text that is not a number gets the same error.
        Self::from_decimal(text.parse().unwrap_or(f64::NAN))
    }
}

impl fmt::Display for Cents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:02}", self.0 / 100, self.0 % 100)
    }
}

impl Serialize for Cents {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            // JSON gets the digits as a raw number, because a float would lose trailing zeros (`42.00`).
            let number = RawValue::from_string(self.to_string()).map_err(ser::Error::custom)?;
            number.serialize(serializer)
        } else {
            serializer.serialize_u64(self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Cents {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            let amount = f64::deserialize(deserializer)?;
            Self::from_decimal(amount).map_err(|error| de::Error::custom(format_args!("{error}, got {amount}")))
        } else {
            Self::new(u64::deserialize(deserializer)?).map_err(de::Error::custom)
        }
    }
}

/// The quantity of one trade: 1 to [`TRADE_QUANTITY_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(transparent)]
#[cfg_attr(
    feature = "internal",
    schema(description = "The quantity of a trade, a whole number without a decimal point or an exponent.")
)]
#[cfg_attr(feature = "internal", schema(value_type = u32, minimum = 1, maximum = 1_000_000_000, examples(3)))]
pub struct Quantity(u64);

impl Quantity {
    pub fn new(quantity: u64) -> Result<Self, InvalidValue> {
        if (1..=TRADE_QUANTITY_MAX).contains(&quantity) {
            Ok(Self(quantity))
        } else {
            Err(InvalidValue(format!("quantity must be a whole number from 1 to {TRADE_QUANTITY_MAX}")))
        }
    }

    pub fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let quantity = u64::deserialize(deserializer)?;
        Self::new(quantity).map_err(|error| de::Error::custom(format_args!("{error}, got {quantity}")))
    }
}

/// The direction of a trade, from the client's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// Reduces the stock's quantity.
    Buy,
    /// Increases the stock's quantity.
    Sell,
}

impl Side {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Buy => "buy",
            Self::Sell => "sell",
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Side {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text {
            "buy" => Ok(Self::Buy),
            "sell" => Ok(Self::Sell),
            _ => Err(InvalidValue("trade type must be 'buy' or 'sell'".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn key(text: &str) -> IdempotencyKey {
        IdempotencyKey::new(text).unwrap()
    }

    #[test]
    fn two_tokens_can_use_the_same_key_and_only_its_owner_sees_it() {
        let till = KeyScope::new("till-1").unwrap();
        let shop = KeyScope::new("shop").unwrap();
        let longest = "k".repeat(255);
        for text in ["k", "till-1", longest.as_str()] {
            let of_till = key(text).scoped(Some(&till));
            let of_shop = key(text).scoped(Some(&shop));
            assert_ne!(of_till, of_shop);
            assert_eq!(of_till.seen_by(Some(&till), 7), key(text));
            for other in [None, Some(&shop)] {
                let seen = of_till.seen_by(other, 7);
                assert!(IdempotencyKey::new(seen.as_str()).is_ok(), "{seen}");
                assert_eq!(seen.as_str(), "hidden:7", "the placeholder does not depend on the key");
                assert_ne!(seen, of_shop.seen_by(None, 8), "placeholders differ between orders");
            }
        }
        assert_eq!(key("k").scoped(None).seen_by(Some(&till), 7), key("k"));
    }

    #[test]
    fn records_preserve_scoped_keys_and_json_cannot_contain_them() {
        let scoped = key("k").scoped(Some(&KeyScope::new("till-1").unwrap()));
        assert_eq!(codec::decode::<IdempotencyKey>(&codec::encode(&scoped)).unwrap(), scoped);
        let json = serde_json::to_string(&scoped).unwrap();
        let error = serde_json::from_str::<IdempotencyKey>(&json).unwrap_err().to_string();
        assert!(error.starts_with("idempotency key must be 1 to 255 printable"), "{json}: {error}");
        for text in ["\u{1f}k", "a b\u{1f}k", "till-1\u{1f}", "till-1\u{1f}k\u{1f}k", "a\u{1e}k"] {
            // postcard keeps no message, only that the value itself was rejected.
            let error = codec::decode::<IdempotencyKey>(&codec::encode(&text)).unwrap_err();
            assert!(matches!(error, codec::DecodeError::Format(postcard::Error::SerdeDeCustom)), "{text:?}: {error}");
        }
    }

    #[test]
    fn spaces_and_quotes_around_a_key_are_not_part_of_it() {
        let till = KeyScope::new("till").unwrap();
        for scope in [None, Some(&till)] {
            let normalized = |text| key(text).scoped(scope).normalized();
            for sent in [" a b", "a b  ", r#""a b""#, r#" " a b " "#, r#""\"a b\"""#] {
                assert_eq!(normalized(sent), key("a b").scoped(scope), "{sent}");
            }
            assert_eq!(normalized(r#""a\"b\\""#), key(r#"a"b\"#).scoped(scope));
            for sent in ["a b", "  ", "\"", "\"\"", "\"a", r#""a"b""#, r#""a\b""#, r#""a\""#] {
                assert_eq!(normalized(sent), key(sent).scoped(scope), "{sent}");
            }
        }
    }

    #[test]
    fn invalid_token_names_are_rejected() {
        for text in ["", "a b", "a/b", "ä", &"x".repeat(33)] {
            assert!(KeyScope::new(text).unwrap_err().to_string().starts_with("token name must be 1 to 32"), "{text}");
        }
    }
}
