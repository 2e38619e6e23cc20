//! Protects against requests that a browser sends for another website: cross-site request forgery and DNS rebinding.

use std::{net::IpAddr, sync::Arc};

use axum::http::{HeaderMap, HeaderName, Method, header};
use tokio::net::TcpListener;

#[derive(Debug, Clone)]
pub(crate) struct OriginPolicy {
    /// Whether the listener is on a loopback address.
    is_local: bool,
    /// The host name that browsers use if a proxy on this machine forwards to the listener.
    public_name: Option<Arc<str>>,
}

impl OriginPolicy {
    pub(crate) fn of(listener: &TcpListener, public_name: Option<&str>) -> Self {
        let is_local = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
        Self { is_local, public_name: public_name.map(Into::into) }
    }

    /// Returns the reason if the request comes from another website.
    ///
    /// Browsers add `Origin` to every `POST`, and a website cannot remove or change it. Other clients do not send it.
    pub(super) fn check(&self, method: &Method, path: &str, headers: &HeaderMap) -> Result<(), &'static str> {
        let is_ui = path == "/ui" || path.starts_with("/ui/");
        let is_browser_post = method == Method::POST && headers.contains_key(header::ORIGIN);
        if !is_ui && !is_browser_post {
            return Ok(());
        }
        let host = header_text(headers, &header::HOST);
        if is_browser_post && !is_same_origin(headers) {
            return Err(
                "the Origin header names another website; omit it, or send the request from a page of this frontend",
            );
        }
        // A website can make its own name resolve to 127.0.0.1 (DNS rebinding). Its origin then equals the host.
        if !host.is_some_and(|host| self.accepts_host(host)) {
            return Err("unknown host name; use localhost, or set frontend.public_name to the name that browsers use");
        }
        Ok(())
    }

    fn accepts_host(&self, host: &str) -> bool {
        let is_public = self.public_name.as_deref().is_some_and(|name| name.eq_ignore_ascii_case(without_port(host)));
        !self.is_local || is_loopback(host) || is_public
    }
}

/// Whether `Origin` names the host of the request. A proxy may add the default port to `Host`, which browsers leave out.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    let Some((origin, host)) = origin(headers).zip(header_text(headers, &header::HOST)) else { return false };
    let is_https = header_text(headers, &header::ORIGIN).is_some_and(|text| text.starts_with("https:"));
    let plain = |name: &str| name.trim_end_matches(if is_https { ":443" } else { ":80" }).to_ascii_lowercase();
    plain(origin) == plain(host)
}

/// The host in `Origin`. Its scheme can differ from ours if a proxy terminates TLS.
pub(crate) fn origin(headers: &HeaderMap) -> Option<&str> {
    let (scheme, host) = header_text(headers, &header::ORIGIN)?.split_once("://")?;
    if matches!(scheme, "http" | "https") { Some(host) } else { None }
}

pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Whether a host is `localhost` or a loopback address.
pub(crate) fn is_loopback(host: &str) -> bool {
    let name = without_port(host).trim_start_matches('[').trim_end_matches(']');
    name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(is_local: bool) -> OriginPolicy {
        OriginPolicy { is_local, public_name: Some("shop.example".into()) }
    }

    fn headers(host: &str, origin: &str) -> HeaderMap {
        let given = [(header::HOST, host), (header::ORIGIN, origin)].into_iter().filter(|(_, value)| !value.is_empty());
        given.map(|(name, value)| (name, value.parse().unwrap())).collect()
    }

    #[test]
    fn posts_from_other_websites_are_rejected() {
        for (host, origin, is_accepted) in [
            ("127.0.0.1:8080", "", true),
            ("bazaar.internal:8080", "", true),
            ("127.0.0.1:8080", "http://127.0.0.1:8080", true),
            ("shop.example", "https://shop.example", true),
            ("[::1]:8080", "http://[::1]:8080", true),
            ("127.0.0.1:8080", "http://127.0.0.1:9090", false),
            ("127.0.0.1:8080", "https://evil.example", false),
            ("127.0.0.1:8080", "null", false),
            // DNS rebinding: its name points to this machine.
            ("evil.example:8080", "http://evil.example:8080", false),
            ("", "http://127.0.0.1:8080", false),
        ] {
            let checked = policy(true).check(&Method::POST, "/orders", &headers(host, origin));
            assert_eq!(checked.is_ok(), is_accepted, "{host} {origin}");
        }
        let elsewhere = headers("bazaar.example", "https://bazaar.example");
        assert!(
            policy(false).check(&Method::POST, "/orders", &elsewhere).is_ok(),
            "a listener for other machines accepts every host name"
        );
        assert!(policy(true).check(&Method::GET, "/stocks", &headers("evil.example", "")).is_ok());
    }

    #[test]
    fn the_dashboard_of_a_local_frontend_accepts_only_local_host_names() {
        for (host, is_accepted) in [
            ("127.0.0.1:8080", true),
            ("127.3.2.1", true),
            ("localhost:8080", true),
            ("[::1]:8080", true),
            ("Shop.Example", true),
            ("shop.example.evil.example", false),
            ("192.168.1.7:8080", false),
            ("", false),
        ] {
            for path in ["/ui", "/ui/events", "/ui/log/1/2"] {
                let checked = policy(true).check(&Method::GET, path, &headers(host, ""));
                assert_eq!(checked.is_ok(), is_accepted, "{host} {path}");
            }
            assert!(policy(false).check(&Method::GET, "/ui", &headers(host, "")).is_ok() || host.is_empty());
        }
    }
}
