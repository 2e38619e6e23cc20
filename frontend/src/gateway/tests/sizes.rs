//! More requests than fit in one call or step.

use bazaar_protocol::{
    config::ClusterConfig,
    limits::{BATCH_TRADES_MAX, PAGE_ORDERS_MAX, READS_ORDERS_MAX},
    query::{OrdersAfter, Page},
};
use bazaar_runtime::{Clock, link::replicas::Replicas, security::tls::Connector};
use bazaar_shop::{
    limits::BASKET_LINES_MAX,
    operation::{Actor, BasketAction, BasketRequest},
};
use bazaar_test_support::wait::WAIT_MAX;
use futures::future::join_all;

use super::*;
use crate::gateway::{Gateway, task::ARRIVALS_PER_STEP_MAX};

/// Each response identifies its item, so a misrouted response is detected.
fn response_to(work: &Work) -> Response {
    match work {
        Work::Trades(items) => {
            Response::Trades(items.iter().map(|item| accepted(item.key().as_str().parse().unwrap())).collect())
        }
        Work::Reads(items) => {
            let read = |item: &Query| match item {
                Query::Orders(query) => query.encode_output(&Page::new([], 0, query.after)),
                other => panic!("{other:?}"),
            };
            Response::Reads(items.iter().map(read).collect())
        }
    }
}

/// Joins requests of one kind.
fn joined(works: &[Work]) -> Work {
    let mut all = works[0].clone();
    for work in &works[1..] {
        match (&mut all, work) {
            (Work::Trades(all), Work::Trades(items)) => all.extend_from_slice(items),
            (Work::Reads(all), Work::Reads(items)) => all.extend_from_slice(items),
            _ => panic!("a call has only one kind of item"),
        }
    }
    all
}

/// Queues `works` until there is a leader. Then checks that the call sizes match `counts`, in order, and that every
/// request gets its own responses. This must also hold if the first leader fails with calls in flight.
fn check_calls(works: &[Work], counts: &[usize]) {
    for has_failover in [false, true] {
        let mut harness = Harness::new();
        let ids = harness.submit(works.to_vec());
        harness.finds_leader(3, 5);
        if has_failover {
            harness.calls.clear();
            harness.finds_leader(2, 6);
        }
        let mut rest = works;
        for (position, count) in counts.iter().enumerate() {
            let (call, _, sent) = harness.calls.remove(0);
            assert!(sent == joined(rest.split_off(..*count).unwrap()), "call {position} has other items");
            harness.step(match response_to(&sent) {
                Response::Trades(all) => GatewayEvent::Operations(Input::CallDone { call, result: Ok(all) }),
                Response::Reads(all) => GatewayEvent::Queries(Input::CallDone { call, result: Ok(all) }),
            });
        }
        assert_eq!(harness.calls, []);
        let expected: Vec<_> = ids.into_iter().zip(works.iter().map(|work| Ok(response_to(work)))).collect();
        assert!(harness.responses == expected, "a request has got no responses, or those of another");
    }
}

/// One request for each of `sizes`, with that many trades.
fn batches(sizes: &[usize]) -> Vec<Work> {
    let mut keys = 1_u64..;
    let mut batch = |size| Work::Trades(keys.by_ref().take(size).map(|key| trade(&key.to_string())).collect());
    sizes.iter().map(|size| batch(*size)).collect()
}

#[test]
fn trades_that_do_not_fit_into_a_call_follow_in_the_next_ones() {
    check_calls(&batches(&[1; 2 * BATCH_TRADES_MAX + 1]), &[BATCH_TRADES_MAX, BATCH_TRADES_MAX, 1]);
}

#[test]
fn a_batch_is_neither_split_nor_overtaken() {
    let half = BATCH_TRADES_MAX / 2;
    check_calls(&batches(&[half, half + 1, 1, BATCH_TRADES_MAX, half, half, 1]), &[1, 2, 1, 2, 1]);
}

#[test]
fn a_basket_takes_as_much_of_a_call_as_it_has_lines() {
    let cancel = |id: usize| {
        Work::Trades(vec![Operation::OnBasket(BasketRequest {
            key: IdempotencyKey::new(&id.to_string()).unwrap(),
            id: id as u64,
            action: BasketAction::Cancel,
            actor: Actor::Token,
            lines: Some(BASKET_LINES_MAX.try_into().unwrap()),
        })])
    };
    let fit = BATCH_TRADES_MAX / BASKET_LINES_MAX;
    check_calls(&Vec::from_iter((1..=2 * fit + 1).map(cancel)), &[fit, fit, 1]);
}

#[test]
fn reads_that_do_not_fit_into_a_call_follow_in_the_next_ones() {
    let reads = |limits: &[usize]| {
        let read = |(after, &limit)| Work::Reads(vec![OrdersAfter { after, limit }.into()]);
        Vec::from_iter((0..).zip(limits).map(read))
    };
    check_calls(&reads(&[1; 2 * READS_ORDERS_MAX + 1]), &[READS_ORDERS_MAX, READS_ORDERS_MAX, 1]);
    let rest = READS_ORDERS_MAX - PAGE_ORDERS_MAX;
    check_calls(&reads(&[PAGE_ORDERS_MAX, rest, PAGE_ORDERS_MAX, rest + 1, 1]), &[2, 1, 2]);
}

#[tokio::test]
async fn every_request_gets_a_response_if_more_arrive_at_once_than_one_step_accepts() {
    let text = "[[replica]]\nid = 1\nservice = \"127.0.0.1:9\"\npeers = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n";
    let mut config = ClusterConfig::parse(text).unwrap();
    config.frontend.trade_deadline_ms = 1;
    // Nothing connects to the replica, so a queued request fails at its deadline.
    let replicas = Replicas::new(&config, Connector::default(), None, None);
    let (gateway, _task) = Gateway::start(&config, replicas, Clock::start());
    let many = 2 * ARRIVALS_PER_STEP_MAX + 1;
    let trades = join_all((0..many).map(|_| gateway.execute(vec![trade("k")])));
    for result in tokio::time::timeout(WAIT_MAX, trades).await.expect("all responses in time") {
        let error = result.unwrap_err();
        assert_eq!((error.kind, error.outcome), (ErrorKind::NoLeader, Some(CommitStatus::NotApplied)), "{error}");
        assert_eq!(error.message, "no replica has responded yet; try again");
    }
    let reads = join_all((0..many).map(|_| gateway.query(OrdersAfter { after: 0, limit: 1 })));
    for result in tokio::time::timeout(WAIT_MAX, reads).await.expect("all responses in time") {
        assert_eq!(result.unwrap_err().message, "no replica has responded yet; try again");
    }
}
