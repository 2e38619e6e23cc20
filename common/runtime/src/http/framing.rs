//! Rejects requests whose end or host is ambiguous. If a proxy and this server disagree about where a request ends, a
//! client can hide a second request in it (request smuggling).

use axum::{
    extract::Request,
    http::{HeaderMap, Version, header},
};

/// Returns the reason if the request is ambiguous. The caller must then close the connection.
pub(super) fn check(request: &Request) -> Result<(), &'static str> {
    check_coding(request.headers())?;
    check_host(request.version(), request.headers())
}

/// Accepts a request without `Transfer-Encoding`, or with `chunked` alone. hyper would accept any list of codings that
/// ends with `chunked`, but decode only that last one. hyper checks `Content-Length` itself.
fn check_coding(headers: &HeaderMap) -> Result<(), &'static str> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_plain = codings.next().is_none_or(|coding| coding.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked"));
    if is_plain && codings.next().is_none() {
        return Ok(());
    }
    Err("unsupported Transfer-Encoding; use 'chunked' once, or Content-Length")
}

/// Rejects a `Host` header that is invalid or repeated, or that is missing in HTTP/1.1 (RFC 9112, section 3.2).
fn check_host(version: Version, headers: &HeaderMap) -> Result<(), &'static str> {
    let mut hosts = headers.get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) if version == Version::HTTP_11 => Err("missing Host header"),
        (Some(host), None) if !is_host(host.as_bytes()) => Err("invalid Host header"),
        (Some(_), Some(_)) => Err("duplicate Host header"),
        _ => Ok(()),
    }
}

/// Whether `host` has only characters that are allowed in a host name with a port. Its structure is not checked.
fn is_host(host: &[u8]) -> bool {
    host.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._~%!$&'()*+,;=:[]".contains(byte))
}
