//! Turns a failed request into an actionable error message.

use bazaar_protocol::{ApiError, ErrorKind};

use crate::output::{
    counted,
    exit::{Failure, with_hint},
    hint,
};

/// Says what failed and what to do next. `url` is the process that did not respond as expected.
pub(crate) fn sentence(url: &str, failure: &Failure) -> String {
    match failure {
        Failure::Refused(_) if !hint::is_local() => {
            format!("cannot connect to {url}; see {}", hint::quoted("status"))
        }
        Failure::Refused(_) => {
            format!("cannot connect to {url}; start a cluster with {}, or check --url", hint::quoted("cluster start"))
        }
        Failure::Timeout => format!("no response from {url} in time; see {}", hint::quoted("status")),
        Failure::Untrusted(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            format!("{url} does not use TLS; use {}", url.replacen("https://", "http://", 1))
        }
        Failure::Untrusted(why) => untrusted(url, why),
        Failure::Broken(why) => format!("the request to {url} failed: {why}; try again"),
        // The server's message for this error has a hint for HTTP clients, which does not help on the command line.
        Failure::Api(error) if error.stale_available => {
            format!("the catalog has no current values; see {}", hint::quoted("status"))
        }
        Failure::Api(error) if !error.lines.is_empty() => {
            format!("basket rejected: {} failed, so nothing was changed", counted(error.lines.len() as u64, "line"))
        }
        Failure::Api(error) if error.kind == ErrorKind::NotFound => {
            format!("{url} does not know this request; check the port and path in --url, and the server's release")
        }
        Failure::Api(error) => match next_step(error) {
            Some(step) => format!("{}; {step}", error.reason()),
            None => with_hint(failure),
        },
        Failure::Foreign { .. } => format!("{url} is not a bazaar frontend ({failure}); check --url"),
    }
}

/// The message for a failed TLS handshake with `url`.
pub(crate) fn untrusted(url: &str, why: &rustls::Error) -> String {
    format!("cannot connect to {url}: {}", with_hint(&Failure::Untrusted(why.clone())))
}

/// Suggests what a CLI user can do about an API error. The server's message cannot, because it is shared by all
/// clients.
fn next_step(error: &ApiError) -> Option<String> {
    match error.kind {
        ErrorKind::StockNotFound => Some(format!("list all stocks with {}", hint::quoted("stocks"))),
        ErrorKind::KeyNotFound => Some("no outcome is recorded for this key yet".into()),
        ErrorKind::OrderNotFound => Some(format!("list the newest orders with {}", hint::quoted("orders"))),
        ErrorKind::BasketNotFound => Some(format!("list the open holds with {}", hint::quoted("basket holds"))),
        ErrorKind::StockClosed => Some(format!("reopen it with {}", hint::quoted("stocks open"))),
        ErrorKind::AccountRequired => Some("use --account".into()),
        _ if matches!(error.code, 503 | 507) => Some(format!("see {}", hint::quoted("status"))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(error: ApiError) -> String {
        sentence("http://127.0.0.1:8080", &Failure::Api(error))
    }

    #[test]
    fn the_next_step_follows_from_the_kind_and_not_from_the_message() {
        for message in ["no leader", "try again", "see 'bazaar init'"] {
            let error = ApiError::new(ErrorKind::NoLeader, message);
            assert_eq!(shown(error.clone()), format!("{message}; see {}", hint::quoted("status")));
            let has_older_value = ApiError { stale_available: true, ..error };
            let expected = format!("the catalog has no current values; see {}", hint::quoted("status"));
            assert_eq!(shown(has_older_value), expected);
        }
        let hinted = ApiError::new(ErrorKind::NoQuorum, "need 2; try again");
        assert_eq!(shown(hinted), format!("need 2; see {}", hint::quoted("status")));
        assert_eq!(shown(ApiError::new(ErrorKind::Internal, "disk failed")), "disk failed");
    }

    #[test]
    fn a_broken_connection_is_reported_with_its_cause() {
        let failure = Failure::Broken("reset".into());
        assert_eq!(sentence("http://h:1", &failure), "the request to http://h:1 failed: reset; try again");
    }

    #[test]
    fn a_server_without_tls_is_recognized() {
        let failure = Failure::Untrusted(rustls::InvalidMessage::InvalidContentType.into());
        assert_eq!(sentence("https://h:1", &failure), "https://h:1 does not use TLS; use http://h:1");
    }

    #[test]
    fn a_rejection_names_the_command_or_flag_that_helps() {
        for (kind, step) in [
            (ErrorKind::StockNotFound, hint::quoted("stocks")),
            (ErrorKind::OrderNotFound, hint::quoted("orders")),
            (ErrorKind::BasketNotFound, hint::quoted("basket holds")),
            (ErrorKind::StockClosed, hint::quoted("stocks open")),
            (ErrorKind::NoSpace, hint::quoted("status")),
            (ErrorKind::AccountRequired, "use --account".into()),
            (ErrorKind::Forbidden, "check --token and --certificate".into()),
        ] {
            assert!(shown(ApiError::new(kind, "no")).ends_with(&step), "{kind:?}");
        }
    }
}
