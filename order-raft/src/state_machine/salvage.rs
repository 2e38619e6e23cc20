//! Assembles one intact state from several that are corrupt in different places, for a recovery.
//!
//! Orders and outcomes never change once they are written. So if one state cannot read some of them, any state that is
//! at least as new can supply them; its later rows are omitted. All other rows do change, so only a state that ends at
//! the same log entry can supply those. The index is not copied, because the replicas rebuild it.

use anyhow::{Result, ensure};
use bazaar_runtime::Shown;
use bazaar_shop::{apply::rows::INDEX, codec, order::StoredOutcome};
use rocksdb::{ReadOptions, WriteBatch};

use super::{
    families::{FAMILIES, ORDERS, OUTCOMES, ROWS},
    index_of,
    store::{STEP_BYTES, StateDb},
};
use crate::raft::fault::Fault;

/// Fills the empty database `copy` with the content of `base`. Rows that are corrupt in `base` are read from `others`.
/// The copy shares no file with its sources. Blocks.
///
/// # Errors
/// If some rows are unreadable in every source, or the orders do not match their digest. `copy` is then incomplete.
pub fn assemble(base: &StateDb, others: &[&StateDb], copy: &StateDb) -> Result<()> {
    let last = base.position()?.last_applied;
    let totals = base.totals()?;
    for family in FAMILIES {
        let never_changes = [ORDERS, OUTCOMES].contains(&family);
        // Another state may supply rows if its orders do not contradict those of `base`, and it ends at the same entry.
        // For rows that never change, it may also end later.
        let can_stand_in = |other: &&StateDb| {
            let Ok(position) = other.position() else { return false };
            let contradicts = other.digest_at(totals.orders).is_ok_and(|digest| digest != Some(totals.digest));
            !contradicts && (position.last_applied == last || (never_changes && position.last_applied > last))
        };
        let sources: Vec<&StateDb> = [base].into_iter().chain(others.iter().copied().filter(can_stand_in)).collect();
        // A newer state also has orders and outcomes from after the end of `base`. Leave those out.
        let belongs = |key: &[u8], record: &[u8]| match family {
            ORDERS => key <= &totals.orders.to_be_bytes()[..],
            // A record that cannot be decoded is kept, so that its key cannot trade again.
            OUTCOMES => !codec::decode::<StoredOutcome>(record).is_ok_and(|stored| stored.log_index > index_of(last)),
            _ => true,
        };
        copy_family(&sources, family, copy, belongs)?;
    }
    copy.save()?;
    ensure!(copy.compute_totals()? == totals, "the orders in {} do not match their digest", base.path.shown());
    Ok(())
}

/// Copies the rows of one column family for which `belongs` is true, in key order. When a source hits corruption, the
/// next source continues after the last key that was read. Fails if all sources fail at the same place.
fn copy_family(
    sources: &[&StateDb],
    family: &str,
    copy: &StateDb,
    belongs: impl Fn(&[u8], &[u8]) -> bool,
) -> Result<(), Fault> {
    let mut next = Vec::new();
    let mut batch = WriteBatch::default();
    // The errors of the sources that could not continue from the key `next`.
    let mut faults = Vec::new();
    for source in sources.iter().cycle() {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        if family == ROWS {
            options.set_iterate_upper_bound([INDEX]);
        }
        let mut rows = source.db().raw_iterator_cf_opt(source.family(family), options);
        rows.seek(&next);
        while let Some((key, record)) = rows.item() {
            if belongs(key, record) {
                batch.put_cf(copy.family(family), key, record);
            }
            if batch.size_in_bytes() > STEP_BYTES {
                copy.write(std::mem::take(&mut batch))?;
            }
            // Appending a zero byte gives the first possible key after `key`, where another source would continue.
            next = [key, &[0]].concat();
            faults.clear();
            rows.next();
        }
        let Err(error) = rows.status() else { break };
        faults.push(source.failed(family, &error));
        if faults.len() == sources.len() {
            return Err(faults.swap_remove(0));
        }
    }
    copy.write(batch)
}
