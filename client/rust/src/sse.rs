//! Parser for server-sent events.

use crate::error::Failure;

/// The longest line that the parser accepts. Our largest event, a change of all lines of the largest hold, is about
/// half as long.
const LINE_BYTES_MAX: usize = 1024 * 1024;

/// The failure for a malformed stream. It is not retryable, because a retry would get the same content.
pub(crate) fn invalid(why: impl std::fmt::Display) -> Failure {
    Failure::Foreign { status: 200, text: format!("invalid stream: {why}") }
}

/// One server-sent event.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SseMessage {
    /// The message's `event` field, or an empty string if absent.
    pub kind: String,
    pub data: String,
    pub id: Option<String>,
}

/// Assembles events from the chunks of a stream. A chunk may end anywhere, even within a line.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    line: Vec<u8>,
    event: SseMessage,
    /// The last byte was a carriage return, so a following line feed belongs to the same line ending.
    after_return: bool,
}

impl Parser {
    /// Consumes the next bytes of the stream and returns any completed events.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> Result<Vec<SseMessage>, Failure> {
        let mut events = Vec::new();
        for byte in bytes {
            let is_second_of_crlf = *byte == b'\n' && self.after_return;
            self.after_return = *byte == b'\r';
            if is_second_of_crlf {
                continue;
            }
            if matches!(byte, b'\r' | b'\n') {
                events.extend(self.end_line());
            } else {
                self.line.push(*byte);
            }
            if self.line.len() > LINE_BYTES_MAX {
                return Err(invalid(format!("a line has more than {LINE_BYTES_MAX} bytes")));
            }
        }
        Ok(events)
    }

    /// Handles a complete line. An empty line ends an event, which is then returned.
    fn end_line(&mut self) -> Option<SseMessage> {
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
        if line.is_empty() {
            let event = std::mem::take(&mut self.event);
            return if event.id.is_none() && event.data.is_empty() { None } else { Some(event) };
        }
        let (field, value) = line.split_once(':').unwrap_or((&line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.event.kind),
            "data" if self.event.data.is_empty() => value.clone_into(&mut self.event.data),
            "data" => self.event.data = format!("{}\n{value}", self.event.data),
            "id" => self.event.id = Some(value.to_owned()),
            // The client needs no other field, so comment lines and the `retry` field are ignored.
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{LINE_BYTES_MAX, Parser, SseMessage};

    const STREAM: &str = ": keep-alive\n\nevent: order\nid: 7\ndata: {\"number\":7}\n\nevent: order\r\ndata:a\r\ndata: b\r\n\r\nid: 9\n\n";

    fn expected() -> Vec<SseMessage> {
        let event = |kind: &str, data: &str, id: Option<&str>| SseMessage {
            kind: kind.into(),
            data: data.into(),
            id: id.map(Into::into),
        };
        vec![event("order", "{\"number\":7}", Some("7")), event("order", "a\nb", None), event("", "", Some("9"))]
    }

    #[test]
    fn events_do_not_depend_on_how_the_stream_is_split() {
        for size in 1..=STREAM.len() {
            let mut parser = Parser::default();
            let chunks = STREAM.as_bytes().chunks(size);
            let events: Vec<SseMessage> = chunks.flat_map(|chunk| parser.take(chunk).unwrap()).collect();
            assert_eq!(events, expected(), "chunks of {size} bytes");
        }
    }

    #[test]
    fn an_incomplete_event_is_ignored_and_an_endless_line_is_an_error() {
        let mut parser = Parser::default();
        assert_eq!(parser.take(b"data: half").unwrap(), []);
        let failure = parser.take(&[b'x'; LINE_BYTES_MAX + 1]).unwrap_err();
        assert!(!failure.is_retryable() && failure.to_string().contains("a line has more than"), "{failure}");
    }
}
