//! Enums to which a newer server may add values: event types, basket states and error kinds.
//!
//! A client must read such a value, show it and store it again, even if it has no variant for it. The `open_enum` macro
//! gives an enum the variant `Other` for that.

use std::{fmt, sync::OnceLock};

/// The names interned by this process. An enum holds only an index into them, so it stays small and `Copy`.
static NAMES: [OnceLock<Box<str>>; 255] = [const { OnceLock::new() }; 255];

/// The name of a value added by a newer server. A process interns up to 255 such names; the rest become `other`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct OtherName(u8);

impl OtherName {
    #[doc(hidden)]
    pub fn new(name: &str) -> Self {
        // Find the name, or insert it into the first free slot.
        let index = (0..u8::MAX).find(|index| **NAMES[usize::from(*index)].get_or_init(|| name.into()) == *name);
        Self(index.unwrap_or(u8::MAX))
    }

    /// The name as sent by the server.
    pub fn as_str(self) -> &'static str {
        NAMES.get(usize::from(self.0)).and_then(OnceLock::get).map_or("other", |name| name)
    }
}

impl fmt::Debug for OtherName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// Defines an enum from variants and their names in JSON, and adds the variant `Other` for all other names.
///
/// A record stores the position of a variant, so add new ones at the end. `Other` cannot be stored in a record. The doc
/// comment of the enum must be one line; it appears in the OpenAPI description.
#[doc(hidden)]
#[macro_export]
macro_rules! open_enum {
    (#[doc = $doc:literal] pub enum $type:ident { $($(#[$meta:meta])* $variant:ident = $name:literal,)* }) => {
        #[doc = $doc]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[cfg_attr(not(feature = "internal"), non_exhaustive)]
        pub enum $type {
            $($(#[$meta])* $variant,)*
            /// A value added by a newer server.
            Other($crate::values::OtherName),
        }

        impl $type {
            const KNOWN: &[Self] = &[$(Self::$variant),*];

            /// The name of this value in JSON.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                    Self::Other(name) => name.as_str(),
                }
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    return serializer.serialize_str(self.as_str());
                }
                let position = Self::KNOWN.iter().position(|known| known == self);
                position.ok_or_else(|| serde::ser::Error::custom("an unknown value"))?.serialize(serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if !deserializer.is_human_readable() {
                    let known = Self::KNOWN.get(usize::deserialize(deserializer)?).copied();
                    return known.ok_or_else(|| serde::de::Error::custom("an unknown value"));
                }
                Ok(match String::deserialize(deserializer)?.as_str() {
                    $($name => Self::$variant,)*
                    name => Self::Other($crate::values::OtherName::new(name)),
                })
            }
        }

        #[cfg(feature = "internal")]
        impl utoipa::PartialSchema for $type {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                let text = utoipa::openapi::ObjectBuilder::new().schema_type(utoipa::openapi::Type::String);
                text.description(Some($doc.trim())).enum_values(Some([$($name),*])).into()
            }
        }

        #[cfg(feature = "internal")]
        impl utoipa::ToSchema for $type {}
    };
}

pub(crate) use open_enum;

#[cfg(test)]
mod tests {
    use crate::{basket::BasketState, codec};

    #[test]
    fn json_keeps_a_name_from_a_later_server_and_a_record_has_none() {
        let json = r#"["held","shipped","lost","shipped"]"#;
        let states: [BasketState; 4] = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&states).unwrap(), json);
        assert!(states[0] == BasketState::Held && states[1] != states[2] && states[1] == states[3]);

        assert_eq!(codec::decode::<BasketState>(&codec::encode(&3_u32)).unwrap(), BasketState::Expired);
        assert!(matches!(codec::decode::<BasketState>(&codec::encode(&4_u32)), Err(codec::DecodeError::Format(_))));
    }
}
