//! Fuzzes the catalog with messages from a leader and with stored records.

use std::collections::HashMap;

use bazaar_catalog::{
    mirror::{Advance, BatchVerdict, Change, InventoryCopy, Mirror, StockUpdate},
    store::CopyOrigin,
};
use bazaar_protocol::{
    MonotonicTime,
    config::LeaseConfig,
    internal::{InventorySnapshot, PublishBatch},
};
use bazaar_shop::{Stock, StockChange, codec};

use crate::{round_trip, selected, stock, with_selector};

/// Two kinds of stored records, and sequences of messages.
const KINDS: usize = 3;
/// Long after the startup silence.
const NOW: MonotonicTime = MonotonicTime::from_millis(3_600_000);

/// Panics if it finds a bug. Returns whether any input was accepted.
pub(crate) fn catalog_messages(bytes: &[u8]) -> bool {
    let Some((kind, rest)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 => round_trip::<CopyOrigin>(rest).is_some(),
        1 => round_trip::<Stock>(rest).is_some(),
        _ => messages(rest),
    }
}

/// Each message is prefixed with a one-byte kind and a two-byte length.
fn messages(mut bytes: &[u8]) -> bool {
    let mut mirror = Mirror::new(LeaseConfig::default(), InventoryCopy::default(), MonotonicTime::ZERO);
    let mut accepted = false;
    while let Some((&[kind, high, low], rest)) = bytes.split_first_chunk::<3>()
        && let Some((record, rest)) = rest.split_at_checked(usize::from(u16::from_be_bytes([high, low])))
    {
        accepted |= if kind.is_multiple_of(2) { batch(&mut mirror, record) } else { inventory(&mut mirror, record) };
        bytes = rest;
    }
    accepted
}

/// Applies a published batch as the catalog does.
fn batch(mirror: &mut Mirror, record: &[u8]) -> bool {
    let Some(batch) = round_trip::<PublishBatch>(record) else { return false };
    let before = mirror.applied();
    let Ok(BatchVerdict::Apply(change)) = mirror.check_batch(&batch) else { return false };
    assert_eq!(change.through, if batch.previous == before { batch.through } else { before }, "no entry is skipped");
    let StockUpdate::Changed(changed) = change.update.clone() else { panic!("a batch replaces the inventory") };
    for stock in &changed {
        assert!(mirror.record(stock.name).is_none_or(|own| own.version < stock.version), "versions only grow");
    }
    expose(mirror, change);
    for stock in changed {
        let shown = Some(stock).filter(|stock| stock.is_listed());
        assert_eq!(mirror.stock(stock.name).copied(), shown, "lookups return the published values");
    }
    true
}

/// Replaces the inventory as the catalog does.
fn inventory(mirror: &mut Mirror, record: &[u8]) -> bool {
    let Some(inventory) = round_trip::<InventorySnapshot>(record) else { return false };
    if !mirror.accepts_inventory(&inventory).unwrap_or(false) {
        return false;
    }
    let stocks: HashMap<_, _> = inventory.stocks.iter().map(|stock| (stock.name, *stock)).collect();
    let listed = stocks.values().filter(|stock| stock.is_listed()).count();
    let index = inventory.index;
    expose(mirror, inventory.into());
    assert_eq!((mirror.applied(), mirror.stock_count()), (index, listed));
    true
}

/// No frontend has a lease, so the change is exposed immediately.
fn expose(mirror: &mut Mirror, change: Change) {
    let through = change.through;
    assert!(mirror.begin(change).is_empty());
    assert!(matches!(mirror.advance(NOW), Advance::Exposed(_)));
    assert_eq!((mirror.applied(), mirror.exposed()), (through, through));
}

/// One record of each kind, and a sequence of messages: inventories, each followed by the same batch twice.
pub(crate) fn catalog_message_seeds() -> Vec<Vec<u8>> {
    let cluster_id = || "bazaar-0123456789abcdef".to_owned();
    let message = |kind: u8, record: &[u8]| {
        let length = u16::try_from(record.len()).expect("small");
        [&[kind][..], &length.to_be_bytes(), record].concat()
    };
    let position = CopyOrigin { cluster_id: cluster_id().parse().unwrap(), applied: 7 };
    let mut sent = Vec::new();
    // No version follows the highest one, which must not crash the catalog.
    for (index, version) in [(7, 2), (10, u64::MAX)] {
        let stocks = vec![Stock { version, ..stock() }];
        let inventory = codec::encode(&InventorySnapshot { index, stocks });
        let changes =
            vec![StockChange { previous_version: Some(version), stock: Stock { on_hand: 90, version: 5, ..stock() } }];
        let batch = codec::encode(&PublishBatch { previous: index, through: index + 2, changes });
        sent.extend([message(1, &inventory), message(0, &batch), message(0, &batch)].concat());
    }
    vec![
        with_selector(0, &codec::encode(&position)),
        with_selector(1, &codec::encode(&stock())),
        with_selector(2, &sent),
    ]
}
