//! Stock changes on their way to the leader and back.

use std::{
    pin::pin,
    sync::Mutex,
    task::{Context, Poll, Waker},
};

use bazaar_protocol::{
    ApiError, ClusterId, CommitStatus, ErrorKind,
    api::{
        admin::ListingBody,
        listings::{Decided, Leader, Maximum, execute},
    },
    operations::{command_line, describe},
};
use bazaar_shop::{Listing, Outcome, Rejection, limits::STOCK_QUANTITY_MAX, order::Decision};
use serde_json::json;
use utoipa::PartialSchema;

const LISTED: Outcome = Outcome::Listed { stock_version: 8, shortfall: 0 };
const CHANGED: Decision = Decision::Fresh(Outcome::Rejected(Rejection::StockChanged { version: 7 }));

/// A change of the stock A, from the other fields of its JSON body.
fn listing(fields: &str) -> Result<Listing, ApiError> {
    let body: ListingBody = serde_json::from_str(&format!(r#"{{"name":"A",{fields}}}"#)).unwrap();
    Ok(Listing::new("k".parse().unwrap(), body.name, body.change()?))
}

/// The leader of a restored cluster. It answers with its remaining `decisions`.
struct FakeLeader {
    decisions: Mutex<std::vec::IntoIter<Decision>>,
    requests: Mutex<Vec<String>>,
}

impl Leader for FakeLeader {
    async fn cluster(&self) -> Result<ClusterId, ApiError> {
        self.requests.lock().unwrap().push("cluster".into());
        Ok("restored-2".parse().unwrap())
    }

    async fn submit(&self, listings: &[Listing]) -> Result<Vec<Decision>, ApiError> {
        let described = listings.iter().map(|listing| describe(&listing.clone().into()));
        self.requests.lock().unwrap().push(Vec::from_iter(described).join(", "));
        Ok(self.decisions.lock().unwrap().by_ref().take(listings.len()).collect())
    }
}

/// Executes the changes with versions from the cluster `named`. Also returns what the leader was asked.
fn run(changes: &[&str], named: Option<&str>, decisions: &[Decision]) -> (Result<Vec<Decided>, ApiError>, Vec<String>) {
    let leader = FakeLeader { decisions: Mutex::new(Vec::from(decisions).into_iter()), requests: Mutex::default() };
    let listings = Vec::from_iter(changes.iter().map(|fields| listing(fields).unwrap()));
    let named: Option<ClusterId> = named.map(|id| id.parse().unwrap());
    let polled = pin!(execute(&leader, &listings, named.as_ref())).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(results) = polled else { panic!("the fake leader never waits") };
    (results, leader.requests.into_inner().unwrap())
}

const LOWER: &str = r#""action":"lower","quantity":1,"version":7"#;
const RESTOCK: &str = r#""action":"restock","quantity":2"#;

#[test]
fn a_version_reaches_the_leader_only_if_it_is_from_the_same_cluster() {
    let count = r#""action":"set","on_hand":5,"since":{"version":7,"on_hand":9}"#;
    for (change, named, expected) in [
        (RESTOCK, Some("old"), &["restock A by 2"][..]),
        (LOWER, Some("restored-2"), &["cluster", "lower A 1 --if-version 7"]),
        (LOWER, Some("old"), &["cluster", "lower A 1 --if-version 0"]),
        (LOWER, None, &["cluster", "lower A 1 --if-version 0"]),
        (count, None, &["cluster", "set A --on-hand 5 (counted at version 7) --if-version 0"]),
    ] {
        assert_eq!(run(&[change], named, &[Decision::Fresh(LISTED)]).1, expected);
    }
}

#[test]
fn a_version_from_before_a_restore_is_sent_only_to_get_the_result_of_a_used_key() {
    let missing = Decision::Fresh(Outcome::Rejected(Rejection::StockNotFound));
    let decisions = [Decision::KeyReused, CHANGED, Decision::KeyReused, missing, Decision::Replayed(LISTED)];
    let (results, requests) = run(&[RESTOCK, LOWER, LOWER, LOWER], Some("old"), &decisions);
    assert_eq!(requests[2..], ["lower A 1 --if-version 7"]);
    let [reused, changed, replayed, missing] = <[Decided; 4]>::try_from(results.unwrap()).unwrap();
    assert_eq!(reused.result.unwrap_err(), ApiError::key_reused());
    let message = changed.result.unwrap_err().message;
    assert!(message.contains("was restored or replaced") && message.ends_with("VERSION@restored-2"), "{message}");
    assert_eq!((replayed.result.unwrap().stock_version, replayed.is_replay, changed.is_replay), (8, true, false));
    assert_eq!(missing.result.unwrap_err(), ApiError::from(Rejection::StockNotFound));
}

#[test]
fn a_change_without_a_decision_has_an_unknown_outcome_and_an_undated_count_gets_advice() {
    let error = |change, decision| run(&[change], None, &[decision]).0.unwrap().remove(0).result.unwrap_err();
    let no_space = error(RESTOCK, Decision::NoSpace);
    assert_eq!((no_space.kind, no_space.outcome), (ErrorKind::NoSpace, Some(CommitStatus::Unknown)));
    let incomplete = run(&[RESTOCK, RESTOCK], None, &[Decision::Fresh(LISTED)]).0.unwrap_err();
    assert_eq!((incomplete.kind, incomplete.outcome), (ErrorKind::Internal, Some(CommitStatus::Unknown)));
    for count in [r#""action":"set","on_hand":5"#, r#""action":"set","quantity":5"#] {
        let message = error(count, CHANGED).message;
        assert!(message.starts_with("this count could put sold or held units on sale again"), "{message}");
    }
}

#[test]
fn a_field_that_the_action_would_ignore_is_refused() {
    for action in [r#""action":"reprice","price":1"#, r#""action":"remove""#, RESTOCK, LOWER] {
        listing(action).unwrap();
        for rule in [r#""max_quantity":5"#, r#""max_per_account":"none""#, r#""sellers":"anyone""#] {
            assert!(listing(&format!("{action},{rule}")).unwrap_err().message.contains("no other value"));
        }
        for field in [r#""on_hand":5"#, r#""open":false"#] {
            assert!(listing(&format!("{action},{field}")).unwrap_err().message.starts_with("only the action 'set'"));
        }
    }
    let since = r#""action":"set","quantity":5,"since":{"version":7,"on_hand":9}"#;
    assert_eq!(listing(since).unwrap_err().message, "since needs on_hand");
    let count = |now: u64, then: u64| {
        listing(&format!(r#""action":"set","on_hand":{now},"since":{{"version":1,"on_hand":{then}}}"#))
    };
    let max = bazaar_shop::limits::STOCK_QUANTITY_MAX;
    count(max, max).unwrap();
    for too_many in [count(max + 1, 0), count(0, max + 1)] {
        assert_eq!(too_many.unwrap_err().message, format!("on_hand must be at most {max}"));
    }
}

#[test]
fn every_value_of_a_change_is_in_its_command_and_in_the_body_that_sends_it_on() {
    let rules = r#""max_quantity":20,"sellers":"owners","max_per_account":3"#;
    let flags = "--max-quantity 20 --sellers owners --max-per-account 3";
    for (fields, command) in [
        (
            &*format!(r#""action":"list","price":2.5,"quantity":9,{rules}"#),
            "add A --price 2.50 --quantity 9 --sellers owners --max-quantity 20 --max-per-account 3",
        ),
        (
            &format!(r#""action":"set","price":2.5,"quantity":9,{rules},"open":false,"version":7"#),
            &format!("set A --quantity 9 --price 2.50 {flags} --open false --if-version 7"),
        ),
        (r#""action":"reprice","price":2.5"#, "reprice A 2.50"),
        (r#""action":"set","on_hand":5"#, "set A --on-hand 5"),
        (RESTOCK, "restock A 2"),
        (LOWER, "lower A 1 --if-version 7"),
        (r#""action":"remove""#, "remove A"),
    ] {
        let listing = listing(fields).unwrap();
        assert_eq!(command_line(&listing), format!("bazaar stocks {command}"));
        assert_eq!(ListingBody::from(&listing).change(), Ok(listing.change));
    }
}

#[test]
fn the_schema_of_a_maximum_allows_exactly_what_a_change_accepts() {
    let schema = json!(Maximum::schema());
    let [number, word] = [0, 1].map(|index| &schema["oneOf"][index]);
    let is_accepted = |max| listing(&format!(r#""action":"set","max_quantity":{max}"#)).is_ok();
    assert_eq!([0, 1, STOCK_QUANTITY_MAX, STOCK_QUANTITY_MAX + 1].map(is_accepted), [false, true, true, false]);
    assert_eq!(*number, json!({"type": "integer", "format": "int64", "minimum": 1, "maximum": STOCK_QUANTITY_MAX}));
    let refusal = listing(r#""action":"set","max_quantity":0"#).unwrap_err().message;
    assert!(refusal.contains(&format!("must be from 1 to {STOCK_QUANTITY_MAX},")), "{refusal}");
    assert_eq!(*word, json!({"type": "string", "enum": ["none"]}));
}
