//! What the handle returns when the gateway task exits, or has no leader.

use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::{Clock, http::fair::Pool, link::replicas::Replicas, security::tls::Connector};
use bazaar_shop::version;
use futures::FutureExt;
use tokio::sync::mpsc;

use super::*;
use crate::gateway::{Gateway, task::Inboxes};

/// No test opens links to this replica.
const REPLICA: &str = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'";

#[tokio::test]
async fn only_a_trade_that_the_task_has_taken_before_it_stops_has_an_unknown_outcome() {
    let (operations, mut trades) = mpsc::unbounded_channel();
    let (queries, mut reads) = mpsc::unbounded_channel();
    let gateway = Gateway {
        inboxes: Inboxes { operations, queries },
        replicas: Replicas::new(&ClusterConfig::parse(REPLICA).unwrap(), Connector::default(), None, None),
        places: Pool::new(10),
        outages: Default::default(),
    };
    let task = async move {
        let _taken = (trades.recv().await.unwrap(), reads.recv().await.unwrap());
    };
    let buy = || gateway.execute(vec![trade("k")]);
    let (traded, read, ()) = tokio::join!(buy(), gateway.query(OrderByNumber(1)), task);

    let text = "this frontend stopped before the trade was acknowledged; retry with the same key";
    assert_eq!(traded, Err(ApiError::new(ErrorKind::OutcomeUnknown, text).with_outcome(CommitStatus::Unknown)));
    let stopping = ApiError::new(ErrorKind::NoLeader, "this frontend is stopping; try again");
    assert_eq!(read, Err(stopping.clone()));
    assert_eq!(buy().await, Err(stopping));
}

#[tokio::test]
async fn a_question_that_only_a_leader_can_answer_waits_for_one() {
    let config = ClusterConfig::parse(REPLICA).unwrap();
    let (gateway, _task) =
        Gateway::start(&config, Replicas::new(&config, Connector::default(), None, None), Clock::start());
    assert!(gateway.leader().now_or_never().is_none());
    assert!(gateway.find_cluster().now_or_never().is_none());
    assert!(gateway.require_version(version::FIRST + 1).now_or_never().is_none());
    assert_eq!(gateway.require_version(version::FIRST).now_or_never(), Some(Ok(())), "every cluster has this one");
}
