//! Orders that share rows: every read path, across all entry and write boundaries.

use super::*;
use crate::state_machine::{families::ORDERS, order_rows::GROUP_ORDERS};

/// Applies one entry for each element, with that many orders. Writes to the database after those marked `true`.
fn state_after(entries: impl IntoIterator<Item = (u64, bool)>) -> (tempfile::TempDir, Arc<ReplicatedState>) {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    for (index, (orders, is_written)) in (2..).zip(entries) {
        let before = state.totals().orders;
        let trades = (before..before + orders)
            .map(|number| trade(&number.to_string(), "A", [Side::Buy, Side::Sell][number as usize % 2], 1));
        apply(&state, index, &Command::new(trades.collect::<Vec<_>>()));
        if is_written {
            state.flush_db().unwrap();
        }
    }
    (directory, state)
}

#[test]
fn only_a_whole_group_from_one_entry_shares_a_row() {
    let (_directory, state) = state_after([(14, false), (19, false)]);
    let db = state.flush_db().unwrap();
    let rows = db.db().iterator_cf(db.family(ORDERS), rocksdb::IteratorMode::Start);
    let keys = Vec::from_iter(rows.map(|row| u64::from_be_bytes((*row.unwrap().0).try_into().unwrap())));
    assert_eq!(keys, Vec::from_iter((1..=16).chain([32, 33])));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn rows_depend_on_the_log_alone_and_every_order_can_be_read(
        entries in prop::collection::vec((1..4 * GROUP_ORDERS, any::<bool>()), 1..8),
    ) {
        let (_directory, state) = state_after(entries.iter().copied());
        let (_other_directory, other) = state_after(entries.iter().map(|(orders, is_written)| (*orders, !is_written)));
        let db = state.flush_db().unwrap();
        prop_assert!(db.dump().unwrap() == other.flush_db().unwrap().dump().unwrap());

        let count: u64 = entries.iter().map(|(orders, _)| orders).sum();
        let all = db.orders_after(0, usize::MAX).unwrap();
        prop_assert!(all.iter().map(|order| order.number).eq(1..=count));
        let mut digest = Digest::default();
        for order in &all {
            digest = digest.extended_by_record(&bazaar_shop::codec::encode(order));
            prop_assert_eq!(db.order(order.number).unwrap(), Some(order.clone()));
            prop_assert_eq!(db.orders_after(order.number, usize::MAX).unwrap(), &all[order.number as usize..]);
            prop_assert_eq!(db.digest_at(order.number).unwrap(), Some(digest));
        }
        for absent in [0, count + 1, u64::MAX] {
            prop_assert_eq!(db.order(absent).unwrap(), None);
        }
        prop_assert!(db.orders_after(u64::MAX, 1).unwrap().is_empty());
    }
}

#[test]
fn a_group_shares_a_row_only_up_to_4_096_bytes() {
    for (extra_bytes, rows) in [(0, 1), (1, 16)] {
        let record = |number| vec![0; 256 + if number == 1 { extra_bytes } else { 0 }];
        let order = |number| bazaar_shop::apply::NewOrder { number, log_index: 1, record: record(number) };
        assert_eq!(order_rows::pack(&Vec::from_iter((1..=GROUP_ORDERS).map(order))).count(), rows);
    }
}
