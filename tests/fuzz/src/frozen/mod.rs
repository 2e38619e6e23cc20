//! Keeps the messages between processes readable by other releases.
//!
//! Each line of `tests/fuzz/messages.txt` names a message type and the enum variants in one sample of it, and ends with
//! the sample's bytes. The test builds each sample again from today's types, and compares.

mod limits;
mod rules;
mod sampler;

use std::{collections::BTreeSet, fmt::Display, fs};

use bazaar_order_raft::{
    network::messages::{Appended, PeerHello, PeerStatus, ToPeer},
    raft::{formats::Plain, types::TypeConfig},
};
use bazaar_protocol::{ErrorKind, internal::*, query::*};
use bazaar_runtime::link::{Frame, Hello};
use bazaar_shop::{Command, basket::BasketState, codec, feed::EventType, filter::OpenHolds};
use openraft::raft::{SnapshotResponse, TransferLeaderResponse, VoteResponse};
use serde::{Serialize, de::DeserializeOwned};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/messages.txt");
/// The types that are sent as a [`codec::Extensible`].
const EXTENSIBLE: [&str; 2] = ["PeerStatus", "StatusReport"];

fn hex(value: &impl Serialize) -> String {
    codec::encode(value).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The lines for `T`: those whose variants `frozen` lists, and one for each variant that these do not cover.
fn samples<T: Serialize + DeserializeOwned>(name: &str, frozen: &str) -> Vec<String> {
    let own = frozen.lines().filter_map(|line| line.split_once(" = ")).map(|(key, _)| key.split(' '));
    let own = own.filter_map(|mut words| (words.next() == Some(name)).then(|| words.map(String::from).collect()));
    let mut wanted: Vec<Vec<String>> = own.collect();
    if wanted.is_empty() {
        wanted.push(Vec::new());
    }
    let mut covered: BTreeSet<String> = wanted.iter().flatten().cloned().collect();
    let mut lines = Vec::new();
    while let Some(variants) = wanted.get(lines.len()).cloned() {
        let key = [&[name.to_owned()], &variants[..]].concat().join(" ");
        let (value, others) = sampler::sample::<T>(&variants).unwrap_or_else(|error| panic!("{key}: {error}"));
        lines.push(format!("{key} = {}", hex(&value)));
        let new = others.into_iter().filter(|other| covered.insert(other.clone()));
        wanted.extend(new.map(|other| [&variants[..], &[other]].concat()));
    }
    lines
}

/// The lines for the output of a query, which travels inside a [`QueryResult`].
fn output<Q: TypedQuery>(variant: &str, frozen: &str) -> Vec<String> {
    samples::<Q::Output>(&format!("OutputOf{variant}"), frozen)
}

/// The lines for an `open_enum`, which is sent as a bare number.
fn names<T: Serialize + DeserializeOwned + Display>(name: &str) -> Vec<String> {
    let values = (0_usize..).map_while(|position| codec::decode::<T>(&codec::encode(&position)).ok());
    values.map(|value| format!("{name} {value} = {}", hex(&value))).collect()
}

#[test]
fn every_message_keeps_its_frozen_bytes() {
    let frozen = &fs::read_to_string(FILE).unwrap();
    let current = [
        samples::<Frame<()>>("Frame", frozen),
        samples::<ToReplica>("ToReplica", frozen),
        samples::<StatusReport>("StatusReport", frozen),
        samples::<Submitted>("Submitted", frozen),
        samples::<QueryResult>("QueryResult", frozen),
        output::<OrderByNumber>("Order", frozen),
        output::<OutcomeByKey>("Outcome", frozen),
        output::<OrdersAfter>("Orders", frozen),
        output::<NewestOrder>("Newest", frozen),
        output::<StocksFrom>("Stocks", frozen),
        output::<FindOrders>("Find", frozen),
        output::<BasketById>("Basket", frozen),
        output::<OpenHolds>("Holds", frozen),
        output::<PositionsOf>("Positions", frozen),
        output::<StocksChangedAfter>("Changed", frozen),
        output::<RejectedLinesOf>("Rejected", frozen),
        output::<FindEvents>("Events", frozen),
        samples::<Refusal>("Refusal", frozen),
        samples::<CatalogToReplica>("CatalogToReplica", frozen),
        samples::<ReplicaToCatalog>("ReplicaToCatalog", frozen),
        samples::<FrontendToCatalog>("FrontendToCatalog", frozen),
        samples::<CatalogToFrontend>("CatalogToFrontend", frozen),
        samples::<ToPeer>("ToPeer", frozen),
        samples::<PeerStatus>("PeerStatus", frozen),
        samples::<Appended>("Appended", frozen),
        samples::<Plain<VoteResponse<TypeConfig>>>("VoteResponse", frozen),
        samples::<Plain<TransferLeaderResponse<TypeConfig>>>("TransferLeaderResponse", frozen),
        samples::<Plain<SnapshotResponse<TypeConfig>>>("SnapshotResponse", frozen),
        samples::<Command>("Command", frozen),
        names::<ErrorKind>("ErrorKind"),
        names::<BasketState>("BasketState"),
        names::<EventType>("EventType"),
        vec![format!("Extensible = {}", hex(&codec::Extensible((7_u8, true))))],
    ]
    .concat();
    for query in current.iter().flat_map(|line| line.split(' ')).filter_map(|word| word.strip_prefix("Query::")) {
        let name = format!("OutputOf{query} ");
        assert!(current.iter().any(|line| line.starts_with(&name)), "add the output of Query::{query} to this test");
    }
    let is_kept = |old: &str| {
        let may_grow = EXTENSIBLE.iter().any(|name| old.starts_with(name));
        current.iter().any(|new| new == old || may_grow && new.starts_with(old))
    };
    let changed: Vec<_> =
        frozen.lines().filter(|old| !is_kept(old)).filter_map(|old| old.split(" = ").next()).collect();
    assert!(
        changed.is_empty(),
        "these messages changed, so a released binary would misread them: {changed:#?}\n\
         Undo that, and see 'Change a format' in CONTRIBUTING.md. If you only renamed a field, an enum or a variant, \
         delete their lines from {FILE}."
    );
    let current = current.join("\n") + "\n";
    if std::env::var_os("FREEZE_MESSAGES").is_some() {
        return fs::write(FILE, current).unwrap();
    }
    assert!(
        current == *frozen,
        "there is a new variant or status field. Check it against 'Change a format' in CONTRIBUTING.md, then run: \
         FREEZE_MESSAGES=1 scripts/test frozen_bytes"
    );
}

#[test]
fn the_handshakes_of_the_first_release_are_understood() {
    fn read<P: DeserializeOwned>(details: &str) {
        let hello = format!(
            r#"{{"from":"Catalog","to":{{"Replica":1}},"cluster":"a","binary_version":1,"later":1,"details":{details}}}"#
        );
        serde_json::from_str::<Hello<P>>(&hello).expect("a new field of a handshake needs #[serde(default)]");
    }
    read::<ClientHello>(r#"{"wants_status":true}"#);
    read::<CatalogHello>(r#"{"incarnation":7}"#);
    read::<CacheHello>(r#"{"incarnation":7,"public":"127.0.0.1:8080"}"#);
    read::<PeerHello>(r#"{"from":{"replica":2,"incarnation":0},"to":{"replica":1,"incarnation":0},"kind":"Bulk"}"#);
}
