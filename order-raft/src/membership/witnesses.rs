//! Tells a first start from lost disks (ADR 0027).
//!
//! A replica with an empty data directory cannot know whether a cluster has run at its address. The catalog and running
//! frontends do know, and they name their cluster whenever they try to open a link.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use axum::extract::Request;
use bazaar_protocol::{ReplicaId, internal::ClientHello};
use bazaar_server::{link::Hello, security::tls::Identity};
use parking_lot::Mutex;

/// A process that is refused calls again within a second. One that stays away for this long has stopped.
const FORGET_AFTER: Duration = Duration::from_secs(3);

/// The cluster that a process has named, and when.
type Call = (Option<String>, Instant);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Witness {
    Catalog,
    Frontend,
}

/// The last call of each kind of process.
#[derive(Debug, Default)]
pub(crate) struct Witnesses(Mutex<BTreeMap<Witness, Call>>);

impl Witnesses {
    /// Records a request for a link to the replica `own`, whether that is accepted or not.
    pub(crate) fn note(&self, request: &Request, own: ReplicaId) {
        let Ok(hello) = Hello::<ClientHello>::of_any_cluster(request, Identity::Replica(own)) else { return };
        let witness = match hello.from {
            Identity::Catalog => Witness::Catalog,
            // A frontend that has just started knows nothing, and must not hide one that does.
            Identity::Frontend if hello.cluster.is_some() => Witness::Frontend,
            _ => return,
        };
        self.0.lock().insert(witness, (hello.cluster, Instant::now()));
    }

    pub(crate) fn hears(&self, witness: Witness) -> bool {
        self.0.lock().get(&witness).is_some_and(|(_, at)| at.elapsed() < FORGET_AFTER)
    }

    /// The cluster that a running process of this kind expects.
    pub(crate) fn expected_by(&self, witness: Witness) -> Option<String> {
        self.0.lock().get(&witness).filter(|(_, at)| at.elapsed() < FORGET_AFTER)?.0.clone()
    }

    /// The cluster that any running process expects.
    pub(crate) fn expected(&self) -> Option<String> {
        self.expected_by(Witness::Catalog).or_else(|| self.expected_by(Witness::Frontend))
    }
}
