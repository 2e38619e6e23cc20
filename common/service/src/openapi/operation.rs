//! The description of a route.

use std::collections::BTreeMap;

use bazaar_domain::ErrorKind;
use utoipa::openapi::{
    Ref, Required, ResponseBuilder,
    path::{self, OperationBuilder, ParameterBuilder, ParameterIn},
    request_body::RequestBodyBuilder,
};

use super::{
    Body, errors, headers,
    schemas::{Described, Named},
};

/// The description of a route. Errors that every route can return are included automatically.
pub struct Operation {
    builder: OperationBuilder,
    answers: BTreeMap<u16, (String, Vec<Body>)>,
    /// The headers of successful responses.
    headers: Vec<&'static str>,
    errors: Vec<ErrorKind>,
    /// The schemas that the request body refers to.
    named: Named,
}

impl Operation {
    /// `id` is the name of the function in generated clients.
    pub fn new(id: &str, group: &str, summary: &str) -> Self {
        Self {
            builder: OperationBuilder::new().operation_id(Some(id)).tag(group).summary(Some(summary)),
            answers: BTreeMap::new(),
            headers: vec!["X-Request-Id", "Cache-Control"],
            errors: vec![
                // The first two depend on the configuration.
                ErrorKind::Unauthenticated,
                ErrorKind::Forbidden,
                ErrorKind::InvalidRequest,
                ErrorKind::MethodNotAllowed,
                ErrorKind::HeaderTooLarge,
                ErrorKind::Internal,
            ],
            named: Named::default(),
        }
    }

    /// Adds a longer description.
    #[must_use]
    pub fn about(mut self, text: &str) -> Self {
        self.builder = self.builder.description(Some(text));
        self
    }

    /// Adds a path parameter.
    #[must_use]
    pub fn path(self, name: &str, about: &str, schema: impl Into<Described>) -> Self {
        self.parameter(ParameterIn::Path, name, about, schema)
    }

    /// Adds an optional query parameter. Requests with any other one are rejected.
    #[must_use]
    pub fn query(self, name: &str, about: &str, schema: impl Into<Described>) -> Self {
        self.parameter(ParameterIn::Query, name, about, schema)
    }

    /// Adds an optional request header.
    #[must_use]
    pub fn header(self, name: &str, about: &str, schema: impl Into<Described>) -> Self {
        self.parameter(ParameterIn::Header, name, about, schema)
    }

    /// Adds the optional request header `Idempotency-Key`.
    #[must_use]
    pub fn key_header(self, about: &str) -> Self {
        self.header("Idempotency-Key", about, headers::key())
    }

    fn parameter(mut self, place: ParameterIn, name: &str, about: &str, schema: impl Into<Described>) -> Self {
        let required = if place == ParameterIn::Path { Required::True } else { Required::False };
        let parameter = ParameterBuilder::new().name(name).parameter_in(place).required(required);
        self.builder = self.builder.parameter(parameter.description(Some(about)).schema(Some(schema)));
        self
    }

    /// Requires a request body in one of these forms.
    #[must_use]
    pub fn takes(mut self, bodies: impl IntoIterator<Item = Body>) -> Self {
        let mut request = RequestBodyBuilder::new().required(Some(Required::True));
        for body in bodies {
            request = request.content(body.media_type, body.into_content(&mut self.named));
        }
        self.builder = self.builder.request_body(Some(request.build()));
        self.fails(&[ErrorKind::RequestTimeout, ErrorKind::PayloadTooLarge, ErrorKind::UnsupportedMediaType])
    }

    /// Adds the response with status 200.
    #[must_use]
    pub fn answers(self, about: &str, body: Body) -> Self {
        self.answers_with(200, about, [body])
    }

    /// Adds a response with one of these bodies, or without a body.
    #[must_use]
    pub fn answers_with(mut self, status: u16, about: &str, bodies: impl IntoIterator<Item = Body>) -> Self {
        self.answers.insert(status, (about.to_owned(), bodies.into_iter().collect()));
        self
    }

    /// Adds headers of successful responses.
    #[must_use]
    pub fn with_headers(mut self, names: &[&'static str]) -> Self {
        self.headers.extend(names);
        self
    }

    /// Adds errors.
    #[must_use]
    pub fn fails(mut self, kinds: &[ErrorKind]) -> Self {
        self.errors.extend(kinds);
        self
    }

    /// Builds the operation and adds the schemas that it refers to.
    pub(super) fn build_into(mut self, named: &mut Named) -> path::Operation {
        named.0.extend(self.named.0);
        for (status, (about, bodies)) in self.answers {
            let answer = response(&about, bodies, &self.headers, named);
            self.builder = self.builder.response(status.to_string(), answer);
        }
        for (status, error) in errors::by_status(&self.errors) {
            self.builder = self.builder.response(status.to_string(), error);
        }
        self.builder.build()
    }
}

/// Describes a response, and adds the schemas that it refers to.
pub(super) fn response(
    about: &str,
    bodies: impl IntoIterator<Item = Body>,
    headers: &[&str],
    named: &mut Named,
) -> ResponseBuilder {
    let response = bodies.into_iter().fold(ResponseBuilder::new().description(about), |response, body| {
        response.content(body.media_type, body.into_content(named))
    });
    headers
        .iter()
        .fold(response, |response, name| response.header_ref(*name, Ref::new(format!("#/components/headers/{name}"))))
}
