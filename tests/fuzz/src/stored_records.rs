//! Fuzzes the decoders of all records in the databases of replicas and the catalog.

use std::path::Path;

use bazaar_domain::{
    Order, Stock, basket::Basket, codec, digest::Digest, feed::OtherEvent, inventory::AccountPosition,
    order::StoredOutcome,
};
use bazaar_order_raft::{
    raft::{
        log_store::{
            LogOwner,
            database::{VOTE, decode_entry, decode_meta, index_of, log_key},
        },
        types::{LogId, RaftId, StoredMembership, Vote},
    },
    state_machine::{apply::Totals, holds::Hold, store::Position},
};

use crate::{
    entries, is_readable, log_id, members, order, outcome, round_trip, round_trip_bytes, samples, selected, stock,
    with_selector,
};

/// Record types.
const KINDS: usize = 13;

/// The first byte selects the record type, the others are the record.
pub(crate) fn stored_records(bytes: &[u8]) -> bool {
    let Some((kind, record)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 => entry(record),
        1 => meta::<Vote>(record),
        2 => meta::<Option<LogId>>(record),
        3 => meta::<LogId>(record),
        4 => meta::<LogOwner>(record),
        5 => index_of(record).is_some_and(|index| log_key(index) == record),
        6 => round_trip::<Order>(record).is_some(),
        7 => round_trip::<StoredOutcome>(record).is_some() | row(record),
        8 => round_trip::<Stock>(record).is_some() | round_trip::<OtherEvent>(record).is_some(),
        9 => round_trip::<Position>(record).is_some(),
        10 => round_trip::<Totals>(record).is_some(),
        11 => round_trip::<Digest>(record).is_some(),
        _ => round_trip::<Stock>(record).is_some(),
    }
}

/// The rows of baskets, holds, positions and the index. They share a selector with outcomes, because another number of
/// selectors would change the meaning of the corpus.
fn row(record: &[u8]) -> bool {
    round_trip::<Basket>(record).is_some()
        | round_trip::<Hold>(record).is_some()
        | round_trip::<AccountPosition>(record).is_some()
        | round_trip::<Vec<u64>>(record).is_some()
}

fn path() -> &'static Path {
    Path::new("replica-1/raft")
}

/// The first eight bytes are the entry's key.
fn entry(stored: &[u8]) -> bool {
    let Some((key, record)) = stored.split_first_chunk::<8>() else { return false };
    let index = u64::from_be_bytes(*key);
    let Ok(entry) = decode_entry(path(), index, record) else { return false };
    assert_eq!(entry.log_id.index, index, "an entry is decoded only under its own index");
    for other in [&record[..record.len() - 1], &[record, &[0]].concat()] {
        assert!(decode_entry(path(), index, other).is_err(), "an entry with a byte more or less is rejected");
    }
    let encoded = codec::encode(&entry);
    let second = decode_entry(path(), index, &encoded).expect("what was encoded can be decoded");
    assert_eq!(second, entry);
    if let openraft::EntryPayload::Normal(command) = &entry.payload {
        return is_readable(command);
    }
    true
}

/// The log's decoder accepts the same records as the shared one.
fn meta<T: serde::Serialize + serde::de::DeserializeOwned>(record: &[u8]) -> bool {
    let accepted = decode_meta::<T>(path(), VOTE, record).is_ok();
    assert_eq!(accepted, round_trip_bytes::<T>(record).is_some());
    accepted
}

/// One record of each type.
pub(crate) fn stored_record_seeds() -> Vec<Vec<u8>> {
    let entries = entries().into_iter().map(|entry| {
        let stored = [&log_key(entry.log_id.index)[..], &codec::encode(&entry)].concat();
        with_selector(0, &stored)
    });
    let position =
        Position { last_applied: Some(log_id(2, 7)), membership: StoredMembership::new(Some(log_id(1, 0)), members()) };
    let owner =
        LogOwner { cluster_id: "bazaar-0123456789abcdef".into(), id: RaftId { replica: 2, incarnation: 0xabcd } };
    let totals = Totals { orders: 1, digest: Digest::default().extended(&order()) };
    let others = [
        codec::encode(&Vote::new_committed(3, RaftId::initial(1))),
        codec::encode(&Some(log_id(2, 8))),
        codec::encode(&log_id(2, 3)),
        codec::encode(&owner),
        log_key(256).to_vec(),
        codec::encode(&order()),
        codec::encode(&outcome()),
        codec::encode(&stock()),
        codec::encode(&position),
        codec::encode(&totals),
        codec::encode(&totals.digest),
        codec::encode(&stock()),
    ];
    let Basket { id, time, account, .. } = samples::basket();
    let of_shop = [
        with_selector(6, &codec::encode(&samples::order_with_account())),
        with_selector(
            7,
            &codec::encode(&StoredOutcome { outcome: bazaar_domain::Outcome::BasketRejected, ..outcome() }),
        ),
        with_selector(7, &codec::encode(&samples::basket())),
        with_selector(7, &codec::encode(&Hold { id, made: time, expires: time, account, token: None })),
        with_selector(7, &codec::encode(&AccountPosition { quantity: -3, held: 2 })),
        with_selector(12, &codec::encode(&samples::stock_with_rules())),
    ];
    entries.chain(of_shop).chain(others.iter().zip(1..).map(|(record, kind)| with_selector(kind, record))).collect()
}
