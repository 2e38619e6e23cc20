//! Request and response bodies.

use serde_json::Value;
use utoipa::{
    ToSchema,
    openapi::{Content, Ref, content::ContentBuilder, example::ExampleBuilder},
};

use bazaar_domain::codec::RECORD_MEDIA_TYPE;

use super::schemas::{self, Described, Named};

#[derive(Clone)]
pub struct Body {
    pub(super) media_type: &'static str,
    schema: Described,
    examples: Vec<(String, Value)>,
    named: Named,
}

impl Body {
    pub fn new(media_type: &'static str, schema: impl Into<Described>) -> Self {
        Self { media_type, schema: schema.into(), examples: Vec::new(), named: Named::default() }
    }

    /// JSON with this schema.
    pub fn json_like(schema: impl Into<Described>) -> Self {
        Self::new("application/json", schema)
    }

    /// JSON with the schema of a type.
    pub fn json<T: ToSchema>() -> Self {
        let mut named = Named::default();
        let schema = named.reference::<T>();
        Self { named, ..Self::json_like(schema) }
    }

    /// `{"data": …}` with the schema of a type.
    pub fn data<T: ToSchema>() -> Self {
        Self::json::<T>().wrapped(|schema| schema).named(&format!("{}Answer", T::name()))
    }

    /// `{"data": […]}` with the schema of a type.
    pub fn list<T: ToSchema>() -> Self {
        Self::json::<T>().wrapped(schemas::list).named(&format!("{}List", T::name()))
    }

    /// `{"data": …}` with this schema.
    pub fn data_like(schema: impl Into<Described>) -> Self {
        Self::json_like(schema).wrapped(|schema| schema)
    }

    fn wrapped(mut self, inner: impl FnOnce(Described) -> Described) -> Self {
        self.schema = schemas::object([("data", inner(self.schema))]).into();
        self
    }

    /// Gives the schema a name. Generated clients use it for their type.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        let schema = std::mem::replace(&mut self.schema, Ref::from_schema_name(name).into());
        self.named.0.insert(name.to_owned(), schema);
        self
    }

    /// One line of text.
    pub fn line(word: &str) -> Self {
        Self::new("text/plain; charset=utf-8", schemas::text_like(&format!("^{word}\n$")))
            .example(word, format!("{word}\n"))
    }

    /// A record (see `bazaar_domain::internal`).
    pub fn record(holds: &str) -> Self {
        let bytes = schemas::text().content_media_type("application/octet-stream");
        Self::new(RECORD_MEDIA_TYPE, bytes.description(Some(format!("A binary record: {holds}."))))
    }

    #[must_use]
    pub fn example(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.examples.push((name.to_owned(), value.into()));
        self
    }

    /// Adds an alternative with the same media type.
    #[must_use]
    pub fn or(mut self, other: Self) -> Self {
        assert_eq!(self.media_type, other.media_type, "alternatives must have the same media type");
        self.schema = schemas::one_of([self.schema, other.schema]);
        self.examples.extend(other.examples);
        self.named.0.extend(other.named.0);
        self
    }

    /// Adds the schemas that the body refers to.
    pub(super) fn into_content(self, named: &mut Named) -> Content {
        named.0.extend(self.named.0);
        let examples = self.examples.into_iter().map(|(name, value)| {
            let key = name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            (key, ExampleBuilder::new().summary(name).value(Some(value)))
        });
        ContentBuilder::new().schema(Some(self.schema)).examples_from_iter(examples).build()
    }
}
