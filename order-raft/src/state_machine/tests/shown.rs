//! A read reports a log index that covers everything in its result. The leader waits for that index to be released
//! (lease rule R5), so a lower one would let a client see a change, and then a cached quantity from before it.

use std::{collections::BTreeSet, sync::Barrier, thread};

use bazaar_protocol::query::*;
use bazaar_shop::{
    filter::OpenHolds,
    operation::{Actor, BasketRequest, NewBasket, Return},
};

use super::*;

/// No wildcard arm, so a new query kind fails to compile here. Add it to [`queries`] too, and add an entry that
/// changes its result to [`log`].
fn kind(query: &Query) -> &'static str {
    match query {
        Query::Order(_) => "order",
        Query::Outcome(_) => "outcome",
        Query::Orders(_) => "orders",
        Query::Newest(_) => "newest",
        Query::Stocks(_) => "stocks",
        Query::Find(_) => "find",
        Query::Basket(_) => "basket",
        Query::Holds(_) => "holds",
        Query::Positions(_) => "positions",
        Query::Changed(_) => "changed",
        Query::Rejected(_) => "rejected",
        Query::Events(_) => "events",
    }
}

/// At least one query of each kind.
pub(crate) fn queries() -> Vec<Query> {
    let limit = 100;
    let ann = || "ann".parse().ok();
    let find = FindOrders { name: None, account: None.into(), after: 0, before: u64::MAX, newest_first: false, limit };
    let mut queries: Vec<Query> = vec![
        OrderByNumber(1).into(),
        OrderByNumber(2).into(),
        OrdersAfter { after: 0, limit }.into(),
        OrdersAfter { after: 0, limit: 1 }.into(),
        NewestOrder.into(),
        StocksFrom { from: Bound::Unbounded, limit }.into(),
        FindOrders { account: ann().into(), limit: 1, ..find.clone() }.into(),
        find.into(),
        BasketById(1).into(),
        OpenHolds { token: None, account: None.into(), after: 0, limit }.into(),
        PositionsOf { account: ann().unwrap(), after: None, limit }.into(),
        StocksChangedAfter(0).into(),
        RejectedLinesOf(key("too large")).into(),
        FindEvents { limit, ..FindEvents::default() }.into(),
        FindEvents { name: Some(name("A")), limit, ..FindEvents::default() }.into(),
    ];
    queries.extend(["buy", "rejected", "too large", "hold", "return"].map(|text| OutcomeByKey(key(text)).into()));
    queries
}

/// One operation per entry.
pub(super) fn log() -> Vec<Operation> {
    let account = || "ann".parse().ok();
    let basket = |text, quantity| {
        Operation::Basket(NewBasket {
            key: key(text),
            lines: vec![trade("k", "A", Side::Buy, quantity).line()],
            account: account(),
            is_account_implied: false,
            reference: None,
            hold_seconds: Some(60),
        })
    };
    let settle = |text, action| {
        Operation::OnBasket(BasketRequest { key: key(text), id: 1, action, actor: Actor::Admin, lines: None })
    };
    let give_back = |text| {
        let quantity = Quantity::new(1).ok();
        Operation::Return(Return { key: key(text), number: 1, quantity, restock: true, actor: Actor::Admin })
    };
    vec![
        listing("A", 100).into(),
        Trade { account: account(), ..trade("buy", "A", Side::Buy, 5) }.into(),
        trade("sell", "A", Side::Sell, 1).into(),
        trade("rejected", "A", Side::Buy, 999).into(),
        basket("too large", 999),
        basket("hold", 2),
        settle("extend", BasketAction::Change { lines: None, hold_seconds: Some(90) }),
        give_back("return"),
        settle("confirm", CONFIRM),
        give_back("return more"),
    ]
}

#[test]
fn each_kind_of_query_reports_the_entry_that_last_changed_its_result() {
    let queries = queries();
    assert_eq!(queries.iter().map(kind).collect::<BTreeSet<_>>().len(), costs::variants::<Query>());
    let (_directory, state) = open();
    let mut last: Vec<_> = queries.iter().map(|query| (state.read(query).unwrap().0, 0)).collect();
    for (index, operation) in (1..).zip(log()) {
        apply(&state, index, &Command::new(vec![operation]));
        for (query, (before, changed_at)) in queries.iter().zip(&mut last) {
            let (result, shown) = state.read(query).unwrap();
            if result != *before {
                (*before, *changed_at) = (result, index);
            }
            assert!((*changed_at..=index).contains(&shown), "{query:?} reports {shown}, but shows entry {changed_at}");
        }
    }
    for (query, (_, changed_at)) in queries.iter().zip(last) {
        assert!(changed_at > 0, "no entry changes the result of {query:?}");
    }
}

#[test]
fn a_query_reports_an_entry_that_is_applied_while_it_runs() {
    let queries = queries();
    let (_directory, state) = open();
    for (index, operation) in (1..).zip(log()) {
        let before: Vec<_> = queries.iter().map(|query| state.read(query).unwrap().0).collect();
        let started = Barrier::new(queries.len() + 1);
        thread::scope(|scope| {
            let mut readers = Vec::new();
            // A read records the applied index, then checks for a fault before it accesses the database. This
            // lock blocks readers between the two. A late reader simply sees the entry from the start.
            state.faults.send_modify(|_| {
                readers.extend(queries.iter().map(|query| {
                    scope.spawn(|| {
                        started.wait();
                        state.read(query).unwrap()
                    })
                }));
                started.wait();
                // The sleep only helps expose misordered reads. Correct code passes at any speed.
                thread::sleep(Duration::from_millis(5));
                apply(&state, index, &Command::new(vec![operation]));
            });
            for ((query, before), reader) in queries.iter().zip(before).zip(readers) {
                let (result, shown) = reader.join().unwrap();
                assert!(result == before || shown == index, "{query:?} reports {shown}, but shows entry {index}");
            }
        });
    }
}

#[test]
fn decisions_without_a_log_entry_report_the_last_applied_entry() {
    let (_directory, state) = open();
    for (index, operation) in (1..).zip(log()) {
        let outcome = apply(&state, index, &Command::new(vec![operation.clone()]))[0].outcome().unwrap();
        assert_eq!(state.decide_without_log(&[operation]).unwrap(), (vec![Some(Decision::Replayed(outcome))], index));
    }
}
