//! Connection rules shared by the servers and the client library: where a token may be sent, and what a failed
//! connection says about the request.

use std::{error::Error, net::IpAddr};

/// Whether a request to this URL could be read on the network: it has no TLS and leaves this machine. Names other than
/// `localhost` count as remote, because their addresses can change.
pub fn is_exposed(url: &str) -> bool {
    let Ok(url) = url::Url::parse(url) else { return true };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.scheme() != "https" && !is_local
}

/// Returns the reason if `error` is a TLS handshake failure, in which case the server did not read the request.
/// `is_connect` is whether the error occurred while connecting.
pub fn handshake_failure<'a>(error: &'a (dyn Error + 'static), is_connect: bool) -> Option<&'a rustls::Error> {
    tls_error(error).filter(|reason| is_connect || rejects_certificate(reason))
}

/// The message of the root cause of `error`, which is the most specific.
pub fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Whether the server rejected the client's certificate. In TLS 1.3 the client learns this only after it has sent the
/// request, which the server does not read.
fn rejects_certificate(error: &rustls::Error) -> bool {
    use rustls::AlertDescription as Alert;
    let rustls::Error::AlertReceived(alert) = error else { return false };
    matches!(
        alert,
        Alert::CertificateRequired
            | Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            // The signature does not verify, because it comes from a different CA with the same name.
            | Alert::DecryptError
    )
}

/// Returns the first rustls error in `error` or its source chain.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        // An I/O error's `source` skips the wrapped error, so we unwrap I/O errors with `get_ref`.
        let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        let found = error.downcast_ref::<rustls::Error>();
        if let Some(found) = found.or_else(|| wrapped?.downcast_ref()) {
            return Some(found);
        }
        cause = match wrapped {
            Some(wrapped) => Some(wrapped),
            None => error.source(),
        };
    }
    None
}
