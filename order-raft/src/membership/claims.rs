//! Distinguishes a cluster's first start from a start after all its disks were lost (ADR 0027).
//!
//! A replica with an empty data directory cannot know whether a cluster has run at its address. The catalog and running
//! frontends do know, and they identify their cluster whenever they try to open a link.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use axum::extract::Request;
use bazaar_protocol::{ClusterId, ReplicaId, internal::ClientHello};
use bazaar_runtime::{link::Hello, security::tls::Identity};
use parking_lot::Mutex;

/// How long a call is remembered. A process whose link is refused retries within a second, so one that is silent for
/// this long has stopped.
const FORGET_AFTER: Duration = Duration::from_secs(3);

/// A link request.
#[derive(Debug)]
struct Call {
    /// The cluster that the process claimed.
    cluster: Option<ClusterId>,
    at: Instant,
}

/// A kind of process that may remember an earlier cluster at this replica's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claimant {
    Catalog,
    Frontend,
}

/// Remembers which cluster the catalog and the frontends claimed when they last tried to open a link to this replica.
#[derive(Debug, Default)]
pub(crate) struct ClusterClaims(Mutex<BTreeMap<Claimant, Call>>);

impl ClusterClaims {
    /// Records which cluster a link request claims, whether the link is then accepted or not. `own` is this replica's
    /// number; requests for another replica are ignored.
    pub(crate) fn note(&self, request: &Request, own: ReplicaId) {
        let Ok(hello) = Hello::<ClientHello>::of_any_cluster(request, Identity::Replica(own)) else { return };
        let claimant = match hello.from {
            Identity::Catalog => Claimant::Catalog,
            // A frontend that has just started claims no cluster. Ignore it, or it would overwrite the record of a
            // frontend that does claim one.
            Identity::Frontend if hello.cluster.is_some() => Claimant::Frontend,
            _ => return,
        };
        self.0.lock().insert(claimant, Call { cluster: hello.cluster, at: Instant::now() });
    }

    /// Whether a process of this kind has requested a link within the last few seconds.
    pub(crate) fn hears(&self, claimant: Claimant) -> bool {
        self.0.lock().get(&claimant).is_some_and(|call| call.at.elapsed() < FORGET_AFTER)
    }

    /// The cluster that a process of this kind has claimed within the last few seconds, if any.
    pub(crate) fn expected_by(&self, claimant: Claimant) -> Option<ClusterId> {
        self.0.lock().get(&claimant).filter(|call| call.at.elapsed() < FORGET_AFTER)?.cluster.clone()
    }

    /// The cluster recently claimed by the catalog, or else by a frontend.
    pub(crate) fn expected(&self) -> Option<ClusterId> {
        self.expected_by(Claimant::Catalog).or_else(|| self.expected_by(Claimant::Frontend))
    }
}

/// The cluster that a running replica belongs to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnCluster<'a> {
    pub(crate) id: &'a ClusterId,
    /// Whether it has no stocks.
    pub(crate) is_empty: bool,
    /// Whether a catalog of this cluster has connected to the replica.
    pub(crate) has_catalog: bool,
}

impl OwnCluster<'_> {
    /// Whether this cluster has accidentally taken the place of the one that a catalog has `claimed`. That happens in
    /// two ways: an empty cluster was created while the catalog was down, or replicas were started from their old
    /// directories after a restore.
    pub(crate) fn has_displaced(self, claimed: &ClusterId) -> bool {
        // If this cluster has its own catalog, the other catalog merely has wrong addresses.
        if claimed == self.id || self.has_catalog {
            return false;
        }
        self.is_empty || claimed.is_restored_after(self.id)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::{Router, http::StatusCode, routing::get};
    use bazaar_protocol::internal::Protocol;
    use bazaar_runtime::{HttpLimits, link::Dialer, security::tls::Connector, serve};
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{
        membership::{bootstrap, identity},
        node::tests::in_time,
    };

    #[test]
    fn only_an_empty_or_superseded_cluster_yields_to_the_claim_of_a_catalog() {
        let used = OwnCluster { id: &"a".parse().unwrap(), is_empty: false, has_catalog: false };
        let empty = OwnCluster { is_empty: true, ..used };
        for (situation, own, claimed, yields) in [
            ("a first start", empty, "a", false),
            ("all disks were lost", empty, "b", true),
            ("a foreign catalog", used, "b", false),
            ("old directories after a restore", used, "restored-1", true),
            (
                "a catalog from before the restore",
                OwnCluster { id: &"restored-2".parse().unwrap(), ..used },
                "restored-1",
                false,
            ),
            ("a foreign catalog beside its own", OwnCluster { has_catalog: true, ..used }, "restored-1", false),
        ] {
            assert_eq!(own.has_displaced(&claimed.parse().unwrap()), yields, "{situation}");
        }
    }

    #[test]
    fn a_claim_counts_for_a_few_seconds_and_the_catalogs_comes_first() {
        let claims = ClusterClaims::default();
        let call = |claimant, cluster: &str, at| {
            claims.0.lock().insert(claimant, Call { cluster: cluster.parse().ok(), at });
            (claims.hears(claimant), claims.expected().map(|cluster| cluster.to_string()))
        };
        let recent = Instant::now() + Duration::from_secs(3_600);
        let old = Instant::now() - FORGET_AFTER;
        assert_eq!(call(Claimant::Frontend, "a", recent), (true, Some("a".into())));
        assert_eq!(call(Claimant::Catalog, "b", recent), (true, Some("b".into())));
        assert_eq!(call(Claimant::Catalog, "b", old), (false, Some("a".into())));
        assert_eq!(call(Claimant::Frontend, "a", old), (false, None));
        let retrying = Instant::now() - FORGET_AFTER / 2;
        let remembered = call(Claimant::Frontend, "a", retrying);
        assert!(remembered == (true, Some("a".into())) || retrying.elapsed() >= FORGET_AFTER, "{remembered:?}");
    }

    #[tokio::test]
    async fn a_bootstrap_learns_who_has_asked_for_a_link_and_for_which_cluster() {
        let claims = Arc::new(ClusterClaims::default());
        let noting = Arc::clone(&claims);
        let refuse = async move |request: Request| {
            noting.note(&request, 2);
            StatusCode::NOT_FOUND
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let routes = Router::new().route(ClientHello::PATH, get(refuse));
        tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
        let directory = tempfile::tempdir().unwrap();
        let waiting = identity::Identity::establish(directory.path(), 2).unwrap();
        for (from, cluster, expected, hears_catalog) in [
            (Identity::Frontend, Some("a"), "a", false),
            // Another frontend has just started.
            (Identity::Frontend, None, "a", false),
            (Identity::Catalog, Some("b"), "b", true),
        ] {
            let mut dialer = Dialer::new(Connector::default(), from, Identity::Replica(2), address.clone());
            let cluster = cluster.map(|cluster| cluster.parse().unwrap());
            let hello = ClientHello { wants_status: false };
            // On a slow machine, an attempt may time out before the listener has seen it.
            let dialing = async {
                while !dialer
                    .dial(hello, cluster.as_ref())
                    .await
                    .map(drop)
                    .unwrap_err()
                    .to_string()
                    .contains("status 404")
                {}
            };
            in_time(dialing).await;
            // The calls must not be forgotten on a slow machine.
            claims.0.lock().values_mut().for_each(|call| call.at += Duration::from_secs(3_600));
            let view = bootstrap::view(&waiting, &claims);
            assert_eq!((view.expected_cluster_id, view.hears_catalog), (expected.parse().ok(), hears_catalog));
        }
    }
}
