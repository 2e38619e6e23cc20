//! Asks all processes of a cluster for their state.

use std::collections::BTreeMap;

use bazaar_protocol::{
    ReplicaId,
    api::MemberView,
    config::ClusterConfig,
    status::{
        frontends::find,
        health::{Absence, CatalogProblem, Overview, Process},
    },
};
use bazaar_runtime::Caller;
use futures::future::{join_all, join4};
use tokio::time::timeout;

use super::frontends::{self, Asked, FrontendRow, Frontends};
use crate::{
    api::{
        admin::{LOOK_TIMEOUT, Replica, catalog_frontends, ready},
        health::{self, absence, reason, settled},
    },
    context::Context,
    local_cluster::{LocalCluster, LocalProcess, Name},
};

/// The responses of all processes. `replicas`, `digests` and the overview's reports are in the same order.
pub(super) struct Survey {
    pub(super) replicas: Vec<Replica>,
    pub(super) overview: Overview,
    /// Each replica's digest over the orders up to `digest_number`.
    pub(super) digests: Vec<Option<String>>,
    pub(super) digest_number: u64,
    /// The members as the leader reports them. Empty if no ready leader responds.
    pub(super) members: Vec<MemberView>,
    /// Why the catalog is not ready, or `None` if it is ready.
    pub(super) catalog: Option<CatalogProblem>,
    pub(super) frontends: Vec<FrontendRow>,
    /// Empty unless the cluster is local.
    pub(super) processes: Vec<LocalProcess>,
}

impl Survey {
    /// Asks the replicas, the catalog and the frontends.
    pub(super) async fn take(
        context: &Context,
        config: &ClusterConfig,
        local: Option<&LocalCluster>,
        Frontends { urls, is_first_guessed }: &Frontends,
    ) -> Self {
        let caller = context.frontend.caller();
        let processes = if let Some(local) = local { local.processes(config).await } else { Vec::new() };
        let is_paused = |name| processes.iter().any(|it| it.name == name && it.paused);
        let mut replicas = Replica::all(config, caller);
        replicas.iter_mut().for_each(|replica| replica.is_paused = is_paused(Name::Replica(replica.id)));
        let catalog_url = caller.url(&config.catalog.service, "");
        let catalog = settled(|| ready(caller, &catalog_url));
        let at_catalog = catalog_frontends(caller, &config.catalog.service);
        let ask = |url| Asked::ask(caller, url);
        let asked = join_all(urls.iter().cloned().map(ask));
        let (configured, catalog, at_catalog, mut asked) =
            join4(health::overview(&replicas), catalog, at_catalog, asked).await;
        let catalog = catalog.err().map(|failure| match absence(&failure, is_paused(Name::Catalog)) {
            Some(why) => CatalogProblem::Absent(why),
            None => CatalogProblem::NotReady(reason(&failure)),
        });
        let added = unconfigured(config, caller, &configured);
        let overview = Overview::new([configured.reports(), health::overview(&added).await.reports()].concat());
        replicas.extend(added);
        let leader = overview.ready_leader().map(|leader| leader.id);
        let members = match replicas.iter().find(|replica| Some(replica.id) == leader) {
            Some(leader) => leader.members().await.map(|list| list.members).unwrap_or_default(),
            None => Vec::new(),
        };
        let digest_number = digest_number(&overview);
        let digests = digests(&replicas, &overview, digest_number).await;

        let known = find(&overview, at_catalog.as_deref().ok());
        let is_refused = overview.reports().iter().any(|report| matches!(report.health, Err(Absence::Denied(_))));
        if is_refused && leader.is_none() {
            // If a replica that rejects our credentials leads, only the frontends can say whether trades commit.
            let others = known.iter().filter(|report| !asked.iter().any(|frontend| frontend.is(report, caller)));
            let others = join_all(others.map(|report| ask(caller.url(&report.address, "")))).await;
            asked.extend(others);
        }
        let mut frontends = frontends::rows(caller, *is_first_guessed, asked, known, &overview);
        if *is_first_guessed && is_refused {
            // The replicas rejected our credentials, so we do not know where frontends should run. Do not report a
            // frontend as stopped only because none runs at the guessed URL.
            frontends.retain(|row| row.url != urls[0] || !matches!(row.report.absence, Some(Absence::Down(_))));
        }
        for row in frontends.iter_mut().filter(|row| row.report.absence.is_some() && is_paused(row.name)) {
            row.report.absence = Some(Absence::Paused);
        }
        Self { replicas, overview, digests, digest_number, members, catalog, frontends, processes }
    }

    /// The name of a process in the table, which is also its name for `bazaar cluster`.
    pub(super) fn name(&self, process: &Process) -> Name {
        match process {
            Process::Replica(id) => Name::Replica(*id),
            Process::Catalog => Name::Catalog,
            Process::Frontend(address) => self
                .frontends
                .iter()
                .find(|row| row.report.address == *address)
                .map_or(Name::Frontend(1), |row| row.name),
        }
    }

    /// Returns what the leader reports about a replica, if anything.
    pub(super) fn member(&self, id: ReplicaId) -> Option<&MemberView> {
        MemberView::of_replica(&self.members, id)
    }
}

/// Returns the voters that the replicas know of but that are missing from the configuration. They were added after it
/// was written.
fn unconfigured(config: &ClusterConfig, caller: &Caller, overview: &Overview) -> Vec<Replica> {
    let known = overview.healths().flat_map(|health| &health.voters);
    let by_id: BTreeMap<ReplicaId, Replica> = known
        .filter(|voter| config.replica(voter.id).is_err())
        .filter_map(|voter| Some((voter.id, Replica::of_voter(voter, caller)?)))
        .collect();
    by_id.into_values().collect()
}

/// Returns the number of orders that all responding voters have, so that their digests can be compared. Ignores voters
/// without orders, because a digest over no orders would say nothing about the other voters.
pub(super) fn digest_number(overview: &Overview) -> u64 {
    let voting = overview.healths().filter(|health| overview.voters().contains(&health.id));
    voting.map(|health| health.orders).filter(|orders| *orders > 0).min().unwrap_or(0)
}

/// Asks each replica that has responded for its digest over the orders up to `number`. That may read its disk, and the
/// status must not wait long for one that hangs.
async fn digests(replicas: &[Replica], overview: &Overview, number: u64) -> Vec<Option<String>> {
    let digests = replicas.iter().zip(overview.reports()).map(async |(replica, report)| match report.health {
        Ok(_) => Some(timeout(LOOK_TIMEOUT, replica.digest(number)).await.ok()?.ok()?.digest),
        Err(_) => None,
    });
    join_all(digests).await
}
