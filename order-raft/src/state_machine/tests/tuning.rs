//! The options of the state database, and what stays out of its cache.

use rocksdb::properties::{BLOCK_CACHE_CAPACITY, BLOCK_CACHE_USAGE};

use super::*;
use crate::{
    raft::test_options::OptionsFile,
    state_machine::families::{FAMILIES, ORDERS, OUTCOMES, ROWS},
};

#[test]
fn the_state_has_a_fixed_format_bounded_memory_and_filters_for_new_keys() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let db = state.flush_db().unwrap();
    let files = fs::read_dir(&db.path).unwrap().map(|entry| entry.unwrap().path());
    let write_ahead = files.filter(|file| file.extension().is_some_and(|extension| extension == "log"));
    assert_eq!(write_ahead.map(|file| file.metadata().unwrap().len()).max(), Some(0), "the Raft log has the changes");
    let options = OptionsFile::of(&db.path);
    options.check_database("avoid_unnecessary_blocking_io=true");
    for family in FAMILIES {
        options.check_family(family, "write_buffer_size=33554432 max_write_buffer_number=3");
        options.check_family(family, "level0_file_num_compaction_trigger=8 max_bytes_for_level_base=536870912");
        let compression = if family == OUTCOMES { "compression=kNoCompression" } else { "compression=kLZ4Compression" };
        options.check_family(family, compression);
        options.check_tables(family, "cache_index_and_filter_blocks=true index_type=kTwoLevelIndexSearch");
        assert_eq!(db.db().property_int_value_cf(db.family(family), BLOCK_CACHE_CAPACITY).unwrap(), Some(128 << 20));
    }
    for family in [OUTCOMES, ROWS] {
        options.check_family(family, "memtable_whole_key_filtering=true memtable_prefix_bloom_size_ratio=0.050000");
        options.check_tables(family, "filter_policy=bloomfilter partition_filters=true metadata_block_size=16384");
    }
}

/// They would evict the filters that trades need.
#[test]
fn scans_of_all_orders_bypass_the_cache() {
    const KEYS_BYTES: u64 = 400 * 250;
    let (directory, state) = open();
    apply(&state, 1, &listed());
    let trades = (0..400).map(|number| trade(&format!("{number:0>250}"), "A", [Side::Buy, Side::Sell][number % 2], 1));
    apply(&state, 2, &Command::new(trades.collect()));
    state.save().unwrap();
    let db = state.current_db();
    let cached = || db.db().property_int_value_cf(db.family(ORDERS), BLOCK_CACHE_USAGE).unwrap().unwrap();
    let before = cached();
    db.compute_totals().unwrap();
    db.scrub(ORDERS, &[]).unwrap();
    invariants::verify(&db).unwrap();
    salvage::assemble(&db, &[], &StateDb::open(&directory.path().join("copy"), Faults::new(None)).unwrap()).unwrap();
    assert!(cached() < before + KEYS_BYTES / 2);
    db.dump().unwrap();
    assert!(cached() > before + KEYS_BYTES / 2, "an ordinary scan fills the cache");
}
