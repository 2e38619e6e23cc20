//! Rejects requests whose end or host is ambiguous. If a proxy and this server disagree about where a request ends, a
//! client can hide a second request in it (request smuggling).

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderValue, Version, header},
    middleware::Next,
    response::Response,
};
use bazaar_domain::ApiError;

use crate::server::middleware::reject;

/// Also closes the connection after every chunked request. If such a request has a `Content-Length` too, the HTTP server
/// ignores and removes it, so this is the only way not to read a hidden request (RFC 9112, 6.1).
pub(crate) async fn reject_ambiguous(request: Request, next: Next) -> Response {
    let checked = check_coding(request.headers()).and_then(|()| check_host(request.version(), request.headers()));
    let keep_alive = checked.is_ok() && !request.headers().contains_key(header::TRANSFER_ENCODING);
    let mut response = match checked {
        Ok(()) => next.run(request).await,
        Err(reason) => reject(ApiError::invalid(reason), &request),
    };
    if !keep_alive {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// The HTTP server accepts all codings that end with `chunked`, but decodes only one. It checks `Content-Length` itself.
fn check_coding(headers: &HeaderMap) -> Result<(), &'static str> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_plain = codings.next().is_none_or(|coding| coding.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked"));
    if is_plain && codings.next().is_none() {
        return Ok(());
    }
    Err("unsupported Transfer-Encoding; use 'chunked' once, or Content-Length")
}

/// RFC 9112, 3.2.
fn check_host(version: Version, headers: &HeaderMap) -> Result<(), &'static str> {
    let mut hosts = headers.get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) if version == Version::HTTP_11 => Err("missing Host header"),
        (Some(host), None) if !is_host(host.as_bytes()) => Err("invalid Host header"),
        (Some(_), Some(_)) => Err("duplicate Host header"),
        _ => Ok(()),
    }
}

/// Only checks the characters.
pub(crate) fn is_host(host: &[u8]) -> bool {
    host.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._~%!$&'()*+,;=:[]".contains(byte))
}
