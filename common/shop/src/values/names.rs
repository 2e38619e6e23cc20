//! The names of stocks and accounts.

use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
    sync::Arc,
};

use super::InvalidValue;
use crate::limits::{ACCOUNT_BYTES_MAX, STOCK_NAME_BYTES_MAX};

/// A stock's name: 1 to 64 of `A-Z a-z 0-9 . _ - ^ / $ + = : @ &` and inner spaces, which covers tickers such as
/// `BRK/A` and `ABR^D`. Stored inline, so that copies need no allocation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct StockName {
    len: u8,
    /// Padded with zeros.
    bytes: [u8; STOCK_NAME_BYTES_MAX],
}

impl StockName {
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"._-^/$+=:@& ".contains(&b);
        let is_padded = text.starts_with(' ') || text.ends_with(' ');
        if !(1..=STOCK_NAME_BYTES_MAX).contains(&text.len()) || is_padded || !text.bytes().all(allowed) {
            return Err(InvalidValue("stock name must be 1 to 64 letters, digits, inner spaces or ._-^/$+=:@&".into()));
        }
        // Names appear in URL paths. Proxies such as nginx reject a path that climbs above the root, so forbid `../`.
        if text.as_bytes().windows(3).any(|part| part == b"../") {
            return Err(InvalidValue("stock name must not contain '../'".into()));
        }
        let mut bytes = [0; STOCK_NAME_BYTES_MAX];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self { len: u8::try_from(text.len()).expect("checked: at most 64"), bytes })
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).expect("checked: ASCII")
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    /// Checks that a new stock may have this name: it must contain a letter or a digit. HTTP clients remove `.` and
    /// `..` from paths, so nobody could look up a stock with such a name. [`Self::new`] accepts these names, because
    /// they are valid as the prefix or the start of a page.
    pub fn check_listable(&self) -> Result<(), InvalidValue> {
        if self.as_bytes().iter().any(u8::is_ascii_alphanumeric) {
            return Ok(());
        }
        Err(InvalidValue(format!("the name of a new stock must contain a letter or a digit, got '{self}'")))
    }
}

impl Hash for StockName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl PartialOrd for StockName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for StockName {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // Names sort like their text. Comparison is on apply's hot path, and nearly all names differ in their first 16
        // bytes. So those bytes are compared first as one integer, and the whole text only if they are equal.
        let start = |name: &Self| u128::from_be_bytes(*name.bytes.first_chunk().expect("there are 64 bytes"));
        start(self).cmp(&start(other)).then_with(|| self.as_bytes().cmp(other.as_bytes()))
    }
}

/// Your own id for a customer: 1 to 64 visible ASCII characters, with a letter or a digit. Accounts need no registration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "internal", schema(value_type = String, pattern = "^[!-~]*[A-Za-z0-9][!-~]*$", min_length = 1, max_length = 64, examples("customer-17")))]
pub struct AccountId(Arc<str>);

impl AccountId {
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        // An id needs a letter or a digit. Ids appear in URL paths, and HTTP clients remove `.` and `..` from paths, so
        // nobody could read an account with such an id.
        let has_word = text.bytes().any(|b| b.is_ascii_alphanumeric());
        if text.len() > ACCOUNT_BYTES_MAX || !has_word || !text.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(InvalidValue(
                "account must be 1 to 64 visible ASCII characters, with a letter or a digit".into(),
            ));
        }
        // Proxies such as nginx reject a path that climbs above the root, so an id with `../` could not be read either.
        if text.contains("../") {
            return Err(InvalidValue("account must not contain '../'".into()));
        }
        Ok(Self(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(feature = "internal")]
impl utoipa::PartialSchema for StockName {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::Type::String)
            .description(Some("The name of a stock. It must not contain `../`."))
            .pattern(Some("^[A-Za-z0-9._^/$+=:@&-]+( +[A-Za-z0-9._^/$+=:@&-]+)*$"))
            .min_length(Some(1))
            .max_length(Some(STOCK_NAME_BYTES_MAX))
            .examples(["GameStart"])
            .into()
    }
}

#[cfg(feature = "internal")]
impl utoipa::ToSchema for StockName {}
