//! Connection rules shared by the servers and the client library: where a token may be sent, and what a failed
//! connection says about the request.

use std::{error::Error, net::IpAddr};

/// Whether a request to this URL could be read on the network: it has no TLS, and leaves this machine. Names other than
/// `localhost` count as other machines, because their addresses can change.
pub fn is_exposed(url: &str) -> bool {
    let Ok(url) = url::Url::parse(url) else { return true };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.scheme() != "https" && !is_local
}

/// If `error` means that the TLS handshake has failed, returns the reason. The server has not read the request then.
/// `is_connect` says that the error occurred while the connection was being opened.
pub fn handshake_failure<'a>(error: &'a (dyn Error + 'static), is_connect: bool) -> Option<&'a rustls::Error> {
    tls_error(error).filter(|reason| is_connect || rejects_certificate(reason))
}

/// The message of the innermost cause of `error`, which is the most specific one.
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

/// Searches `error` and its chain of causes for an error of rustls, and returns the first one.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        // The method `source` of an I/O error skips the error that it wraps, so we unwrap I/O errors with `get_ref`.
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
