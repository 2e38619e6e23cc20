//! Parses requests for the fast path.

use axum::http::header;
use bazaar_domain::internal::headers;

use super::FastPath;
use crate::{
    server::{
        framing,
        middleware::{RequestId, request_id_bytes_max},
    },
    telemetry::traces::{TRACEPARENT, TracePoint},
};

/// Browsers send more, so the HTTP server handles their requests.
const HEADERS_MAX: usize = 16;

/// The methods that the fast path supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// Without a body.
    Get,
    /// With a `Content-Length`.
    Post,
}

/// The request line and the headers. The HTTP server handles requests with other or repeated headers.
#[derive(Debug)]
pub struct Head<'a> {
    pub method: Method,
    /// The path and the query.
    pub target: &'a str,
    pub content_type: Option<&'a [u8]>,
    pub idempotency_key: Option<&'a [u8]>,
    pub cluster_id: Option<&'a [u8]>,
    request_id: Option<&'a [u8]>,
    traceparent: Option<&'a [u8]>,
    content_length: Option<usize>,
    has_host: bool,
}

pub(super) enum Next<R> {
    Request(Parsed<R>),
    /// Only a part of the body has arrived. The request ends at this position.
    Partial {
        end: usize,
    },
}

pub(super) struct Parsed<R> {
    pub(super) request: R,
    pub(super) id: RequestId,
    /// From the header `traceparent`.
    pub(super) trace: Option<TracePoint>,
    /// The position after the request.
    pub(super) end: usize,
}

/// Parses the request at the beginning of `bytes`. `None` if the HTTP server must handle it.
pub(super) fn parse<E: FastPath>(bytes: &[u8], routes: &E) -> Option<Next<E::Request>> {
    let mut parsed = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut parsed);
    let Ok(httparse::Status::Complete(body_start)) = request.parse(bytes) else { return None };
    let head = head(&request)?;
    let length = head.content_length.unwrap_or(0);
    let end = body_start.checked_add(length)?;
    if end > bytes.len() && length <= E::PARTIAL_BODY_BYTES_MAX {
        return Some(Next::Partial { end });
    }
    let body = bytes.get(body_start..end)?;
    let id = match head.request_id {
        None => RequestId::fresh(),
        Some(id) => RequestId::from_sender(id, request_id_bytes_max(E::IS_PUBLIC))?,
    };
    let trace = head.traceparent.and_then(TracePoint::read);
    Some(Next::Request(Parsed { request: routes.read(&head, body)?, id, trace, end }))
}

/// The method and the target of a parsed request, for logs and traces.
pub(super) fn first_line(request: &[u8]) -> (&str, &str) {
    let line = request.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let mut words = std::str::from_utf8(line).unwrap_or_default().split(' ');
    (words.next().unwrap_or_default(), words.next().unwrap_or_default())
}

fn head<'a>(request: &httparse::Request<'_, 'a>) -> Option<Head<'a>> {
    let method = match request.method? {
        "GET" => Method::Get,
        "POST" => Method::Post,
        _ => return None,
    };
    let mut head = Head {
        method,
        target: request.path?,
        content_type: None,
        idempotency_key: None,
        cluster_id: None,
        request_id: None,
        traceparent: None,
        content_length: None,
        has_host: false,
    };
    for header in &*request.headers {
        set_header(&mut head, header)?;
    }
    let body_fits = head.content_length.is_some() == (method == Method::Post);
    (request.version? == 1 && head.has_host && body_fits).then_some(head)
}

/// `None` if the header could require a different response.
fn set_header<'a>(head: &mut Head<'a>, header: &httparse::Header<'a>) -> Option<()> {
    let is = |name: &str| header.name.eq_ignore_ascii_case(name);
    if is("host") {
        let is_second = std::mem::replace(&mut head.has_host, true);
        return (!is_second && framing::is_host(header.value)).then_some(());
    }
    if is("content-length") {
        return set_once(&mut head.content_length, parse_length(header.value)?);
    }
    for (name, field) in [
        (header::CONTENT_TYPE.as_str(), &mut head.content_type),
        (headers::IDEMPOTENCY_KEY, &mut head.idempotency_key),
        (headers::CLUSTER_ID, &mut head.cluster_id),
        (headers::REQUEST_ID, &mut head.request_id),
        (TRACEPARENT, &mut head.traceparent),
    ] {
        if is(name) {
            return set_once(field, header.value);
        }
    }
    let is_irrelevant = is("user-agent")
        || is("accept-encoding")
        || is("tracestate")
        || is("accept") && matches!(header.value, b"*/*" | b"application/json")
        || is("connection") && header.value.eq_ignore_ascii_case(b"keep-alive");
    is_irrelevant.then_some(())
}

fn set_once<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

/// Only digits are valid, without a sign.
fn parse_length(value: &[u8]) -> Option<usize> {
    let digits = value.iter().all(u8::is_ascii_digit);
    digits.then(|| std::str::from_utf8(value).ok()?.parse().ok()).flatten()
}
