//! Builds a sample of any type through its `Deserialize` implementation, so that no variant can be forgotten.
//!
//! Every option is `Some`, and every list has one item. A number or a text is derived from the name of its field, so
//! that swapping two fields of the same type changes the bytes.

use std::cell::RefCell;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess, Visitor,
    value::{Error, MapDeserializer, SeqDeserializer},
};

/// Builds a `T` with these `variants`, each written `Enum::Variant`. Any other enum gets its first variant. Also returns
/// all variants of those other enums.
pub(super) fn sample<T: DeserializeOwned>(variants: &[String]) -> Result<(T, Vec<String>), Error> {
    let others = RefCell::default();
    Ok((T::deserialize(Sampler { variants, others: &others, seed: 0 })?, others.take()))
}

#[derive(Clone, Copy)]
struct Sampler<'a> {
    variants: &'a [String],
    others: &'a RefCell<Vec<String>>,
    seed: u32,
}

impl Sampler<'_> {
    fn field(self, name: impl std::fmt::Display) -> Self {
        Self { seed: crc32fast::hash(format!("{} {name}", self.seed).as_bytes()), ..self }
    }

    fn number(self) -> u8 {
        (self.seed % 251) as u8 + 1
    }
}

impl IntoDeserializer<'_> for Sampler<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Sampler<'_> {
    type Error = Error;

    serde::forward_to_deserialize_any! { i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // An `open_enum` reads its position as a `usize`.
        let is_position = std::any::type_name::<V::Value>() == "usize";
        visitor.visit_u8(if is_position { 1 } else { self.number() })
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.number() % 2 == 1)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(&format!("a{}", self.number()))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(&[self.number()])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new((0..length).map(|index| self.field(index))))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new([(self, self.field("value"))].into_iter()))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, name: &str, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        // A membership is valid only if its voter is also its member, so all Raft ids are equal.
        let parent = if name == "RaftId" { Self { seed: 0, ..self } } else { self };
        visitor.visit_seq(SeqDeserializer::new(fields.iter().map(|field| parent.field(field))))
    }

    fn deserialize_enum<V: Visitor<'de>>(self, name: &str, variants: &[&str], visitor: V) -> Result<V::Value, Error> {
        let names = variants.iter().map(|variant| format!("{name}::{variant}"));
        let chosen = names.clone().position(|name| self.variants.contains(&name));
        if chosen.is_none() {
            self.others.borrow_mut().extend(names);
        }
        visitor.visit_enum(Variant(chosen.unwrap_or(0), self))
    }
}

/// The position of a variant, and the source of its fields.
struct Variant<'a>(usize, Sampler<'a>);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Sampler<'a>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Sampler<'a>), Error> {
        Ok((seed.deserialize(self.0.into_deserializer())?, self.1))
    }
}

impl<'de> VariantAccess<'de> for Sampler<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
