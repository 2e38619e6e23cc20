//! The frontends in the status: those that the cluster knows, and those that the operator names.

use bazaar_protocol::{ErrorKind, status::health::FrontendReport};
use bazaar_server::Caller;
use serde::Serialize;

use super::outage::{Outage, outage, reason};
use crate::output::exit::Failure;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct FrontendRow {
    /// `frontend`, `frontend-2` and so on.
    pub name: String,
    pub url: String,
    #[serde(flatten)]
    pub report: FrontendReport,
    /// Only for a frontend that was asked directly.
    #[serde(skip)]
    pub(super) outage: Option<Outage>,
}

/// Why the status asks the frontend of its context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirstFrontend {
    /// The operator expects one at this URL.
    Expected,
    /// It is only the default URL, and this host may have no frontend.
    Guessed,
}

/// Combines the responses of `GET /readyz` at some URLs with the frontends that the cluster knows.
pub(super) fn rows(
    caller: &Caller,
    first: FirstFrontend,
    asked: Vec<(String, Result<(), Failure>)>,
    mut known: Vec<FrontendReport>,
) -> Vec<FrontendRow> {
    let mut rows = Vec::new();
    let address_of = |url: &str| url.split_once("://").map_or(url, |(_, address)| address).to_owned();
    let is_asked = |report: &FrontendReport| asked.iter().any(|(url, _)| address_of(url) == report.address);
    let others_work = known.iter().any(|report| report.takes_trades && !is_asked(report));
    for (index, (url, response)) in asked.into_iter().enumerate() {
        let address = address_of(&url);
        let outage = response.as_ref().err().and_then(outage);
        let mut report = match known.iter().position(|report| report.address == address) {
            Some(position) => known.remove(position),
            // The URL is a load balancer, or another name of a frontend that has its own row.
            None if response.is_ok() && others_work => continue,
            // The frontends run on other hosts.
            None if index == 0 && first == FirstFrontend::Guessed && outage.is_some() && !known.is_empty() => continue,
            None => FrontendReport { address, ..FrontendReport::default() },
        };
        // The frontend's own response is newer than what others know of it.
        match &response {
            Ok(()) => report.takes_trades = true,
            Err(failure) => {
                report.problem = Some(reason(failure));
                if outage != Some(Outage::NotPermitted) {
                    report.takes_trades = failure.kind() == Some(ErrorKind::CatalogUnavailable);
                }
            }
        }
        rows.push(FrontendRow { name: name(rows.len()), url, report, outage });
    }
    for report in known {
        rows.push(FrontendRow { name: name(rows.len()), url: caller.url(&report.address, ""), report, outage: None });
    }
    rows
}

fn name(index: usize) -> String {
    if index == 0 { "frontend".into() } else { format!("frontend-{}", index + 1) }
}

#[cfg(test)]
mod tests {
    use super::{FirstFrontend::*, *};

    #[test]
    fn a_host_needs_no_frontend_of_its_own() {
        let shown = |first, response, known: &[&str]| {
            let known = known.iter().map(|address| FrontendReport::new(address, None)).collect();
            let rows = rows(&Caller::new(), first, vec![("http://own:1".into(), response)], known);
            rows.iter().map(|row| format!("{} {}", row.report.address, row.report.takes_trades)).collect::<Vec<_>>()
        };
        assert_eq!(shown(Guessed, Err(Failure::Refused), &["a:1"]), ["a:1 true"]);
        assert_eq!(shown(Expected, Ok(()), &["a:1"]), ["a:1 true"]);
        assert_eq!(shown(Guessed, Err(Failure::Refused), &[]), ["own:1 false"]);
        assert_eq!(shown(Guessed, Err(Failure::Refused), &["a:1", "own:1"]), ["own:1 false", "a:1 true"]);
        assert_eq!(shown(Expected, Err(Failure::Refused), &["a:1"]), ["own:1 false", "a:1 true"]);
    }
}
