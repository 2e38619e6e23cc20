//! Generates responses and checks them.
//!
//! The model generates every possible response immediately and remembers it. This makes the requirements on all later
//! responses as strict as any client could make them. It loses no generality, because a response does not change a
//! process.

use std::{any::Any, fmt};

use bazaar_catalog::mirror::Serving;
use bazaar_frontend::lookup::cache::Lookup;
use bazaar_protocol::{LogPosition, MonotonicTime, internal::Announcement};

use crate::{
    goals::{Goal, Goals},
    log::{Content, name},
    state::{Owner, State, WaitingLookup},
    trace::{frontend_name, replica_name, stock_name},
};

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// A lookup returned an older version than a client had seen before it started.
    StaleLookup {
        by: String,
        stock: usize,
        version: u64,
        /// The version seen before.
        shown: u64,
    },
    /// An order that a client had seen was reported as missing.
    MissingOrder { by: String },
    /// The catalog's exposed index decreased within one incarnation.
    ExposureWentBack { from: u64, to: u64 },
    /// The catalog mistook its correct copy for a wrong one.
    FalseAlarm,
    /// A change has waited for a frontend for longer than one lease (R8).
    LongPause,
    /// Lookups wait for an entry that is exposed, or that a later leader has shown to be lost (R13).
    EndlessWait(LogPosition),
    /// An assertion in the service code failed with this message.
    Assertion(String),
}

impl Violation {
    pub(crate) fn of_panic(payload: &dyn Any) -> Self {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or_default();
        Self::Assertion(message.lines().next().unwrap_or_default().to_owned())
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StaleLookup { by, stock, version, shown } => {
                let stock = stock_name(*stock);
                write!(
                    f,
                    "{by} serves a lookup of {stock} with version {version}, but a client already saw version {shown}"
                )
            }
            Self::MissingOrder { by } => write!(f, "{by} reports an order as missing, but a client already saw it"),
            Self::ExposureWentBack { from, to } => {
                write!(f, "the catalog's exposed index decreases from {from} to {to}")
            }
            Self::LongPause => f.write_str("a change waits for a frontend for longer than one lease"),
            Self::EndlessWait(LogPosition { term, index }) => {
                write!(f, "lookups wait for index {index} of term {term}, although nothing more will arrive for it")
            }
            Self::Assertion(message) => f.write_str(message),
            Self::FalseAlarm => f.write_str("the catalog asks for the inventory although its copy is correct"),
        }
    }
}

/// The effects of one step.
#[derive(Debug, Default)]
pub struct Record {
    pub goals: Goals,
    pub violation: Option<Violation>,
    /// Descriptions for a trace; `None` if they are not needed.
    pub notes: Option<Vec<String>>,
}

impl Record {
    /// A record that keeps notes.
    pub fn with_notes() -> Self {
        Self { notes: Some(Vec::new()), ..Self::default() }
    }

    /// Adds a note, if notes are kept.
    pub fn note(&mut self, note: impl FnOnce() -> String) {
        if let Some(notes) = &mut self.notes {
            notes.push(note());
        }
    }

    /// Only keeps the first violation.
    pub fn fail(&mut self, violation: Violation) {
        self.violation.get_or_insert(violation);
    }
}

/// Generates and checks every response that is possible after a step. `before` is the state before the step.
pub fn observe(state: &mut State, before: &State, record: &mut Record) {
    check_exposure(state, before, record);
    learn_exposure(state, record);
    if state.spent.announcements > 0 {
        release_announced(state, record);
        check_waits(state, record);
        serve_waiting_lookup(state, record);
    }
    let mut shown_before = before.shown;
    loop {
        let shown = state.shown;
        for replica in 0..state.replicas.len() {
            serve_trades_and_reads(state, replica, record);
        }
        // A process that did not change gives the same responses as before, unless time or the requirements changed.
        let is_new = shown != shown_before || state.shown != shown || state.spent.ticks != before.spent.ticks;
        if is_new || !state.catalog.is(&before.catalog) {
            serve_at_catalog(state, record);
        }
        for frontend in 0..state.frontends.len() {
            if is_new || !state.frontends[frontend].is(&before.frontends[frontend]) {
                serve_from_cache(state, frontend, record);
            }
        }
        if state.shown == shown || record.violation.is_some() {
            return;
        }
        shown_before = shown;
    }
}

fn check_exposure(state: &mut State, before: &State, record: &mut Record) {
    let from = state.catalog.exposed;
    let to = state.catalog.mirror.exposed();
    if state.spent.crashes == before.spent.crashes && to < from {
        record.fail(Violation::ExposureWentBack { from, to });
    }
    if to != from {
        state.catalog().exposed = to;
    }
}

/// Every leader learns immediately what the catalog has exposed. Learning it later would only delay responses.
fn learn_exposure(state: &mut State, record: &mut Record) {
    let exposed = state.catalog.mirror.reply(state.now(Owner::Catalog)).exposed;
    for replica in 0..state.replicas.len() {
        let known = &state.replicas[replica];
        if known.believes_it_leads() && exposed > known.release.catalog_exposed() {
            state.replica(replica).release.exposed(exposed);
            record.note(|| format!("{} learns that the catalog exposed index {exposed}", replica_name(replica)));
        }
    }
}

/// Like `Publishing::follow_announcements`.
fn release_announced(state: &mut State, record: &mut Record) {
    for replica in 0..state.replicas.len() {
        let known = state.replicas[replica].clone();
        let is_complete = |sent: &Announcement| {
            let changes = state.log.batch(sent.entry.index - 1, sent.entry.index).changes;
            changes.iter().all(|change| sent.contains(change.stock.name))
        };
        let index = known.announcer.covered_through(known.release.catalog_exposed(), known.applied, is_complete);
        if state.replica(replica).release.covered(index) && index > known.own_first {
            record.goals.add(Goal::ReleasedByAnnouncement);
            record.note(|| format!("{} finds index {index} covered by its announcement", replica_name(replica)));
        }
    }
}

/// Checks that no lookup would wait for an entry that cannot arrive any more.
fn check_waits(state: &State, record: &mut Record) {
    let mirror = &state.catalog.mirror;
    let leader = &state.replicas[state.elected_replica];
    let has_taken_over = !leader.has_dead_link && leader.last_announced.min(mirror.exposed()) >= leader.own_first;
    for entry in (0..state.stocks()).filter_map(|stock| mirror.entry_to_await(Some(name(stock)))) {
        if entry.index <= mirror.exposed() || (entry.term < state.term && has_taken_over) {
            record.fail(Violation::EndlessWait(entry));
        }
    }
}

/// Serves the waiting lookup as soon as the catalog allows it. It need not show what clients have seen meanwhile.
fn serve_waiting_lookup(state: &mut State, record: &mut Record) {
    let Some(WaitingLookup { stock, entry, shown }) = state.catalog.lookup else { return };
    let mirror = &state.catalog.mirror;
    let reading = mirror.peek(name(stock), Some(entry), state.now(Owner::Catalog));
    if matches!(reading.serving, Serving::Awaits(_)) && entry.index <= reading.index {
        record.fail(Violation::EndlessWait(entry));
    }
    let (Serving::Yes, Some(read)) = (reading.serving, reading.value) else { return };
    if read.version < shown {
        let by = "after a wait, the catalog".to_owned();
        record.fail(Violation::StaleLookup { by, stock, version: read.version, shown });
    }
    record.goals.add(if entry.index > reading.index { Goal::WaitForLostEntryEnded } else { Goal::WaitEnded });
    if mirror.entry_to_await(Some(name(stock))).is_some() {
        record.goals.add(Goal::WaitEndedBeforeNext);
    }
    state.shown.versions[stock] = state.shown.versions[stock].max(read.version);
    state.catalog().lookup = None;
}

fn serve_trades_and_reads(state: &mut State, replica: usize, record: &mut Record) {
    let now = state.now(Owner::Replica(replica));
    let known = &state.replicas[replica];
    let Some(term) = known.release.term() else { return };
    // Only the newest leader can confirm a read with a quorum. After that, the read may wait for a long time.
    let confirms = state.elected_replica == replica && known.admits(now);
    if confirms && !known.has_confirmed_reads {
        state.replica(replica).has_confirmed_reads = true;
    }
    let known = &state.replicas[replica];
    let of_its_term = |(_, entry): &(u64, crate::log::Entry)| entry.term == term;
    let last_released = state.log.range(0, known.released(now)).filter(of_its_term).map(|(index, _)| index).last();
    let readable = known.readable(now);
    let by_ack = known.release.catalog_exposed();
    if confirms && readable >= known.own_first && state.shown.order_index > known.applied {
        record.fail(Violation::MissingOrder { by: replica_name(replica) });
    }
    for index in [last_released.unwrap_or(0), readable] {
        show_order(state, replica, index, by_ack, record);
    }
}

/// A response shows the trade at an index, or the last one before it.
fn show_order(state: &mut State, replica: usize, index: u64, by_ack: u64, record: &mut Record) {
    let trade = |(index, entry): (u64, crate::log::Entry)| match entry.content {
        Content::Trade(stock) => Some((index, stock)),
        Content::Blank => None,
    };
    let log = state.log.clone();
    for (index, stock) in log.range(state.shown.order_index, index).filter_map(trade) {
        state.shown.order_index = index;
        let version = log.version(stock, index);
        // This includes the other stocks: the trade must have repaired all of a wrong copy.
        for (stock, shown) in state.shown.versions.iter_mut().enumerate() {
            *shown = log.version(stock, index).max(*shown);
        }
        let is_acked = index <= by_ack;
        record.goals.add(if is_acked { Goal::ReleasedByAck } else { Goal::ReleasedWithoutAck });
        if replica > 0 {
            record.goals.add(Goal::ReleasedBySecondLeader);
        }
        record.note(|| {
            let why = if is_acked { "the catalog exposed it" } else { "it was covered, or no lease was active" };
            let who = replica_name(replica);
            format!(
                "{who} acknowledges the trade at index {index}: {} has version {version} ({why})",
                stock_name(stock)
            )
        });
    }
}

/// Serves a lookup at a frontend that has no cache, or no lease.
fn serve_at_catalog(state: &mut State, record: &mut Record) {
    let now = state.now(Owner::Catalog);
    let catalog = state.catalog.clone();
    if catalog.mirror.serving(now) != Serving::Yes {
        return;
    }
    record.goals.add(Goal::Served);
    if state.spent.crashes > 0 {
        record.goals.add(Goal::ServedAfterCrash);
    }
    for stock in 0..state.stocks() {
        let Some(read) = catalog.mirror.stock(name(stock)) else { continue };
        // The stock is shown by its own lookup, and by a list.
        let is_served = |of| catalog.mirror.serving_after(catalog.mirror.entry_to_await(of), now) == Serving::Yes;
        if !is_served(Some(name(stock))) && !is_served(None) {
            continue;
        }
        if read.version > 1 {
            record.goals.add(Goal::ServedNewValue);
        }
        show_stock(state, "the catalog", stock, read.version, record);
    }
}

/// Looks up each stock in a frontend's cache.
fn serve_from_cache(state: &mut State, frontend: usize, record: &mut Record) {
    let now: MonotonicTime = state.now(Owner::Frontend(frontend));
    for stock in 0..state.stocks() {
        let Lookup::Hit(response) = state.frontend(frontend).cache.lookup(&name(stock), now) else { continue };
        let version = response.stock.version;
        record.goals.add(if version > 1 { Goal::HitNewValue } else { Goal::Hit });
        show_stock(state, &frontend_name(frontend), stock, version, record);
    }
}

fn show_stock(state: &mut State, by: &str, stock: usize, version: u64, record: &mut Record) {
    let shown = &mut state.shown.versions[stock];
    if version < *shown {
        return record.fail(Violation::StaleLookup { by: by.to_owned(), stock, version, shown: *shown });
    }
    if version > *shown {
        *shown = version;
        record.note(|| format!("{by} serves a lookup of {} with version {version}", stock_name(stock)));
    }
}
