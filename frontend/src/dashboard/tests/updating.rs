//! When the dashboard's task collects, and what visitors wait for.

use std::fs;

use bazaar_protocol::status::health::Absence;
use bazaar_runtime::{Auth, http::fair::Client};
use bazaar_test_support::wait_until;
use futures::FutureExt;
use tokio::time::Instant;

use super::*;
use crate::dashboard::{STALE_AFTER, STOP_AFTER, Ui, control::Playground};

fn start(collector: Collector) -> Arc<Ui> {
    Ui::start(collector, Auth::load(None).unwrap(), Caller::new(), 8, None, CancellationToken::new()).0
}

/// A time that counts as recent however slowly the test runs.
fn just_now() -> Instant {
    Instant::now() + WAIT_MAX
}

#[tokio::test]
async fn updates_run_only_while_a_dashboard_is_open_or_was_just_requested() {
    let ui = start(Cluster::start(true).await.1);
    assert!(!ui.is_watched());
    *ui.last_visit.lock() = Some(just_now());
    assert!(ui.is_watched());
    *ui.last_visit.lock() = Some(Instant::now() - STOP_AFTER);
    assert!(!ui.is_watched());
    let _open = ui.watchers.try_take_one(&Client::current()).unwrap();
    assert!(ui.is_watched());
}

#[tokio::test]
async fn a_visitor_waits_for_an_update_unless_the_last_one_is_recent() {
    let ui = start(Cluster::start(true).await.1);
    for (updated_at, waits) in [(None, true), (Some(Instant::now() - STALE_AFTER), true), (Some(just_now()), false)] {
        ui.parts.send_modify(|parts| parts.updated_at = updated_at);
        assert_eq!(ui.wait_until_current().now_or_never().is_none(), waits, "{updated_at:?}");
    }
}

#[tokio::test]
async fn the_entries_of_a_replica_that_was_added_later_can_be_fetched() {
    let (cluster, collector) = Cluster::start(true).await;
    let newcomer = cluster.members[&NEWCOMER].clone();
    cluster.set_members(3, std::slice::from_ref(&newcomer));
    let ui = start(collector);
    let admin = async || {
        ui.register_visit();
        ui.admins.lock().get(&NEWCOMER).cloned()
    };
    assert_eq!(wait_until("the dashboard knows the replica", admin).await.unwrap(), newcomer.admin);
}

#[tokio::test]
async fn in_a_playground_each_process_gets_the_buttons_for_its_state() {
    let (cluster, collector) = Cluster::start(true).await;
    cluster.replica(1).health = Err(Absence::Down(String::new()));
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path();
    fs::create_dir(data.join("run")).unwrap();
    fs::write(data.join("playground-token"), "t".repeat(32)).unwrap();
    fs::write(data.join("run/replica-3.pid"), std::process::id().to_string()).unwrap();
    let playground = Playground::open(data, data, data).ok();
    let (ui, _task) = Ui::start(collector, Auth::default(), Caller::new(), 8, playground, CancellationToken::new());
    // On a busy machine, an update can miss a replica.
    let has_buttons = async || {
        ui.register_visit();
        let html = String::from_iter(ui.parts.borrow().changed_after(0).map(|part| &*part.html));
        let expected = ["\"node-1\" data-verbs=\"restart\"", "\"node-3\" data-verbs=\"kill pause restart isolate\""];
        expected.iter().all(|buttons| html.contains(buttons)).then_some(())
    };
    wait_until("both replicas have their buttons", has_buttons).await.unwrap();
}
