//! Counts the events of a run: a fault that never happens tests nothing.

use std::fmt;

macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident = $description:literal,)+) => {
        /// Something that happens and is counted.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Counter {
            $($(#[$doc])* $variant,)+
        }

        impl Counter {
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)+
                }
            }
        }
    };
}

counters! {
    /// Anything that the scheduler let happen.
    Event = "events",
    /// A client was told what became of its trade.
    TradeAnswered = "trades answered",
    /// A client was shown a stock.
    LookupAnswered = "lookups answered",
    /// From a cache.
    Hit = "of them from a cache",
    /// A client was shown orders, or that there are none.
    ReadAnswered = "order reads answered",
    /// A client was refused, or never answered.
    Unanswered = "operations refused or never answered",
    /// An order was made.
    Order = "orders",
    /// An entry of several trades was applied for the first time.
    SharedEntry = "entries of several trades",
    RejectedBasket = "baskets rejected",
    ConfirmedHold = "holds confirmed",
    CancelledHold = "holds cancelled",
    ExpiredHold = "holds expired",
    Sweep = "sweeps of holds",
    Return = "returns",
    WrongClock = "leaders with a wrong wall clock",
    /// A replica got the votes.
    Election = "elections",
    /// A replica took the whole state from another one.
    SnapshotInstalled = "snapshots installed",
    /// The catalog was sent the whole inventory.
    InventorySent = "inventories sent to the catalog",
    /// The lease of a cache ended.
    Lapse = "leases of caches that lapsed",
    /// A replica died.
    ReplicaDied = "crashes of replicas",
    /// It lost entries that were not synced.
    EntriesLost = "of them with entries lost that were not synced",
    /// It lost part of what it had applied.
    AppliedLost = "of them with a part lost of what was applied",
    /// The catalog died.
    CatalogDied = "crashes of catalogs",
    /// It came back with an older copy.
    CopyLost = "of them with an older copy afterwards",
    /// A frontend died.
    FrontendDied = "crashes of frontends",
    /// All replicas and the catalog died at once.
    PowerCut = "power cuts",
    /// A replica stood still.
    ReplicaPaused = "paused replicas",
    /// The catalog stood still.
    CatalogPaused = "paused catalogs",
    /// A frontend stood still.
    FrontendPaused = "paused frontends",
    /// One of these lasted longer than a lease.
    LongPause = "pauses longer than a lease",
    /// A process was cut off from all others.
    CutOff = "processes that were disconnected",
    /// A leader was cut off from the other replicas, and from nobody else.
    Deposed = "replicas that were disconnected from replicas only",
    /// A leader was cut off from the catalog.
    CutFromCatalog = "replicas that were disconnected from the catalog only",
    /// A leader had the catalog on its side, and the other replicas not.
    Split = "leaders with the catalog on their side, and no other replica",
    /// One process did not reach another, but was reached.
    CutOneWay = "connections cut in one direction",
    /// What one process sent to another came late.
    Held = "connections with all messages delayed",
    /// A frontend's lease requests came late.
    LeaseRequestsHeld = "frontends whose lease requests were held back",
    /// What one process sent to another came again.
    RepeatedAll = "connections with all messages repeated",
    /// The catalog stayed away until trades had gone on without it.
    TradedWithoutCatalog = "runs in which trades went on without a catalog",
    /// A message was lost, or met a dead process or a cut.
    Lost = "messages lost",
    /// A message came late.
    Late = "messages late",
    /// A message came again.
    Repeated = "messages repeated",
}

/// How often each of them happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counters([u64; Counter::ALL.len()]);

impl Default for Counters {
    fn default() -> Self {
        Self([0; Counter::ALL.len()])
    }
}

impl Counters {
    pub fn of(&self, counter: Counter) -> u64 {
        self.0[counter as usize]
    }

    pub fn count(&mut self, counter: Counter) {
        self.add(counter, 1);
    }

    pub fn add(&mut self, counter: Counter, times: u64) {
        self.0[counter as usize] += times;
    }

    pub fn add_all(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own += other;
        }
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for counter in Counter::ALL {
            writeln!(f, "{:>12}  {}", self.of(*counter), counter.description())?;
        }
        Ok(())
    }
}
