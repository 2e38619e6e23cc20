//! The releases of the frontends and the catalog, which limit the cluster version (ADR 0012).
//!
//! They decode the replicas' replies, so the version must not rise while an older one runs. Unlike replicas, they are
//! not members, so a replica knows only those that it has heard recently. One that returns too late is refused.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bazaar_shop::version::{self, ClusterVersion};
use parking_lot::Mutex;

/// How long a silent process still counts. That is several health checks, and enough for a reconnect or a restart.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// When a process with each binary version was last heard.
pub(crate) struct ClientVersions(Mutex<BTreeMap<ClusterVersion, Instant>>);

impl ClientVersions {
    /// A replica that has just started has heard nobody yet, so it assumes the oldest release.
    pub(crate) fn new(now: Instant) -> Self {
        Self(Mutex::new([(version::FIRST, now)].into()))
    }

    /// Records a process whose binary supports the versions up to `binary`.
    pub(crate) fn heard(&self, binary: ClusterVersion, now: Instant) {
        self.0.lock().insert(binary, now);
    }

    /// The lowest binary version among the processes heard recently, if any.
    pub(crate) fn lowest(&self, now: Instant) -> Option<ClusterVersion> {
        self.0.lock().iter().find(|(_, heard)| now - **heard < REMEMBERED_FOR).map(|(version, _)| *version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_process_holds_the_version_back_until_it_is_gone() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let versions = ClientVersions::new(start);
        versions.heard(2, at(5));
        versions.heard(3, at(9));
        assert_eq!([9, 10, 15, 19].map(|second| versions.lowest(at(second))), [Some(1), Some(2), Some(3), None]);
    }
}
