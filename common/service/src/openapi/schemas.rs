//! Schemas for values without a Rust type.

use std::collections::BTreeMap;

use bazaar_domain::limits::PRICE_CENTS_MAX;
use utoipa::{
    ToSchema,
    openapi::{
        Ref, RefOr, Schema,
        schema::{AdditionalProperties, ArrayBuilder, ObjectBuilder, OneOfBuilder, Type},
    },
};

/// An object schema that accepts more fields.
pub type Fields = ObjectBuilder;
pub type Described = RefOr<Schema>;

/// The named schemas that a description refers to.
#[derive(Clone, Default)]
pub struct Named(pub(super) BTreeMap<String, Described>);

impl Named {
    /// Adds the schema of a type, with all schemas that it refers to, and returns a reference.
    pub(super) fn reference<T: ToSchema>(&mut self) -> Described {
        let mut nested = Vec::new();
        T::schemas(&mut nested);
        self.0.extend(nested);
        self.0.insert(T::name().into_owned(), T::schema());
        Ref::from_schema_name(T::name()).into()
    }
}

/// The inline schema of a type.
pub fn word<T: ToSchema>() -> Described {
    T::schema()
}

pub fn text() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

/// Text that matches a regular expression.
pub fn text_like(pattern: &str) -> ObjectBuilder {
    text().pattern(Some(pattern))
}

/// One of these strings.
pub fn one_word_of<'a>(words: impl IntoIterator<Item = &'a str>) -> ObjectBuilder {
    text().enum_values(Some(words))
}

/// An integer, possibly negative.
pub fn integer() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Integer)
}

/// An integer from `least`.
pub fn whole(least: u64) -> ObjectBuilder {
    integer().minimum(Some(least))
}

/// An integer from `least` to `most`.
pub fn whole_to(least: u64, most: u64) -> ObjectBuilder {
    whole(least).maximum(Some(most))
}

pub fn yes_or_no() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Boolean)
}

/// A price in a request.
pub fn price_asked() -> Described {
    let price =
        ObjectBuilder::new().schema_type(Type::Number).minimum(Some(0_u64)).maximum(Some(PRICE_CENTS_MAX / 100));
    price.multiple_of(Some(0.01)).description(Some("At most two decimals.")).into()
}

/// An object with any fields.
pub fn free() -> ObjectBuilder {
    object([]).additional_properties(Some(AdditionalProperties::FreeForm(true)))
}

/// An object with these required fields, and possibly others.
pub fn object<const N: usize>(fields: [(&str, Described); N]) -> ObjectBuilder {
    fields.into_iter().fold(ObjectBuilder::new(), |object, (name, schema)| object.property(name, schema).required(name))
}

/// An object with exactly these fields.
pub fn closed<const N: usize>(fields: [(&str, Described); N]) -> ObjectBuilder {
    object(fields).additional_properties(Some(AdditionalProperties::FreeForm(false)))
}

pub fn list(items: impl Into<Described>) -> Described {
    ArrayBuilder::new().items(items.into()).into()
}

pub fn one_of(schemas: impl IntoIterator<Item = Described>) -> Described {
    schemas.into_iter().fold(OneOfBuilder::new(), OneOfBuilder::item).into()
}

pub fn or_null(schema: impl Into<Described>) -> Described {
    one_of([schema.into(), ObjectBuilder::new().schema_type(Type::Null).into()])
}
