//! Which replies of the catalog release entries. The test plays the catalog, over a real link.

use bazaar_protocol::internal::{CatalogHello, CatalogToReplica, PublishBatch, PublishReply, ReplicaToCatalog};
use bazaar_server::{
    CallError,
    link::{Dialer, Link},
    security::tls::{self, Connector},
};

use super::*;

struct FakeCatalog<'a> {
    cluster: &'a Cluster,
    link: Link<CatalogToReplica, ReplicaToCatalog>,
}

impl<'a> FakeCatalog<'a> {
    /// Connects as a catalog whose copy is at the log index `position`.
    async fn connect(cluster: &'a Cluster, incarnation: u64, position: u64) -> Result<Self, CallError> {
        let address = cluster.config.replica(LEADER).unwrap().service.to_string();
        let mut dialer =
            Dialer::new(Connector::default(), tls::Identity::Catalog, tls::Identity::Replica(LEADER), address);
        let mut catalog = Self { cluster, link: dialer.dial(CatalogHello { incarnation }, Some(CLUSTER)).await? };
        assert_eq!(catalog.next_batch().await, PublishBatch::empty());
        catalog.confirm(position);
        Ok(catalog)
    }

    /// The leader sends a batch only after it has handled the reply to the previous one.
    async fn next_batch(&mut self) -> PublishBatch {
        match in_time(self.link.receive()).await.expect("the link stays open").0 {
            ReplicaToCatalog::Batch { batch, .. } => batch,
            other => panic!("{other:?}"),
        }
    }

    fn confirm(&self, index: u64) {
        let checksum = self.cluster.state.checksum_at(index).unwrap();
        let reply = PublishReply { applied: index, exposed: index, checksum, needs_inventory: false };
        self.link.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
    }
}

/// Lets a second catalog try to connect, and checks that the leader refuses it.
async fn start_second_catalog(cluster: &Cluster) {
    let Err(CallError::Api(refused)) = FakeCatalog::connect(cluster, 2, 0).await else { panic!("not refused") };
    assert_eq!(refused.kind, ErrorKind::Overloaded);
    assert!(refused.message.contains("another catalog was connected"), "{refused}");
}

/// Frontends of the second catalog may still return the old quantity.
#[tokio::test]
async fn the_catalog_releases_nothing_while_a_second_one_is_running() {
    let cluster = Cluster::start(0).await;
    let mut catalog = FakeCatalog::connect(&cluster, 1, cluster.state.applied_index()).await.unwrap();
    let released = cluster.write(vec![buy(1)]).await.log_index;
    assert_eq!(catalog.next_batch().await.through, released);
    catalog.confirm(released);
    in_time(cluster.node.gate.pass(released)).await.unwrap();

    start_second_catalog(&cluster).await;
    for key in [2, 3] {
        let index = cluster.write(vec![buy(key)]).await.log_index;
        assert_eq!(catalog.next_batch().await.through, index);
        assert_eq!(cluster.node.gate.released(), released);
        catalog.confirm(index);
    }
}

/// The leader handles the catalog's messages in order, so a grant would arrive before the next batch.
#[tokio::test]
async fn the_catalog_gets_no_lease_while_a_second_one_is_running() {
    let cluster = Cluster::start(0).await;
    let mut catalog = FakeCatalog::connect(&cluster, 1, cluster.state.applied_index()).await.unwrap();
    let renew = CatalogToReplica::Renew { asked_at: Duration::ZERO };
    catalog.link.send(&renew, None);
    let (granted, _) = in_time(catalog.link.receive()).await.unwrap();
    assert!(matches!(granted, ReplicaToCatalog::Granted { .. }), "{granted:?}");

    start_second_catalog(&cluster).await;
    for key in 1..=3 {
        let index = cluster.write(vec![buy(key)]).await.log_index;
        assert_eq!(catalog.next_batch().await.through, index);
        catalog.link.send(&renew, None);
        catalog.confirm(index);
    }
}
