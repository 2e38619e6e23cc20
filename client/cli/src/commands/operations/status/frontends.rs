//! The frontends in the status: those that must respond, and those that the cluster knows.
//!
//! The cluster forgets a frontend that has shut down, so only asking it shows that it is missing.

use anyhow::Result;
use bazaar_protocol::{
    Address, ErrorKind,
    config::ClusterConfig,
    status::health::{Absence, FrontendReport, Overview, Process},
};
use bazaar_runtime::Caller;
use serde::Serialize;
use tokio::net::lookup_host;

use crate::{
    api::{
        admin::ready,
        health::{absence, reason, settled},
    },
    commands::operations::setup::LISTEN_ENVIRONMENT,
    context::Context,
    local_cluster::{LocalCluster, Name},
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

/// The frontends that a command must ask.
#[derive(Debug, Clone)]
pub(crate) struct Frontends {
    /// Never empty. The order gives the frontends their names.
    pub(crate) urls: Vec<String>,
    /// Whether the first URL is only the default, so that this host may have no frontend.
    pub(crate) is_first_guessed: bool,
}

impl Frontends {
    /// Lists all frontends of a cluster from `bazaar setup` or of the `local` one, then the command's own, and then `more`.
    pub(crate) async fn of(
        context: &Context,
        config: &ClusterConfig,
        local: Option<&LocalCluster>,
        more: &[String],
    ) -> Result<Self> {
        // The bundles give each replica's host a frontend. The command may run with the operator's, or on such a host.
        let is_from_setup = context.has_bundle || context.config_path().with_file_name(LISTEN_ENVIRONMENT).exists();
        let url_on = |host| context.frontend.caller().url(Address::new(host, config.frontend.public.port()), "");
        let mut urls = match local {
            _ if is_from_setup => config.replicas.iter().map(|replica| url_on(replica.service.host())).collect(),
            Some(local) => local.frontend_urls(config).await?,
            None => Vec::new(),
        };
        let is_first_guessed = urls.is_empty() && context.is_default_url;
        let own = (urls.is_empty() || !context.is_default_url).then(|| context.frontend.url());
        for url in own.into_iter().chain(more.iter().map(String::as_str)) {
            if !urls.iter().any(|listed| listed == url) {
                urls.push(url.to_owned());
            }
        }
        Ok(Self { urls, is_first_guessed })
    }
}

/// A frontend that was asked directly.
pub(super) struct Asked {
    url: String,
    /// What the URL resolves to. The cluster knows its frontends only by IP address.
    addresses: Vec<String>,
    /// Its response to `GET /readyz`.
    response: Result<(), Failure>,
}

impl Asked {
    pub(super) async fn ask(caller: &Caller, url: String) -> Self {
        let (response, found) = tokio::join!(settled(|| ready(caller, &url)), lookup_host(address_of(&url)));
        let addresses = found.into_iter().flatten().map(|address| address.to_string()).collect();
        Self { url, addresses, response }
    }

    /// Whether this is the frontend of a `report` from the cluster.
    pub(super) fn is(&self, report: &FrontendReport, caller: &Caller) -> bool {
        self.addresses.contains(&report.address) || self.url == caller.url(&report.address, "")
    }
}

fn address_of(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

/// Returns one row for each frontend. `known` has the frontends that the replicas and the catalog report. One that was
/// also `asked` gets a single row.
pub(super) fn rows(
    caller: &Caller,
    is_first_guessed: bool,
    asked: Vec<Asked>,
    mut known: Vec<FrontendReport>,
    overview: &Overview,
) -> Vec<FrontendRow> {
    let leader = overview.ready_leader().map(|leader| leader.id);
    let mut rows: Vec<FrontendRow> = Vec::new();
    let is_asked = |report: &FrontendReport| asked.iter().any(|frontend| frontend.is(report, caller));
    let others_work = known.iter().any(|report| report.accepts_trades && !is_asked(report));
    for (index, frontend) in asked.into_iter().enumerate() {
        // Another name of the same frontend, such as `localhost`, needs no row of its own.
        if frontend.response.is_ok() && rows.iter().any(|row| frontend.is(&row.report, caller)) {
            continue;
        }
        let position = known.iter().position(|report| frontend.is(report, caller));
        let Asked { url, response, .. } = frontend;
        let absence = response.as_ref().err().and_then(|failure| absence(failure, false));
        let mut report = match position {
            Some(position) => known.remove(position),
            // The URL works but is unknown, so it is a load balancer, or an alias of a frontend that has its own
            // row. It gets no row.
            None if response.is_ok() && others_work => continue,
            // Nothing usable runs at the guessed URL, and the frontends run on other hosts. The guess gets no row.
            None if index == 0 && is_first_guessed && absence.is_some() && !known.is_empty() => continue,
            None => FrontendReport { address: address_of(&url).to_owned(), ..FrontendReport::default() },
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
    use bazaar_protocol::{
        ApiError,
        api::{Health, Role},
        status::health::ReplicaReport,
    };

    use super::*;

    /// The name, the address and the verdict of each row. `asked` has each URL's address and whether it responds.
    fn shown(caller: &Caller, is_first_guessed: bool, asked: &[(&str, bool)], known: &[&str]) -> Vec<String> {
        let asked = asked.iter().map(|(address, responds)| Asked {
            url: format!("http://{address}"),
            addresses: vec![address.replace("name-of-", "")],
            response: if *responds { Ok(()) } else { Err(Failure::Refused(String::new())) },
        });
        let known = known.iter().map(|address| FrontendReport::new(address, None)).collect();
        let rows = rows(caller, is_first_guessed, asked.collect(), known, &Overview::new(Vec::new()));
        rows.iter().map(|row| format!("{} {} {}", row.name, row.report.address, row.report.accepts_trades)).collect()
    }

    #[test]
    fn a_host_needs_no_frontend_of_its_own() {
        let shown = |is_guessed, responds, known| shown(&Caller::new(), is_guessed, &[("own:1", responds)], known);
        assert_eq!(shown(true, false, &["a:1"]), ["frontend a:1 true"]);
        assert_eq!(shown(false, true, &["a:1"]), ["frontend a:1 true"]);
        assert_eq!(shown(true, false, &[]), ["frontend own:1 false"]);
        assert_eq!(shown(true, false, &["a:1", "own:1"]), ["frontend own:1 false", "frontend-2 a:1 true"]);
        assert_eq!(shown(false, false, &["a:1"]), ["frontend own:1 false", "frontend-2 a:1 true"]);
    }

    #[test]
    fn a_frontend_keeps_its_one_row_under_a_host_name_or_a_public_address() {
        let caller = Caller::new().with_public_hosts([("b".to_owned(), "public".to_owned())].into());
        let asked = [("name-of-a:1", true), ("public:1", true), ("name-of-c:1", false)];
        let [a, b] = ["frontend a:1 true", "frontend-2 b:1 true"];
        assert_eq!(shown(&caller, false, &asked, &["a:1", "b:1"]), [a, b, "frontend-3 name-of-c:1 false"]);
        assert_eq!(shown(&caller, false, &asked, &["a:1", "b:1", "c:1"]), [a, b, "frontend-3 c:1 false"]);
        assert_eq!(shown(&caller, false, &[("a:1", true), ("name-of-a:1", true)], &["a:1"]), [a]);
    }

    #[test]
    fn only_the_guessed_url_may_be_unused_and_only_a_working_frontend_explains_an_unknown_one() {
        let caller = Caller::new();
        let down = [("own:1", false), ("named:1", false)];
        assert_eq!(shown(&caller, true, &down, &["a:1"]), ["frontend named:1 false", "frontend-2 a:1 true"]);
        let up = [("a:1", true), ("b:1", true)];
        assert_eq!(shown(&caller, false, &up, &["a:1"]), ["frontend a:1 true", "frontend-2 b:1 true"]);
        let broken = [("a:1", true), ("name-of-a:1", false)];
        assert_eq!(shown(&caller, false, &broken, &["a:1"]), ["frontend a:1 true", "frontend-2 name-of-a:1 false"]);
        let asked = Asked { url: "http://b:1".into(), addresses: Vec::new(), response: Ok(()) };
        let known = vec![FrontendReport::new("a:1", Some("down".into()))];
        assert_eq!(rows(&caller, false, vec![asked], known, &Overview::new(Vec::new())).len(), 2);
    }

    #[test]
    fn the_response_of_a_frontend_says_what_it_lacks_and_whether_it_trades() {
        use ErrorKind::*;
        let leader = Health { ready: true, cluster_id: "own".parse().ok(), ..Health::new(3, Role::Leader) };
        let overview = Overview::new(vec![ReplicaReport { id: 3, health: Ok(leader) }]);
        let report = |kind, cluster: &str, known: &str| {
            let error = ApiError { cluster_id: cluster.parse().ok(), ..ApiError::new(kind, "why") };
            let asked = Asked { url: "http://a:1".into(), addresses: Vec::new(), response: Err(Failure::Api(error)) };
            rows(&Caller::new(), true, vec![asked], vec![FrontendReport::new(known, None)], &overview).remove(0).report
        };
        for (kind, cluster, problem, other_end, trades) in [
            (CatalogUnavailable, "own", "why", Some(Process::Catalog), true),
            (NoQuorum, "own", "cannot trade through replica 3: why", Some(Process::Replica(3)), false),
            (NoLeader, "other", "it belongs to another cluster", None, false),
            // This says nothing about the frontend, so the report of the replicas stands.
            (Forbidden, "own", "not permitted", None, true),
        ] {
            let found = report(kind, cluster, "a:1");
            assert!(found.problem.as_ref().unwrap().starts_with(problem), "{found:?}");
            let expected = (other_end.into_iter().collect(), trades, cluster == "other");
            assert_eq!((found.other_ends, found.accepts_trades, found.is_foreign), expected, "{kind}");
        }
        assert_eq!(report(NoLeader, "own", "b:1").address, "a:1", "something runs at the guessed URL");
    }
}
