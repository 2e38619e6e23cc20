//! A cluster of the first version rejects unsafe counts and confirmations, although its log would accept them. Finalizing
//! the upgrade ends that version.

use bazaar_protocol::{
    api::{Finalized, RELEASE_TOO_OLD},
    internal::{CatalogHello, ClientHello, Protocol},
};
use bazaar_runtime::{link::Hello, security::tls::Identity as Process};
use bazaar_shop::{
    Outcome, Rejection,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, QuantityChange, Update},
    order::Decision::{self, Fresh, Replayed},
    version::{FIRST, NEWEST},
};
use serde_json::{Value, json};

use super::{quorum::busy, *};
use crate::state_machine::tests::key;

async fn submit(cluster: &Cluster, operations: Vec<Operation>) -> Vec<Decision> {
    cluster.release(u64::MAX);
    in_time(cluster.node.submit(operations)).await.unwrap().decisions
}

fn count(text: &str, on_hand: u64) -> Operation {
    let update = Update { quantity: Some(QuantityChange::Count { on_hand, since: None }), ..Update::default() };
    Listing { key: key(text), change: ListingChange::Update(update), ..listing("A", 0) }.into()
}

fn on_hold(text: &str, id: u64, action: BasketAction) -> Operation {
    Operation::OnBasket(BasketRequest { key: key(text), id, action, actor: Actor::Admin, lines: None })
}

#[tokio::test]
async fn a_count_overwrites_no_sale_and_retries_keep_their_outcomes() {
    let cluster = Cluster::start_with_version(0, FIRST).await;
    let counted = Outcome::Listed { stock_version: 2, shortfall: 0 };
    assert_eq!(submit(&cluster, vec![count("early", 10)]).await, [Fresh(counted)]);
    submit(&cluster, vec![buy(1)]).await;

    let rejected = Outcome::Rejected(Rejection::StockChanged { version: 3 });
    let decisions = submit(&cluster, vec![count("early", 10), count("late", 10), buy(2)]).await;
    assert!(matches!(decisions[2], Decision::Ordered { number: 2, .. }), "{decisions:?}");
    assert_eq!(decisions[..2], [Replayed(counted), Fresh(rejected)]);
    assert_eq!(submit(&cluster, vec![count("late", 10)]).await, [Replayed(rejected)]);

    let decisions = submit(&cluster, vec![buy(3), count("second", 10), count("third", 10)]).await;
    let rejected = Outcome::Rejected(Rejection::StockChanged { version: 5 });
    assert_eq!(decisions[1..], [Fresh(rejected), Fresh(rejected)], "wherever they are in their call");
    assert_eq!(cluster.state.cluster_version(), FIRST);
}

#[tokio::test]
async fn a_count_that_cannot_be_checked_stays_out_of_the_log() {
    let cluster = Cluster::start_with_version(0, FIRST).await;
    cluster.fail_outcome_reads();
    let before = cluster.replica.log.bounds();
    let refusal = ApiError::new(ErrorKind::NoLeader, "the leader has changed or failed; try again");
    let counted = in_time(cluster.node.submit(vec![count("k", 10)])).await;
    assert_eq!(counted, Err(refusal.with_outcome(CommitStatus::NotApplied)));
    assert_eq!(cluster.replica.log.bounds(), before);
}

#[tokio::test]
async fn a_changed_hold_is_not_confirmed_without_its_version() {
    let cluster = Cluster::start_with_version(0, FIRST).await;
    let lines = |units| vec![trade("k", "A", Side::Buy, units).line()];
    let hold = |text| {
        Operation::Basket(NewBasket {
            key: key(text),
            lines: lines(1),
            account: None,
            is_account_implied: false,
            reference: None,
            hold_seconds: Some(6_000),
        })
    };
    let grow = BasketAction::Change { lines: Some(lines(100)), hold_seconds: None };
    submit(&cluster, vec![hold("kept"), hold("grown"), on_hold("grow", 2, grow)]).await;

    let confirm = |text, id| on_hold(text, id, BasketAction::Confirm { version: None });
    let decisions = submit(&cluster, vec![confirm("first", 1), confirm("second", 2)]).await;
    let outcomes = Vec::from_iter(decisions.iter().filter_map(Decision::outcome));
    assert_eq!(outcomes, [Outcome::Basket { id: 1 }, Outcome::Rejected(Rejection::BasketChanged)]);
    assert_eq!(cluster.state.totals().orders, 1);
}

/// Returns once the leader knows that its two followers run the new release.
async fn ready_to_finalize() -> Cluster {
    let cluster = Cluster::start_with_version(2, FIRST).await;
    let view = &cluster.node.view;
    wait_until("the followers have reported", || view.others().all(|id| view.peers.get(id).status().is_some())).await;
    cluster
}

/// Asks for a link as a process of the first release. Returns the status and the body of the response.
async fn greet_as_first_release<P: Protocol>(cluster: &Cluster, from: Process, details: P) -> (u16, String) {
    let hello = Hello { from, to: Process::Replica(LEADER), cluster: None, binary_version: FIRST, details };
    let url = format!("http://{}{}", cluster.config.replica(LEADER).unwrap().service, P::PATH);
    let request = Caller::new().http().get(url).header("connection", "upgrade").header("upgrade", "bazaar-link/16");
    let response =
        in_time(request.header("bazaar-hello", serde_json::to_string(&hello).unwrap()).send()).await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

#[tokio::test]
async fn finalizing_raises_the_version_once_and_locks_out_the_first_release() {
    let cluster = ready_to_finalize().await;
    let url = format!("http://{}/admin/finalize", cluster.config.replica(LEADER).unwrap().admin);
    let finalize = async |body: &'static str| -> Value {
        in_time(Caller::new().post(&url).body(body).send()).await.unwrap().json().await.unwrap()
    };
    let frontend = || greet_as_first_release(&cluster, Process::Frontend, ClientHello { wants_status: false });
    let catalog = || greet_as_first_release(&cluster, Process::Catalog, CatalogHello { incarnation: 1 });
    assert_eq!(catalog().await.0, 101);

    let applied = cluster.state.applied_index();
    assert_eq!(finalize(r#"{"dry_run": true}"#).await["error"]["message"], "this request takes no body");
    for (body, changed) in [("", true), ("null", false), (" {}\n", false)] {
        assert_eq!(finalize(body).await, json!({"data": Finalized { cluster_version: NEWEST, changed }}));
        assert_eq!((cluster.state.applied_index(), cluster.state.cluster_version()), (applied + 1, NEWEST));
    }
    for (status, body) in [frontend().await, catalog().await] {
        assert!(status == 400 && body.contains(&format!("{RELEASE_TOO_OLD} {NEWEST}; upgrade it")), "{status} {body}");
    }
}

#[tokio::test]
async fn a_finalizing_that_is_not_committed_in_time_says_that_it_may_still_happen_and_does() {
    let cluster = ready_to_finalize().await;
    let members = &cluster.replica.members;
    cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::Heartbeats));
    let before = cluster.replica.log.bounds().last;
    let second = async {
        wait_until("the entry is appended", || cluster.replica.log.bounds().last > before).await;
        members.finalize().await
    };
    let (first, second) = tokio::join!(in_time(members.finalize()), second);
    let error = first.unwrap_err();
    let text = "the finalizing was not committed within 10s and may still happen; it is safe to repeat";
    assert_eq!(error, ApiError::new(ErrorKind::NoQuorum, text));
    // On a slow machine, the leader may have noticed the lost quorum first.
    let error = second.unwrap_err();
    let is_busy = error == busy("another membership change is in progress; try again when it is done");
    assert!(is_busy || error.kind == ErrorKind::NoQuorum, "{error}");
    assert_eq!(cluster.state.cluster_version(), FIRST);

    cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::All));
    wait_until("the version is raised", || cluster.state.cluster_version() == NEWEST).await;
}

#[tokio::test]
async fn a_finalizing_that_the_next_leader_overwrites_is_not_reported_as_done() {
    let cluster = ready_to_finalize().await;
    cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::Heartbeats));
    let error = cluster.overwrite_entry_of(cluster.replica.members.finalize()).await.unwrap_err();
    assert!(error.kind == ErrorKind::NoQuorum && error.message.contains("the leader changed"), "{error}");
    assert_eq!(cluster.state.cluster_version(), FIRST);
}
