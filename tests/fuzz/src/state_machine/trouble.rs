//! What can happen to a replica while it loads the records of an entry: they are not in memory, a query writes the
//! unwritten changes, RocksDB stalls that write, or a read fails. None of it may change the result.
//!
//! The trouble follows from the bytes of the entry, so the fuzzer steers it, and an input reproduces it.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, ThreadId},
};

use bazaar_order_raft::{
    raft::{
        fault::{Fault, FaultKind},
        types::Entry,
    },
    state_machine::{
        ReplicatedState,
        families::{ORDERS, OUTCOMES, ROWS},
        store::Access,
    },
};
use bazaar_shop::{Operation, order::Decision};
use openraft::EntryPayload;

use super::plan::Role;

/// What happens after each read of one column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Nothing,
    Flush,
    /// A flush whose first attempts are stalled.
    StalledFlush,
    FailOnce,
    Fail,
}

/// The trouble of one entry, and what has come of it.
struct Trouble {
    event: Event,
    family: &'static str,
    /// The runtime's thread, if all reads must leave it, as they do when nothing is cached.
    cold_on: Option<ThreadId>,
    writes: AtomicUsize,
    has_failed: AtomicBool,
    /// Whether apply has read a record that was not loaded. From then on, it holds the lock that a flush needs.
    has_read_unloaded: AtomicBool,
}

impl Trouble {
    fn interfere(&self, state: &ReplicatedState, access: Access<'_>) -> Result<(), Fault> {
        const STALLED_WRITES: usize = 2;
        let would_block = || Err(Fault::new(FaultKind::WouldBlock, "the fuzzer says so"));
        let is_loading = !self.has_read_unloaded.load(SeqCst);
        match access {
            Access::NotLoaded => self.has_read_unloaded.store(true, SeqCst),
            Access::Write if self.event == Event::StalledFlush && self.writes.fetch_add(1, SeqCst) < STALLED_WRITES => {
                return would_block();
            }
            Access::Read { .. } if is_loading && self.cold_on == Some(thread::current().id()) => return would_block(),
            Access::Read { family, .. } if family == self.family => match self.event {
                // On the runtime's thread, a stalled flush fails. The query would then try again on another one.
                Event::Flush | Event::StalledFlush if is_loading => drop(state.flush_db()),
                Event::Fail | Event::FailOnce if !self.has_failed.swap(true, SeqCst) || self.event == Event::Fail => {
                    return Err(Fault::corrupt("the fuzzer says so"));
                }
                _ => {}
            },
            Access::Read { .. } | Access::Write => {}
        }
        Ok(())
    }
}

/// Makes the trouble of one replica.
pub(super) struct Troublemaker {
    role: Role,
    /// `None` between entries.
    current: Mutex<Option<Arc<Trouble>>>,
}

impl Troublemaker {
    pub(super) fn new(role: Role) -> Arc<Self> {
        Arc::new(Self { role, current: Mutex::new(None) })
    }

    /// Call this whenever `state` has a new database.
    pub(super) fn attach(self: &Arc<Self>, state: &Arc<ReplicatedState>) {
        let maker = Arc::clone(self);
        let weak = Arc::downgrade(state);
        state.intercept(move |access| {
            let trouble = maker.current.lock().expect("nothing panics under it").clone();
            trouble.zip(weak.upgrade()).map_or(Ok(()), |(trouble, state)| trouble.interfere(&state, access))
        });
    }

    /// Runs `apply`, which applies `entry`, with trouble. Checks that it fails only because of that trouble, and that it
    /// reads only records that were loaded.
    pub(super) fn during(
        &self,
        entry: &Entry,
        apply: impl FnOnce() -> Result<Vec<Decision>, Fault>,
    ) -> Result<Vec<Decision>, Fault> {
        let EntryPayload::Normal(command) = &entry.payload else { return apply() };
        let dice = *blake3::hash(&[&[self.role as u8], &command.bytes[..]].concat()).as_bytes();
        let trouble = Arc::new(Trouble {
            event: match dice[0] % 32 {
                0..=7 => Event::Flush,
                8..=9 => Event::StalledFlush,
                10..=11 => Event::FailOnce,
                12 => Event::Fail,
                _ => Event::Nothing,
            },
            family: [OUTCOMES, ORDERS, ROWS, ROWS][usize::from(dice[1] % 4)],
            cold_on: dice[2].is_multiple_of(4).then(|| thread::current().id()),
            writes: 0.into(),
            has_failed: false.into(),
            has_read_unloaded: false.into(),
        });
        *self.current.lock().expect("nothing panics under it") = Some(Arc::clone(&trouble));
        let result = apply();
        *self.current.lock().expect("nothing panics under it") = None;

        let has_failed = trouble.has_failed.load(SeqCst);
        assert!(has_failed || result.is_ok(), "{result:?}");
        if trouble.has_read_unloaded.load(SeqCst)
            && !has_failed
            && let Ok(decisions) = &result
        {
            let operations = command.decode().expect("the plan has encoded it").operations;
            assert!(
                uses_its_own_basket(&operations, decisions),
                "apply has read a record that common/shop/src/apply/prefetch.rs does not load: {operations:?}"
            );
        }
        result
    }
}

/// Whether an operation uses a basket that an earlier one of the same entry has created or changed. What it needs then
/// is unknown during the load (ADR 0036).
fn uses_its_own_basket(operations: &[Operation], decisions: &[Decision]) -> bool {
    operations.iter().enumerate().any(|(position, operation)| {
        let Operation::OnBasket(request) = operation else { return false };
        decisions[..position].iter().any(|earlier| matches!(earlier, Decision::Basket(it) if it.id == request.id))
    })
}
