//! Reads server-sent events with `sse-stream`, which has no limits of its own.

use std::time::Duration;

use bytes::Bytes;
use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use reqwest::Response;
use sse_stream::{Sse, SseByteStream};
use tokio::time::timeout;

use crate::error::Failure;

/// A stream fails if it receives nothing for this long. A healthy frontend sends comments more often.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The longest line that a stream accepts. Our largest event, a change of all lines of the largest hold, is about half
/// as long.
const LINE_BYTES_MAX: usize = 1024 * 1024;

/// The failure for a malformed stream. It is not retryable, because a retry would get the same content.
pub(crate) fn invalid(why: impl std::fmt::Display) -> Failure {
    Failure::Foreign { status: 200, text: format!("invalid stream: {why}") }
}

/// The events in the body of `response`.
pub(crate) fn events(response: Response) -> BoxStream<'static, Result<Sse, Failure>> {
    let chunks = stream::try_unfold(response, |mut response| async move {
        let chunk = timeout(SILENCE_MAX, response.chunk()).await.map_err(|_| Failure::Timeout)??;
        Ok(chunk.map(|chunk| (chunk, response)))
    });
    parse(chunks).boxed()
}

/// Assembles events from chunks, which may end anywhere.
fn parse(chunks: impl Stream<Item = Result<Bytes, Failure>>) -> impl Stream<Item = Result<Sse, Failure>> {
    let mut line_bytes = 0;
    let limited = chunks.map(move |chunk| {
        let bytes = chunk?;
        line_bytes =
            bytes.iter().rev().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(line_bytes + bytes.len());
        if line_bytes > LINE_BYTES_MAX {
            Err(invalid(format!("a line has more than {LINE_BYTES_MAX} bytes")))
        } else {
            Ok(bytes)
        }
    });
    SseByteStream::new(limited).map(|event| {
        event.map_err(|error| match error {
            sse_stream::Error::Body(cause) => cause.downcast().map_or_else(invalid, |failure| *failure),
            error => invalid(error),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_endless_line_is_an_error_and_a_broken_connection_stays_retryable() {
        let first = async |chunks: Vec<Result<&str, Failure>>| {
            let chunks = stream::iter(chunks).map(|chunk| chunk.map(|text| Bytes::from(text.to_owned())));
            std::pin::pin!(parse(chunks)).next().await.unwrap()
        };
        let half = "x".repeat(LINE_BYTES_MAX / 2);
        let event = first(vec![Ok(":"), Ok(&half), Ok("\ndata: "), Ok(&half), Ok("\n\n")]).await.unwrap();
        assert_eq!(event.data.as_ref(), Some(&half));
        let longest = first(vec![Ok(":"), Ok(&half), Ok(&half[1..]), Ok("\ndata: a\n\n")]).await.unwrap();
        assert_eq!(longest.data.as_deref(), Some("a"));
        let failure = first(vec![Ok("data: "), Ok(&half), Ok(&half)]).await.unwrap_err();
        let reason = format!("a line has more than {LINE_BYTES_MAX} bytes");
        assert!(!failure.is_retryable() && failure.to_string().contains(&reason), "{failure}");
        assert_eq!(first(vec![Ok("data: half"), Err(Failure::Timeout)]).await.unwrap_err(), Failure::Timeout);
    }

    #[tokio::test]
    async fn an_event_that_is_not_utf_8_is_an_error_that_no_retry_cures() {
        let chunks = stream::iter([Ok(Bytes::from_static(b"data: \xff\n\n"))]);
        let failure = std::pin::pin!(parse(chunks)).next().await.unwrap().unwrap_err();
        assert!(!failure.is_retryable() && failure.to_string().contains("invalid stream: utf8"), "{failure}");
    }
}
