//! One item of a list as JSON.

use std::io::sink;

use bazaar_protocol::ClusterNumber;
use serde::Serialize;
use serde_json::{
    Serializer,
    ser::{Formatter, PrettyFormatter},
};

/// Where an item is written, and in which form.
pub enum Json<'a> {
    /// Indented as an element of an array in an object.
    Element(&'a mut Vec<u8>),
    /// On one line, with the `--after` value that resumes after the item.
    WithCursor(&'a mut Vec<u8>, &'a ClusterNumber),
}

#[derive(Serialize)]
struct WithCursor<'a, T> {
    #[serde(flatten)]
    item: &'a T,
    cursor: &'a ClusterNumber,
}

impl Json<'_> {
    pub fn write(self, item: &impl Serialize) {
        let written = match self {
            Self::Element(out) => {
                let mut indented = PrettyFormatter::new();
                let nested = indented.begin_object(&mut sink()).and_then(|()| indented.begin_array(&mut sink()));
                nested.expect("a sink takes any bytes");
                item.serialize(&mut Serializer::with_formatter(out, indented))
            }
            Self::WithCursor(out, cursor) => serde_json::to_writer(out, &WithCursor { item, cursor }),
        };
        written.expect("an item has text keys and finite numbers");
    }
}
