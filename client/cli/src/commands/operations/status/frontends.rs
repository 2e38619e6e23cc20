//! The frontends in the status: those that the cluster knows, and those that the operator specifies.

use bazaar_protocol::{
    ErrorKind,
    status::health::{Absence, FrontendReport, Overview, Process},
};
use bazaar_runtime::Caller;
use serde::Serialize;

use crate::{
    api::health::{absence, reason},
    local_cluster::Name,
    output::exit::Failure,
};

/// What the status shows about one frontend.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct FrontendRow {
    /// `frontend`, `frontend-2` and so on.
    pub name: Name,
    pub url: String,
    #[serde(flatten)]
    pub report: FrontendReport,
}

/// Whether a frontend must run at the command's own URL, which is the first URL that the status asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirstFrontend {
    /// The operator expects a frontend at this URL, so a missing frontend is a problem.
    Expected,
    /// The URL is only the default, and this host may have no frontend.
    Guessed,
}

/// Returns one row for each frontend. `asked` has the URLs that were asked directly, each with its response to `GET
/// /readyz`. `known` has the frontends that the replicas and the catalog report. A frontend in both lists gets one row.
pub(super) fn rows(
    caller: &Caller,
    first: FirstFrontend,
    asked: Vec<(String, Result<(), Failure>)>,
    mut known: Vec<FrontendReport>,
    overview: &Overview,
) -> Vec<FrontendRow> {
    let leader = overview.ready_leader().map(|leader| leader.id);
    let mut rows = Vec::new();
    let address_of = |url: &str| url.split_once("://").map_or(url, |(_, address)| address).to_owned();
    let is_asked = |report: &FrontendReport| asked.iter().any(|(url, _)| address_of(url) == report.address);
    let others_work = known.iter().any(|report| report.accepts_trades && !is_asked(report));
    for (index, (url, response)) in asked.into_iter().enumerate() {
        let address = address_of(&url);
        let absence = response.as_ref().err().and_then(|failure| absence(failure, false));
        let mut report = match known.iter().position(|report| report.address == address) {
            Some(position) => known.remove(position),
            // The URL works but is unknown, so it is a load balancer, or an alias of a frontend that has its own
            // row. It gets no row.
            None if response.is_ok() && others_work => continue,
            // Nothing usable runs at the guessed URL, and the frontends run on other hosts. The guess gets no row.
            None if index == 0 && first == FirstFrontend::Guessed && absence.is_some() && !known.is_empty() => continue,
            None => FrontendReport { address, ..FrontendReport::default() },
        };
        // The frontend's own response is newer than what others know of that frontend, so the response takes
        // precedence.
        match &response {
            Ok(()) => report.accepts_trades = true,
            Err(failure) => {
                let reason = reason(failure);
                report.is_foreign = matches!(failure, Failure::Api(it) if overview.disowns(it.cluster_id.as_ref()));
                let (problem, other_end) = match (failure.kind(), leader) {
                    _ if report.is_foreign => ("it belongs to another cluster".into(), None),
                    (Some(ErrorKind::CatalogUnavailable), _) => (reason, Some(Process::Catalog)),
                    (Some(ErrorKind::NoLeader | ErrorKind::NoQuorum), Some(id)) => {
                        (format!("cannot trade through replica {id}: {reason}"), Some(Process::Replica(id)))
                    }
                    _ => (reason, None),
                };
                report.problem = Some(problem);
                report.other_ends = other_end.into_iter().collect();
                if !matches!(absence, Some(Absence::Denied(_))) {
                    // A frontend that is missing only the catalog is not ready, but still takes trades.
                    report.accepts_trades = failure.kind() == Some(ErrorKind::CatalogUnavailable);
                }
            }
        }
        rows.push(FrontendRow { name: name(rows.len()), url, report: FrontendReport { absence, ..report } });
    }
    for report in known {
        rows.push(FrontendRow { name: name(rows.len()), url: caller.url(&report.address, ""), report });
    }
    rows
}

/// Returns the name of the frontend in the row with this index, which starts at 0.
fn name(index: usize) -> Name {
    Name::Frontend(u16::try_from(index + 1).unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::{FirstFrontend::*, *};

    #[test]
    fn a_host_needs_no_frontend_of_its_own() {
        let shown = |first, response, known: &[&str]| {
            let known = known.iter().map(|address| FrontendReport::new(address, None)).collect();
            let rows =
                rows(&Caller::new(), first, vec![("http://own:1".into(), response)], known, &Overview::new(Vec::new()));
            rows.iter().map(|row| format!("{} {}", row.report.address, row.report.accepts_trades)).collect::<Vec<_>>()
        };
        assert_eq!(shown(Guessed, Err(Failure::Refused(String::new())), &["a:1"]), ["a:1 true"]);
        assert_eq!(shown(Expected, Ok(()), &["a:1"]), ["a:1 true"]);
        assert_eq!(shown(Guessed, Err(Failure::Refused(String::new())), &[]), ["own:1 false"]);
        assert_eq!(
            shown(Guessed, Err(Failure::Refused(String::new())), &["a:1", "own:1"]),
            ["own:1 false", "a:1 true"]
        );
        assert_eq!(shown(Expected, Err(Failure::Refused(String::new())), &["a:1"]), ["own:1 false", "a:1 true"]);
    }
}
