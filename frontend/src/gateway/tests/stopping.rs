//! What the handle returns when the gateway task exits.

use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::{http::fair::Pool, link::replicas::Replicas, security::tls::Connector};
use tokio::sync::mpsc;

use super::*;
use crate::gateway::{Gateway, task::Inboxes};

#[tokio::test]
async fn only_a_trade_that_the_task_has_taken_before_it_stops_has_an_unknown_outcome() {
    let replica = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'";
    let (operations, mut trades) = mpsc::unbounded_channel();
    let (queries, mut reads) = mpsc::unbounded_channel();
    let gateway = Gateway {
        inboxes: Inboxes { operations, queries },
        replicas: Replicas::new(&ClusterConfig::parse(replica).unwrap(), Connector::default(), None, None),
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
