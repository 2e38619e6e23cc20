//! Rejects cross-site browser requests.
//!
//! Any web page can make its visitor's browser talk to 127.0.0.1, or to the visitor's network. There are two attacks:
//!
//! - **Cross-site request forgery (CSRF).** The page sends a `POST` to our address. It cannot read the response, but
//!   the trade happens. Browsers add the `Origin` header to every `POST`, so we compare that with `Host`.
//! - **DNS rebinding.** The page makes its own name resolve to our address. The browser then treats us as the same
//!   origin and lets the page read everything. But `Host` has the page's name, so we accept only names that an attacker
//!   cannot own. With TLS, the browser makes that check itself, against our certificate.

use std::{net::IpAddr, sync::Arc};

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, Method, header},
};
use bazaar_protocol::config::ClusterConfig;

/// The configured host names of the cluster's processes.
#[derive(Debug, Clone, Default)]
pub struct ClusterNames {
    hosts: Arc<[String]>,
    has_public_name: bool,
}

impl ClusterNames {
    /// Collects the hosts of the replicas and the catalog, and the public name of the frontends.
    pub fn of(config: &ClusterConfig) -> Self {
        let replicas = config.replicas.iter().flat_map(|replica| [&replica.service, &replica.peers, &replica.admin]);
        let hosts = replicas.chain([&config.catalog.service]).map(|address| address.host().to_owned());
        let public_name = config.frontend.public_name.clone();
        Self { has_public_name: public_name.is_some(), hosts: hosts.chain(public_name).collect() }
    }

    /// Returns the `Host` values that a plaintext listener at `address` accepts. If other machines can reach the
    /// listener and no public name is configured, we cannot know its names, so it accepts all.
    pub(crate) fn allowed_at(&self, address: IpAddr) -> AllowedHosts {
        if address.is_loopback() || self.has_public_name {
            AllowedHosts::LocalOr(Arc::clone(&self.hosts))
        } else {
            AllowedHosts::Any
        }
    }
}

/// The `Host` values that a listener accepts.
#[derive(Debug, Clone)]
pub(crate) enum AllowedHosts {
    Any,
    /// Accepts the listed names, any IP address, and any name without a dot. An attacker cannot register such a name.
    LocalOr(Arc<[String]>),
}

impl AllowedHosts {
    /// Whether the listener accepts this value of the `Host` header. A port in the value is ignored.
    fn contains(&self, host: &str) -> bool {
        let Self::LocalOr(known) = self else { return true };
        let name = name_in(host);
        !name.contains('.') || name.parse::<IpAddr>().is_ok() || known.iter().any(|it| it.eq_ignore_ascii_case(name))
    }
}

/// Returns the reason if the request is cross-site. Only a public listener serves pages.
pub(crate) fn check(request: &Request, hosts: &AllowedHosts, is_public: bool) -> Result<(), &'static str> {
    let headers = request.headers();
    // Only an unexpected `Host` is rejected here. A request without that header cannot come from a browser.
    if headers.get(header::HOST).is_some_and(|host| !host.to_str().is_ok_and(|host| hosts.contains(host))) {
        return Err("unknown host name; use localhost or an IP address, or set frontend.public_name to this name");
    }
    // A third-party page can load an internal URL as an image, which is a `GET` without `Origin` and could start a
    // backup. So reject cross-site requests, except when the visitor follows a link (`document`).
    let is = |name, value| headers.get(name).is_some_and(|found| found == value);
    if !is_public && is("sec-fetch-site", "cross-site") && !is("sec-fetch-dest", "document") {
        return Err("cross-site requests are not allowed on this listener");
    }
    if request.method() != Method::POST || !headers.contains_key(header::ORIGIN) {
        return Ok(());
    }
    if !is_public {
        return Err("web pages cannot use this listener; send the request without the Origin header");
    }
    if !is_same_origin(headers) {
        return Err("cross-site Origin header; omit it, or send the request from a page served by this frontend");
    }
    Ok(())
}

/// Whether `Origin` matches the request's host. Its scheme can differ from ours if a proxy terminates TLS.
pub fn is_same_origin(headers: &HeaderMap) -> bool {
    let origin = header_text(headers, &header::ORIGIN).and_then(|origin| origin.split_once("://"));
    let Some(((scheme, origin), host)) = origin.zip(header_text(headers, &header::HOST)) else { return false };
    let default_port = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => return false,
    };
    // A proxy may add the default port to `Host`, which browsers omit.
    origin.trim_end_matches(default_port).eq_ignore_ascii_case(host.trim_end_matches(default_port))
}

/// Whether the `Host` header has `localhost` or a loopback address.
pub fn is_for_loopback(headers: &HeaderMap) -> bool {
    let name = name_in(header_text(headers, &header::HOST).unwrap_or_default());
    name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the host in the value of a `Host` header, without the port and the brackets of an IPv6 address.
fn name_in(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(settings: &str, listener: &str) -> AllowedHosts {
        let replica = "[[replica]]\nid = 1\nservice = 'a.example:1'\npeers = 'b.example:2'\nadmin = 'c.example:3'";
        let config = ClusterConfig::parse(&format!("{settings}\n{replica}")).unwrap();
        ClusterNames::of(&config).allowed_at(listener.parse().unwrap())
    }

    #[test]
    fn a_listener_accepts_only_names_that_a_stranger_cannot_own() {
        let named = "[frontend]\npublic_name = 'shop.example'";
        for allowed in [hosts(named, "127.0.0.1"), hosts(named, "0.0.0.0")] {
            for host in
                ["127.0.0.1:8080", "192.168.1.7", "[::1]:80", "localhost:1", "order-1", "A.example", "shop.example"]
            {
                assert!(allowed.contains(host), "{host}");
            }
            for host in ["evil.example:8080", "shop.example.evil.example", "127.0.0.1.evil.example", "evil.example."] {
                assert!(!allowed.contains(host), "{host}");
            }
            assert!(!allowed.contains("evilshop.example") && !allowed.contains("evil.shop.example"));
        }
        assert!(!hosts("", "127.0.0.1").contains("evil.example"));
        assert!(hosts("", "0.0.0.0").contains("any.example"));
    }

    #[test]
    fn the_host_of_every_configured_listener_is_known() {
        let second = "[[replica]]\nid = 2\nservice = 'd.example:1'\npeers = 'e.example:2'\nadmin = 'f.example:3'";
        let allowed = hosts(&format!("[catalog]\nservice = 'g.example:4'\n{second}"), "127.0.0.1");
        for letter in 'a'..='h' {
            let request = Request::get("/").header("host", format!("{letter}.example:3")).body(().into()).unwrap();
            let reason = check(&request, &allowed, false).err().and_then(|reason| reason.split(';').next());
            assert_eq!(reason, (letter == 'h').then_some("unknown host name"), "{letter}");
        }
    }

    #[test]
    fn a_foreign_page_can_link_to_an_internal_listener_but_not_embed_it() {
        for (destination, is_allowed) in [("document", true), ("image", false), ("iframe", false), ("empty", false)] {
            let request =
                Request::get("/").header("sec-fetch-site", "cross-site").header("sec-fetch-dest", destination);
            let refusal = check(&request.body(().into()).unwrap(), &AllowedHosts::Any, false).err();
            assert_eq!(refusal, (!is_allowed).then_some("cross-site requests are not allowed on this listener"));
        }
    }

    #[test]
    fn only_a_public_listener_takes_a_post_from_a_page_and_only_from_its_own() {
        for (host, origin, is_own) in [
            ("127.0.0.1:8080", "http://127.0.0.1:8080", true),
            ("shop.example:443", "https://shop.example", true),
            ("shop.example:80", "http://shop.example", true),
            ("[::1]:8080", "http://[::1]:8080", true),
            ("127.0.0.1:8080", "http://127.0.0.1:9090", false),
            ("127.0.0.1:8080", "https://evil.example", false),
            ("shop.example", "https://shop.example.evil.example", false),
            ("shop.example", "https://evilshop.example", false),
            ("shop.example", "https://shop.example:8443", false),
            ("127.0.0.1:8080", "ftp://127.0.0.1:8080", false),
            ("127.0.0.1:8080", "null", false),
        ] {
            let request = Request::post("/").header("host", host).header("origin", origin).body(().into()).unwrap();
            let reason = |is_public| check(&request, &AllowedHosts::Any, is_public).err()?.split(';').next();
            assert_eq!(reason(true), (!is_own).then_some("cross-site Origin header"), "{host} {origin}");
            assert_eq!(reason(false), Some("web pages cannot use this listener"));
        }
    }

    #[test]
    fn a_foreign_page_may_read_from_a_public_listener() {
        let request =
            Request::get("/").header("origin", "https://other.example").header("sec-fetch-site", "cross-site");
        assert_eq!(check(&request.body(().into()).unwrap(), &AllowedHosts::Any, true), Ok(()));
    }

    #[test]
    fn only_localhost_and_loopback_addresses_are_loopback_hosts() {
        let is_loopback = |host: &str| is_for_loopback(&HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]));
        for host in ["localhost", "localhost:80", "127.0.0.2:80", "[::1]", "[::1]:80"] {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["192.0.2.1:80", "[fd00::1]", "localhost.example", "localhost:x", ""] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
