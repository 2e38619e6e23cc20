//! Which batches and inventories enter the mirror (R9).

use bazaar_protocol::{
    ApiError,
    internal::{InventorySnapshot, PublishBatch},
};
use bazaar_shop::{
    StockChange,
    limits::{STOCK_QUANTITY_MAX, STOCKS_MAX},
};

use super::*;

fn change(text: &str, previous_version: Option<u64>, version: u64) -> StockChange {
    StockChange { previous_version, stock: stock(text, 7, version) }
}

fn batch(previous: u64, through: u64, changes: &[StockChange]) -> PublishBatch {
    PublishBatch { previous, through, changes: changes.to_vec() }
}

fn inventory(index: u64, stocks: Vec<Stock>) -> InventorySnapshot {
    InventorySnapshot { index, stocks }
}

#[test]
fn a_batch_that_continues_the_copy_moves_it_to_its_end() {
    let changes = [change("A", Some(1), 500), change("C", None, 2)];
    let expected = changed(14, changes.map(|change| change.stock).to_vec());
    assert_eq!(mirror().check_batch(&batch(10, 14, &changes)), Ok(BatchVerdict::Apply(expected)));
    assert_eq!(mirror().check_batch(&batch(10, 10, &[])), Ok(BatchVerdict::Apply(changed(10, Vec::new()))));
}

#[test]
fn a_batch_that_is_old_overlaps_or_leaves_a_gap_changes_nothing() {
    for (previous, through) in [(7, 9), (9, 10), (9, 12), (11, 12)] {
        for change in [change("A", Some(1), 2), change("A", None, 2)] {
            let verdict = mirror().check_batch(&batch(previous, through, &[change]));
            assert_eq!(verdict, Ok(BatchVerdict::Apply(changed(10, Vec::new()))), "({previous}, {through}]");
        }
    }
}

#[test]
fn a_change_that_does_not_continue_the_version_needs_the_inventory() {
    for wrong in [
        change("B", Some(2), 3),
        change("B", None, 2),
        change("B", Some(1), 1),
        change("C", Some(1), 2),
        change("C", None, 0),
    ] {
        let verdict = mirror().check_batch(&batch(10, 11, &[change("A", Some(1), 2), wrong]));
        assert_eq!(verdict, Ok(BatchVerdict::NeedsInventory(wrong)));
    }
}

#[test]
fn impossible_numbers_never_enter_the_copy() {
    let possible = Stock { max_quantity: Some(100), ..stock("A", 100, 2) };
    let most = STOCK_QUANTITY_MAX;
    let largest = Stock { held: most, trade_volume: most, ..stock("B", most, 1 << 53) };
    assert_eq!(mirror().accepts_inventory(&inventory(11, vec![possible, largest])), Ok(true));
    for stock in [
        Stock { held: u64::MAX, max_quantity: None, ..possible },
        Stock { on_hand: STOCK_QUANTITY_MAX + 1, max_quantity: None, ..possible },
        Stock { trade_volume: STOCK_QUANTITY_MAX + 1, ..possible },
        Stock { version: largest.version + 1, ..possible },
    ] {
        let change = StockChange { previous_version: Some(1), stock };
        assert_eq!(mirror().check_batch(&batch(10, 11, &[change])), Ok(BatchVerdict::NeedsInventory(change)));
        let refusal = ApiError::invalid("invalid inventory: stock A has a value out of range");
        assert_eq!(mirror().accepts_inventory(&inventory(11, vec![stock])), Err(refusal));
    }
}

#[test]
fn the_number_of_stocks_is_limited() {
    // The mirror has two stocks, so the last of these is one too many.
    let new: Vec<_> = (1..STOCKS_MAX).map(|number| change(&format!("S{number:06}"), None, 1)).collect();
    assert_eq!(mirror().check_batch(&batch(10, 11, &new)), Ok(BatchVerdict::NeedsInventory(*new.last().unwrap())));
    // A change of a known stock does not count.
    let fitting = &[&[change("A", Some(1), 2)], &new[..new.len() - 1]].concat();
    let all = changed(11, fitting.iter().map(|change| change.stock).collect());
    assert!(mirror().check_batch(&batch(10, 11, fitting)) == Ok(BatchVerdict::Apply(all)));
    let accepts = |count| mirror().accepts_inventory(&inventory(11, vec![new[0].stock; count]));
    let refusal = format!("the inventory has {} stocks, but at most {STOCKS_MAX} are allowed", STOCKS_MAX + 1);
    assert_eq!([STOCKS_MAX, STOCKS_MAX + 1].map(accepts), [Ok(true), Err(ApiError::invalid(refusal))]);
}

#[test]
fn a_batch_that_contradicts_itself_is_rejected() {
    let a = change("A", Some(1), 2);
    let b = change("B", Some(1), 2);
    let unsorted = "expected one change for each stock, sorted by name";
    for (batch, reason) in [
        (batch(10, 9, &[]), "it starts after index 10 and ends at 9"),
        (batch(10, 10, &[a]), "it starts after index 10 and ends at 10"),
        (batch(10, 11, &[b, a]), unsorted),
        (batch(10, 11, &[a, a]), unsorted),
    ] {
        assert_eq!(mirror().check_batch(&batch), Err(ApiError::invalid(format!("invalid batch: {reason}"))));
    }
}

#[test]
fn only_a_newer_inventory_replaces_the_copy() {
    let accepted = [9, 10, 11].map(|index| mirror().accepts_inventory(&inventory(index, Vec::new())).unwrap());
    assert_eq!(accepted, [false, false, true]);
}
