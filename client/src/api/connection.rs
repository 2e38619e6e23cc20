//! A minimal HTTP/1.1 client. The calling task itself writes the request and reads the response, without a copy.

use std::{io, mem::MaybeUninit};

use bazaar_service::security::tls::Stream;
use bytes::Buf;
use futures::FutureExt;
use httparse::ParserConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const HEADERS_MAX: usize = 64;
/// Enough for a full batch with the longest error messages.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Initial size of the buffer for responses, which grows if necessary.
const BUFFER_BYTES_START: usize = 16 * 1024;

/// A complete response. The body is in the buffer of the connection.
#[derive(Debug, PartialEq, Eq)]
pub struct Response<'a> {
    pub status: u16,
    pub body: &'a [u8],
    /// Whether the connection can be used again.
    pub keep_alive: bool,
}

#[derive(Debug)]
pub struct Connection<S = Stream> {
    stream: S,
    buffer: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub fn over(stream: S) -> Self {
        Self { stream, buffer: Vec::with_capacity(BUFFER_BYTES_START) }
    }

    /// Whether an unused connection is still open.
    pub fn is_open(&mut self) -> bool {
        // Without a request, the server only sends something when it closes the connection.
        self.stream.read(&mut [0]).now_or_never().is_none()
    }

    /// Frees the memory of a large response.
    pub fn shrink(&mut self) {
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_START);
    }

    /// Sends a request and reads its response. The connection cannot be used after an error, or if this is cancelled.
    pub async fn exchange(&mut self, request: impl Buf) -> io::Result<Response<'_>> {
        self.exchange_with_progress(request, || {}).await
    }

    /// Like [`Self::exchange`], and calls `progress` whenever it has a part of the response's body and waits for more.
    pub async fn exchange_with_progress(&mut self, request: impl Buf, progress: impl Fn()) -> io::Result<Response<'_>> {
        self.buffer.clear();
        // A server can respond and close the connection before it has read the whole request. Without a response, reading
        // fails too, and knows the reason if the server rejected the certificate.
        let _ = self.send(request).await;
        let head = loop {
            self.read_more(1).await?;
            if let Some(head) = parse_head(&self.buffer)? {
                break head;
            }
        };
        while self.buffer.len() < head.end {
            progress();
            self.read_more(head.end - self.buffer.len()).await?;
        }
        let body = &self.buffer[head.body_start..head.end];
        Ok(Response { status: head.status, body, keep_alive: head.keep_alive && self.buffer.len() == head.end })
    }

    async fn send(&mut self, mut request: impl Buf) -> io::Result<()> {
        self.stream.write_all_buf(&mut request).await?;
        // With TLS, some of it may still be in a buffer.
        self.stream.flush().await
    }

    /// Reads once, with space for at least `additional` bytes.
    async fn read_more(&mut self, additional: usize) -> io::Result<()> {
        self.buffer.reserve(additional);
        match self.stream.read_buf(&mut self.buffer).await? {
            0 => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection closed before the end of the response",
            )),
            _ => Ok(()),
        }
    }
}

/// The head of a response, with offsets into the buffer.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    status: u16,
    body_start: usize,
    end: usize,
    keep_alive: bool,
}

/// Returns `None` if the head is incomplete.
fn parse_head(buffer: &[u8]) -> io::Result<Option<Head>> {
    // Initialising the headers would write 2 KiB for each response.
    let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut []);
    let parsed = ParserConfig::default().parse_response_with_uninit_headers(&mut response, buffer, &mut headers);
    let body_start = match parsed.map_err(invalid)? {
        httparse::Status::Complete(length) => length,
        httparse::Status::Partial if buffer.len() > RESPONSE_BYTES_MAX => {
            return Err(invalid("the headers are too large"));
        }
        httparse::Status::Partial => return Ok(None),
    };
    let header = |name: &str| {
        let found = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.and_then(|header| std::str::from_utf8(header.value).ok())
    };
    let length: usize = match header("content-length") {
        Some(text) => text.trim().parse().map_err(invalid)?,
        None => return Err(invalid("the response has no Content-Length")),
    };
    if length > RESPONSE_BYTES_MAX {
        return Err(invalid("the response is too large"));
    }
    let status = response.code.expect("a complete head has a status");
    let keep_alive = !header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
    Ok(Some(Head { status, body_start, end: body_start + length, keep_alive }))
}

fn invalid(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    const RESPONSE: &[u8] =
        b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 11\r\n\r\n{\"data\":[]}";

    /// Responds to one request in pieces, which the client reads separately.
    async fn respond_in(mut server: DuplexStream, pieces: Vec<Vec<u8>>) {
        let mut request = [0; 4];
        server.read_exact(&mut request).await.unwrap();
        assert_eq!(&request, b"ping");
        for piece in pieces {
            server.write_all(&piece).await.unwrap();
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_response_can_arrive_in_two_parts() {
        for at in 1..RESPONSE.len() {
            let (client, server) = duplex(1_024);
            let pieces = vec![RESPONSE[..at].to_vec(), RESPONSE[at..].to_vec()];
            let served = tokio::spawn(respond_in(server, pieces));
            let mut connection = Connection::over(client);
            let response = connection.exchange(&b"ping"[..]).await.unwrap();
            assert_eq!(response, Response { status: 200, body: b"{\"data\":[]}", keep_alive: true }, "split at {at}");
            served.await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_response_can_be_larger_than_the_buffer() {
        let body = vec![b'x'; BUFFER_BYTES_START * 2];
        let mut response =
            format!("HTTP/1.1 503 No\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len()).into_bytes();
        response.extend(&body);
        let (client, server) = duplex(7);
        let served = tokio::spawn(respond_in(server, response.chunks(5).map(<[u8]>::to_vec).collect()));
        let mut connection = Connection::over(client);
        let response = connection.exchange(&b"ping"[..]).await.unwrap();
        assert_eq!((response.status, response.keep_alive, response.body), (503, false, &body[..]));
        served.await.unwrap();
    }

    #[tokio::test]
    async fn an_incomplete_response_is_an_error() {
        let (client, server) = duplex(1_024);
        let served = tokio::spawn(respond_in(server, vec![RESPONSE[..RESPONSE.len() - 1].to_vec()]));
        let error = Connection::over(client).exchange(&b"ping"[..]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        served.await.unwrap();
    }

    #[tokio::test]
    async fn a_server_can_respond_before_it_has_read_the_request() {
        let (client, mut server) = duplex(1_024);
        server.write_all(RESPONSE).await.unwrap();
        drop(server);
        let mut connection = Connection::over(client);
        assert_eq!(connection.exchange(&[b'x'; 10_000][..]).await.unwrap().status, 200);
        assert!(!connection.is_open());
    }

    #[test]
    fn responses_without_a_valid_length_are_rejected() {
        assert!(parse_head(b"HTTP/1.1 200 OK\r\n\r\n").is_err());
        assert!(parse_head(b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n").is_err());
        assert!(parse_head(b"nonsense\r\n\r\n").is_err());
        assert_eq!(parse_head(b"HTTP/1.1 200 OK\r\ncontent-le").unwrap(), None);
    }
}
