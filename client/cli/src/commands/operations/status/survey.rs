//! Asks all processes of a cluster for their state.

use std::collections::{BTreeMap, BTreeSet};

use bazaar_protocol::{
    ReplicaId,
    api::{Health, MemberView, Role},
    config::ClusterConfig,
    status::{
        frontends::find,
        health::{ReplicaReport, newest_leader, voters},
    },
};
use bazaar_runtime::Caller;
use futures::future::{join_all, join4};

use super::{
    frontends::{self, FirstFrontend, FrontendRow},
    outage::{Outage, absence, settled},
};
use crate::{
    api::admin::{Replica, catalog_frontends, ready},
    context::Context,
    output::exit::Failure,
};

/// The responses of all processes. `replicas`, `reports`, `outages` and `digests` have one element for each replica, in
/// the same order.
pub(super) struct Survey {
    pub(super) replicas: Vec<Replica>,
    pub(super) reports: Vec<ReplicaReport>,
    /// What each replica's own response shows, before it is compared with the responses of the others.
    pub(super) outages: Vec<Option<Outage>>,
    /// Each replica's digest over the orders up to `digest_number`.
    pub(super) digests: Vec<Option<String>>,
    pub(super) digest_number: u64,
    pub(super) voters: BTreeSet<ReplicaId>,
    /// The members as the leader reports them. Empty if no ready leader responds.
    pub(super) members: Vec<MemberView>,
    /// Why the catalog is not ready, or `None` if it is ready.
    pub(super) catalog: Option<Failure>,
    pub(super) frontends: Vec<FrontendRow>,
}

impl Survey {
    /// Asks the replicas, the catalog, the frontend of `context`, and the frontends at the URLs in `more_frontends`.
    pub(super) async fn take(
        context: &Context,
        config: &ClusterConfig,
        first: FirstFrontend,
        more_frontends: &[String],
    ) -> Self {
        let caller = context.frontend.caller();
        let mut replicas = Replica::all(config, caller);
        let catalog_url = caller.url(&config.catalog.service, "");
        let catalog = settled(|| ready(caller, &catalog_url));
        let at_catalog = catalog_frontends(caller, &config.catalog.service);
        let urls = std::iter::once(context.frontend.url()).chain(more_frontends.iter().map(String::as_str));
        let ask = async |url: String| (url.clone(), settled(|| ready(caller, &url)).await);
        let asked = join_all(urls.map(|url| ask(url.to_owned())));
        let healths = replicas.iter().map(|replica| settled(|| replica.health()));
        let (mut healths, catalog, at_catalog, mut asked) = join4(join_all(healths), catalog, at_catalog, asked).await;
        let added = unconfigured(config, caller, &healths);
        healths.extend(join_all(added.iter().map(Replica::health)).await);
        replicas.extend(added);
        let members = members(&replicas, &healths).await;
        let outages: Vec<Option<Outage>> = healths.iter().map(Outage::of_replica).collect();
        let reports: Vec<ReplicaReport> =
            replicas.iter().zip(healths).map(|(replica, health)| report(replica.id, health)).collect();
        let voters = voters(&reports);
        let digest_number = digest_number(&reports, &voters);
        let digests = digests(&replicas, &reports, digest_number).await;

        let known = find(&reports, at_catalog.as_deref().ok());
        let is_refused = outages.contains(&Some(Outage::NotPermitted));
        let leader = newest_leader(&reports).filter(|leader| leader.ready).map(|leader| leader.id);
        if is_refused && leader.is_none() {
            // If a replica that rejects our credentials leads, only the frontends can say whether trades commit.
            let urls = known.iter().map(|frontend| caller.url(&frontend.address, ""));
            let others = join_all(urls.filter(|url| asked.iter().all(|(known, _)| known != url)).map(ask)).await;
            asked.extend(others);
        }
        let mut frontends = frontends::rows(caller, first, asked, known, leader);
        if first == FirstFrontend::Guessed && is_refused {
            // The replicas rejected our credentials, so we do not know where frontends should run. Do not report a
            // frontend as stopped only because none runs at the guessed URL.
            frontends.retain(|row| row.url != context.frontend.url() || row.outage != Some(Outage::Stopped));
        }
        Self { replicas, reports, outages, digests, digest_number, voters, members, catalog: catalog.err(), frontends }
    }

    /// Returns what the leader reports about a replica, if anything.
    pub(super) fn member(&self, id: ReplicaId) -> Option<&MemberView> {
        self.members.iter().rfind(|member| member.id == id)
    }
}

/// Returns the voters that the replicas know of but that are missing from the configuration. They were added after it
/// was written.
fn unconfigured(config: &ClusterConfig, caller: &Caller, healths: &[Result<Health, Failure>]) -> Vec<Replica> {
    let known = healths.iter().flatten().flat_map(|health| &health.voters);
    let by_id: BTreeMap<ReplicaId, Replica> = known
        .filter(|voter| config.replica(voter.id).is_err())
        .filter_map(|voter| Some((voter.id, Replica::of_voter(voter, caller)?)))
        .collect();
    by_id.into_values().collect()
}

/// Turns the response of replica `id` to a health request into the report from which the cluster's state is assessed.
fn report(id: ReplicaId, health: Result<Health, Failure>) -> ReplicaReport {
    ReplicaReport { id, health: health.map_err(|failure| absence(&failure)), leads_for: None }
}

/// Asks a ready leader for the members and their lag. Returns an empty list if there is none, or if the request fails.
async fn members(replicas: &[Replica], healths: &[Result<Health, Failure>]) -> Vec<MemberView> {
    let leads = |health: &Result<Health, Failure>| {
        health.as_ref().is_ok_and(|health| health.role == Role::Leader && health.ready)
    };
    let Some((leader, _)) = replicas.iter().zip(healths).find(|(_, health)| leads(health)) else { return Vec::new() };
    leader.members().await.map(|members| members.members).unwrap_or_default()
}

/// Returns the number of orders that all responding voters have, so that their digests can be compared. Ignores voters
/// without orders, because a digest over no orders would say nothing about the other voters.
pub(super) fn digest_number(reports: &[ReplicaReport], voters: &BTreeSet<ReplicaId>) -> u64 {
    let voting = reports.iter().filter(|report| voters.contains(&report.id));
    voting
        .filter_map(|report| Some(report.health.as_ref().ok()?.orders))
        .filter(|orders| *orders > 0)
        .min()
        .unwrap_or(0)
}

/// Asks each replica that has responded for its digest over the orders up to `number`.
async fn digests(replicas: &[Replica], reports: &[ReplicaReport], number: u64) -> Vec<Option<String>> {
    let digests = replicas.iter().zip(reports).map(async |(replica, report)| match report.health {
        Ok(_) => replica.digest(number).await.ok().map(|view| view.digest),
        Err(_) => None,
    });
    join_all(digests).await
}
