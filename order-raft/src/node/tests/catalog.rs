//! Which catalog replies release entries. The test acts as the catalog over a real link.

use bazaar_protocol::{
    LogPosition,
    internal::{Announcement, CatalogHello, CatalogToReplica, PublishBatch, PublishReply, ReplicaToCatalog},
};
use bazaar_runtime::{
    CallError,
    link::{Dialer, Link},
    security::tls::{self, Connector},
};
use bazaar_shop::limits::BASKET_LINES_MAX;

use super::*;
use crate::{
    catalog_sync::announcer::ANNOUNCEMENTS_MAX,
    metrics::{self, tests::events_of},
};

struct FakeCatalog<'a> {
    cluster: &'a Cluster,
    link: Link<CatalogToReplica, ReplicaToCatalog>,
}

impl<'a> FakeCatalog<'a> {
    /// Returns once the leader has asked for the catalog's position.
    async fn dial(cluster: &'a Cluster, incarnation: u64) -> Result<Self, CallError> {
        let address = cluster.config.replica(LEADER).unwrap().service.to_string();
        let mut dialer =
            Dialer::new(Connector::default(), tls::Identity::Catalog, tls::Identity::Replica(LEADER), address);
        let mut catalog =
            Self { cluster, link: dialer.dial(CatalogHello { incarnation }, Some(&CLUSTER.parse().unwrap())).await? };
        assert_eq!(catalog.next_batch().await, PublishBatch::empty());
        Ok(catalog)
    }

    /// Connects as a catalog whose copy is at log index `position`.
    async fn connect(cluster: &'a Cluster, incarnation: u64, position: u64) -> Result<Self, CallError> {
        let mut catalog = Self::dial(cluster, incarnation).await?;
        catalog.confirm(position);
        let first = Announcement {
            entry: LogPosition { term: cluster.node.status().term, index: position },
            stocks: Vec::new(),
        };
        assert_eq!(catalog.receive().await, ReplicaToCatalog::Announce(first), "this ends those of earlier leaders");
        Ok(catalog)
    }

    /// The leader sends a batch only after it has handled the reply to the previous one.
    async fn next_batch(&mut self) -> PublishBatch {
        loop {
            match self.receive().await {
                ReplicaToCatalog::Batch { batch, .. } => return batch,
                ReplicaToCatalog::Announce(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    async fn receive(&mut self) -> ReplicaToCatalog {
        in_time(self.link.receive()).await.expect("the link stays open").0
    }

    /// Waits until the leader has handled all earlier messages, and returns what it has announced in the meantime.
    async fn settle(&mut self) -> Vec<Announcement> {
        self.link.send(&CatalogToReplica::Renew { asked_at: Duration::ZERO }, None);
        let mut announcements = Vec::new();
        loop {
            match self.receive().await {
                ReplicaToCatalog::Granted { .. } => return announcements,
                ReplicaToCatalog::Announce(announcement) => announcements.push(announcement),
                _ => {}
            }
        }
    }

    /// Appends an entry that the only follower has not stored yet. Returns its announcement, if any.
    ///
    /// This bypasses the proposer, which times commits, so the leader always considers announcing worthwhile.
    async fn append(&mut self, operations: Vec<Operation>) -> Option<Announcement> {
        let node = &self.cluster.node;
        self.cluster.followers[0].respond_to(RespondsTo::Heartbeats);
        let before = self.cluster.replica.log.bounds().last;
        let command = LogCommand::encode(&Command { time: node.clock.now(), ..Command::new(operations) });
        let raft = node.view.raft.clone();
        tokio::spawn(async move { raft.client_write(command).await });
        wait_until("the entry is appended", || self.cluster.replica.log.bounds().last > before).await;
        self.settle().await.pop()
    }

    async fn confirm_announcement(&mut self, announcement: &Announcement) {
        self.link.send(&CatalogToReplica::Confirmed(announcement.clone()), None);
        self.settle().await;
    }

    /// Lets all appended entries be committed and applied. Returns the released index.
    async fn commit(&mut self) -> u64 {
        self.cluster.commit().await;
        self.settle().await;
        self.cluster.node.gate.released()
    }

    fn confirm(&self, index: u64) {
        let checksum = self.cluster.state.checksum_at(index).unwrap();
        let reply = PublishReply { applied: index, exposed: index, checksum, needs_inventory: false };
        self.link.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
    }
}

impl Cluster {
    async fn commit(&self) {
        self.followers[0].respond_to(RespondsTo::All);
        wait_until("all entries are applied", || self.state.last_applied() == self.replica.log.bounds().last).await;
    }
}

/// Checks that the leader rejects a connection from a second catalog.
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
    let refused = events_of(&metrics::REFUSED_LEASES);
    for key in 1..=3 {
        let index = cluster.write(vec![buy(key)]).await.log_index;
        assert_eq!(catalog.next_batch().await.through, index);
        catalog.link.send(&renew, None);
        catalog.confirm(index);
    }
    assert!(events_of(&metrics::REFUSED_LEASES) > refused);
}

#[tokio::test]
async fn an_entry_is_released_without_its_publication_once_it_and_all_before_it_are_confirmed() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let first = catalog.append(vec![buy(1)]).await.unwrap();
    assert_eq!((first.entry.index, &first.stocks), (start + 1, &vec!["A".parse().unwrap()]));
    let second = catalog.append(vec![buy(2)]).await.unwrap();
    let rejected = catalog.append(vec![trade("many", "A", Side::Buy, 2_000_000).into()]).await.unwrap();
    assert_eq!(rejected.stocks, [], "the stock stays cached");
    catalog.confirm_announcement(&second).await;
    assert_eq!(catalog.commit().await, start);
    catalog.confirm_announcement(&first).await;
    assert_eq!(cluster.node.gate.released(), start + 2);
    catalog.confirm_announcement(&rejected).await;
    assert_eq!((cluster.node.gate.released(), cluster.node.gate.catalog_exposed()), (start + 3, start));
}

#[tokio::test]
async fn each_stage_of_a_trade_is_recorded_in_its_own_metric() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let stages = [
        &metrics::PROPOSE_SECONDS,
        &metrics::LOG_APPEND_SECONDS,
        &metrics::LOG_FSYNC_SECONDS,
        &metrics::LOG_FSYNCS,
        &metrics::LOG_WRITES_PER_FSYNC,
        &metrics::REPLICATE_SECONDS,
        &metrics::APPLY_SECONDS,
        &metrics::PUBLISH_SECONDS,
        &metrics::RELEASE_SECONDS,
    ];
    let before = stages.map(events_of);
    let exposing = async {
        let through = catalog.next_batch().await.through;
        catalog.confirm(through);
    };
    let (response, ()) = tokio::join!(in_time(cluster.node.submit(vec![buy(1)])), exposing);
    response.unwrap();
    for (stage, before) in stages.into_iter().zip(before) {
        wait_until(&format!("{} grows", stage.name), || events_of(stage) > before).await;
    }
}

#[tokio::test]
async fn an_entry_that_changes_more_than_was_announced_waits_for_its_publication() {
    for announced in [0, 1, BASKET_LINES_MAX] {
        let cluster = Cluster::start(1).await;
        let names = Vec::from_iter((0..announced).map(|number| format!("S{number}")));
        let start = cluster.write(names.iter().map(|name| listing(name, 1).into()).collect()).await.log_index;
        let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
        let buys = names.iter().map(|name| trade(name, name, Side::Buy, 1).into());
        let announcement = catalog.append(buys.chain([listing("Z", 1).into()]).collect()).await.unwrap();
        assert_eq!(announcement.stocks.len(), announced);
        catalog.confirm_announcement(&announcement).await;
        assert_eq!(catalog.commit().await, start, "with {announced} announced stocks");
        catalog.confirm(start + 1);
        in_time(cluster.node.gate.pass(start + 1)).await.unwrap();
    }
}

/// The catalog may have restarted in between, and would then show the old quantity.
#[tokio::test]
async fn a_confirmation_does_not_outlast_its_link() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let announcement = catalog.append(vec![buy(1)]).await.unwrap();
    catalog.confirm_announcement(&announcement).await;
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    assert_eq!(catalog.commit().await, start);
}

/// On a new link, the leader speculates again and may predict different stocks. The catalog keeps the first prediction.
#[tokio::test]
async fn a_confirmation_does_not_count_for_another_guess_about_its_entry() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let announcement = catalog.append(vec![buy(1)]).await.unwrap();
    catalog.confirm_announcement(&Announcement { stocks: Vec::new(), ..announcement }).await;
    assert_eq!(catalog.commit().await, start);
}

#[tokio::test]
async fn a_confirmation_releases_nothing_while_a_second_catalog_is_running() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let announcement = catalog.append(vec![buy(1)]).await.unwrap();
    catalog.confirm_announcement(&announcement).await;
    start_second_catalog(&cluster).await;
    cluster.commit().await;
    catalog.next_batch().await;
    assert_eq!(cluster.node.gate.released(), start);
}

/// Raft applies the successor's entry before the publish task learns that the term has ended.
#[tokio::test]
async fn a_confirmation_does_not_count_for_another_entry_at_its_index() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let announcement = catalog.append(vec![buy(1)]).await.unwrap();
    catalog.confirm_announcement(&announcement).await;
    let mut entry = cluster.replica.log.entries(Some(start), 1).unwrap().remove(0);
    entry.log_id.leader_id.term += 1;
    cluster.state.apply_next(&entry).await.unwrap();
    catalog.next_batch().await;
    assert_eq!(cluster.node.gate.released(), start);
}

#[tokio::test]
async fn entries_beyond_the_limit_of_announcements_wait_for_their_publication() {
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    for key in 0..ANNOUNCEMENTS_MAX {
        let announcement = catalog.append(vec![buy(key)]).await.unwrap();
        catalog.confirm_announcement(&announcement).await;
        assert_eq!(catalog.commit().await, announcement.entry.index);
    }
    let last = start + ANNOUNCEMENTS_MAX as u64 + 1;
    assert_eq!(catalog.append(vec![buy("last")]).await, None);
    assert_eq!(catalog.commit().await, last - 1);
    catalog.confirm(last);
    in_time(cluster.node.gate.pass(last)).await.unwrap();
    assert!(catalog.append(vec![buy("next")]).await.is_some());
}

#[tokio::test]
async fn a_catalog_whose_copy_does_not_fit_a_change_gets_the_inventory_before_anything_is_released() {
    let cluster = Cluster::start(0).await;
    let position = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, position).await.unwrap();
    let index = cluster.write(vec![buy(1)]).await.log_index;
    assert_eq!(catalog.next_batch().await.through, index);
    let checksum = cluster.state.checksum_at(position).unwrap();
    let reply = PublishReply { applied: position, exposed: position, checksum, needs_inventory: true };
    let resyncs = events_of(&metrics::CATALOG_RESYNCS);
    catalog.link.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
    let inventory = loop {
        match catalog.receive().await {
            ReplicaToCatalog::Inventory(inventory) => break inventory,
            ReplicaToCatalog::Announce(_) => {}
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((inventory.index, inventory.stocks[0].on_hand), (index, 999_999));
    assert!(events_of(&metrics::CATALOG_RESYNCS) > resyncs);
    assert_eq!(cluster.node.gate.released(), position);
    catalog.confirm(index);
    wait_until("the entry is released", || cluster.node.gate.released() == index).await;
}

#[tokio::test]
async fn a_reply_to_no_batch_closes_the_link_and_a_copy_that_is_ahead_of_the_log_is_discarded() {
    let cluster = Cluster::start(0).await;
    let position = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, position).await.unwrap();
    catalog.confirm(position);
    assert_eq!(in_time(catalog.link.receive()).await.map(|(message, _)| message), None);

    // All replicas may have been rolled back to old disks.
    let mut catalog = FakeCatalog::dial(&cluster, 1).await.unwrap();
    let resyncs = events_of(&metrics::CATALOG_RESYNCS);
    let checksum = cluster.state.checksum_at(position).unwrap();
    let reply = PublishReply { applied: position + 1, exposed: position + 1, checksum, needs_inventory: false };
    catalog.link.send(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }, None);
    assert_eq!(catalog.receive().await, ReplicaToCatalog::DiscardCopy);
    assert_eq!(cluster.node.gate.catalog_exposed(), position);
    assert!(events_of(&metrics::CATALOG_RESYNCS) > resyncs);
}

#[tokio::test]
async fn each_step_of_a_trade_is_measured_and_slow_commits_end_the_announcements() {
    use metrics::{ANNOUNCEMENTS, APPLY_SECONDS, PROPOSE_SECONDS, PUBLISH_SECONDS, RELEASE_SECONDS, REPLICATE_SECONDS};
    let cluster = Cluster::start(1).await;
    let start = cluster.state.applied_index();
    let mut catalog = FakeCatalog::connect(&cluster, 1, start).await.unwrap();
    let steps =
        [&PROPOSE_SECONDS, &ANNOUNCEMENTS, &REPLICATE_SECONDS, &APPLY_SECONDS, &PUBLISH_SECONDS, &RELEASE_SECONDS];
    let before = steps.map(events_of);
    cluster.followers[0].respond_to(RespondsTo::Heartbeats);
    let publish = async {
        assert!(matches!(catalog.receive().await, ReplicaToCatalog::Announce(_)));
        cluster.followers[0].respond_to(RespondsTo::All);
        assert_eq!(catalog.next_batch().await.through, start + 1);
        catalog.confirm(start + 1);
    };
    tokio::join!(in_time(cluster.node.submit(vec![buy(1)])), publish).0.unwrap();
    for (step, before) in steps.into_iter().zip(before) {
        assert!(events_of(step) > before, "{}", step.name);
    }

    let slow = Duration::from_secs(3_600);
    cluster.replica.catalog.commit_took(slow);
    catalog.settle().await;
    assert_eq!(catalog.append(vec![buy(2)]).await, None);
    cluster.commit().await;
    let ReplicaToCatalog::Batch { commit_time, .. } = catalog.receive().await else { panic!("no batch") };
    assert!(slow / 4 <= commit_time && commit_time < slow / 2, "{commit_time:?} is no average of two commits");
}
