//! Messages between the processes. They are sent as records (see [`crate::codec`]) in HTTP bodies, or
//! over the connection that the holder of a lease opens at [`LINK_PATH`].
//!
//! `docs/leases.md` explains the numbered lease rules (R1, R2 and so on).

use std::{net::SocketAddr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    api::ServiceAddress,
    error::{ApiError, ErrorKind},
    inventory::{Stock, StockChange},
    order::Decision,
    values::{ReplicaId, StockName},
};

/// The leader's response to a list of operations ([`OPERATIONS_PATH`]), after their entry is committed, applied and
/// released.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submitted {
    pub log_index: u64,
    /// One decision for each operation, in order.
    pub decisions: Vec<Decision>,
}

impl From<Submitted> for Vec<Decision> {
    fn from(submitted: Submitted) -> Self {
        submitted.decisions
    }
}

/// The stocks that the committed entries in `(previous, through]` have changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishBatch {
    pub cluster_id: String,
    /// The catalog applies the batch only if its copy is at exactly this log index (R13).
    pub previous: u64,
    /// The log index of the copy after the batch.
    pub through: u64,
    /// One for each changed stock, sorted by name.
    pub changes: Vec<StockChange>,
}

impl PublishBatch {
    /// A batch that covers no entry. The leader sends it to learn the catalog's log position from the reply.
    pub fn empty(cluster_id: &str) -> Self {
        Self { cluster_id: cluster_id.to_owned(), previous: 0, through: 0, changes: Vec::new() }
    }
}

/// All stocks at one log index (R10).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventorySnapshot {
    pub cluster_id: String,
    /// The log index of the snapshot.
    pub index: u64,
    pub stocks: Vec<Stock>,
}

/// The catalog's response to [`PublishBatch`] and [`InventorySnapshot`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishReply {
    /// The incarnation of the catalog.
    pub incarnation: u64,
    /// The log index of the catalog's copy, whether the request changed it or not. The next batch must start here.
    pub applied: u64,
    /// The last log index visible to readers (R7).
    pub exposed: u64,
    /// The batch started at the right log index, but a change was invalid or did not continue the version in the copy.
    /// The catalog applied nothing, and cannot get past that change without an [`InventorySnapshot`] (R13).
    pub needs_inventory: bool,
}

/// The query with which the catalog connects to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct CatalogHello {
    /// The incarnation of the catalog.
    pub incarnation: u64,
}

/// What the catalog sends over its connection to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogToReplica {
    /// Sent at fixed intervals. The lease starts at `asked_at`, a time of the catalog's clock. A replica that grants
    /// none does not respond.
    Renew { asked_at: Duration },
    /// The response to a batch or an inventory. The time for which the catalog waited for frontends is not its fault.
    Published { reply: PublishReply, waited_for_frontends: Duration },
}

/// What the leader sends over the catalog's connection. At most one batch or inventory is in flight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaToCatalog {
    /// The response to [`CatalogToReplica::Renew`], with its `asked_at`.
    Granted {
        asked_at: Duration,
        grant: LeaseGrant,
    },
    /// `commit_time` is what recent commits took. The catalog compares the delays of frontends with it (R15).
    Batch {
        batch: PublishBatch,
        commit_time: Duration,
    },
    Inventory(InventorySnapshot),
}

/// Leader to a joining replica, `POST /admin/join` on its admin listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub cluster_id: String,
}

/// The replica's response to [`JoinRequest`]. The replica has stored the cluster's id and accepts Raft messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    pub id: ReplicaId,
    pub incarnation: u64,
}

/// A replica with damaged data to the leader, `POST /admin/rejoin` on its admin listener. It names the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejoinRequest {
    /// Asks whether the cluster has a quorum without the sender. Changes nothing.
    Confirm(ReplicaId),
    /// Asks to replace the voter with this number by the incarnation that now runs at its addresses.
    Replace(ReplicaId),
}

impl RejoinRequest {
    pub fn replica(self) -> ReplicaId {
        let (Self::Confirm(id) | Self::Replace(id)) = self;
        id
    }
}

/// The leader's response to [`RejoinRequest`]. The replica may have lost the cluster's id with its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinReply {
    pub cluster_id: String,
}

/// The leader's grant (R1, R2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// The floor is a log index of this cluster.
    pub cluster_id: String,
    pub leader: ReplicaId,
    pub term: u64,
    pub duration_micros: u64,
    /// The leader's commit index. The catalog may use the grant only after it has exposed this index.
    pub floor: u64,
    /// Where the catalog can request its next lease.
    pub voters: Vec<ServiceAddress>,
}

/// Requests or renews the lease of a session (R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeRequest {
    /// The frontend's incarnation: a random number chosen at its start.
    pub frontend: u128,
    /// Later sessions have larger numbers.
    pub session: u64,
}

/// The catalog's response to [`SubscribeRequest`]. The frontend's lease starts when it sends the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubscribeReply {
    /// The incarnation of the catalog.
    pub incarnation: u64,
    pub session: u64,
    pub lease: FrontendLease,
}

/// The catalog's decision about a [`SubscribeRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FrontendLease {
    /// The frontend may use its cache for this long, counted from when it sent the request. At most one TTL.
    Granted(Duration),
    /// The frontend gets no new lease right now. An earlier one stays valid until it expires.
    Refused,
}

/// The frontend stops, so the catalog need not wait for its acks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsubscribeRequest {
    /// The frontend's incarnation.
    pub frontend: u128,
    pub session: u64,
}

/// These stocks are about to change.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InvalidationBatch {
    /// The incarnation of the catalog.
    pub incarnation: u64,
    pub session: u64,
    /// The number of the batch. The ack repeats it (R7).
    pub batch: u64,
    /// The log index of the change. From now on, the frontend must not cache older answers (R9).
    pub index: u64,
    pub stocks: InvalidatedStocks,
}

/// The stocks that a frontend must drop from its cache.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InvalidatedStocks {
    Named(Vec<StockName>),
    /// The catalog replaces its whole inventory (R10).
    All,
}

/// The frontend's response to [`InvalidationBatch`] (R7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InvalidationAck {
    /// The frontend's incarnation.
    pub frontend: u128,
    /// The catalog's incarnation, as in the batch.
    pub incarnation: u64,
    /// The frontend's current session. An ack for another session does not count.
    pub session: u64,
    pub batch: u64,
}

/// What a frontend sends over its connection to the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FrontendToCatalog {
    /// The first message: the frontend's incarnation, and the address of its public listener.
    Hello {
        frontend: u128,
        public: SocketAddr,
    },
    /// Sent at fixed intervals. `asked_at` is a time of the frontend's clock. Without a cache, there is no `request`.
    Renew {
        asked_at: Duration,
        request: Option<SubscribeRequest>,
        /// For the status: a list of stocks from the catalog has stalled recently.
        lists_stall: bool,
    },
    Acknowledge(InvalidationAck),
    /// At most [`FETCHES_MAX`] lookups. The catalog responds to these messages in order.
    Fetch(Vec<Fetch>),
    /// The last message. The catalog closes the connection.
    Leave(UnsubscribeRequest),
    /// At most [`PREFETCHES_MAX`] lookups for the cache, which the catalog reads once it has exposed `index`. It replaces
    /// an earlier one that still waits. Needs cluster version 5.
    Prefetch {
        index: u64,
        names: Vec<StockName>,
    },
}

/// What the catalog sends over a frontend's connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogToFrontend {
    /// The response to [`FrontendToCatalog::Renew`], with its `asked_at`.
    Renewed {
        asked_at: Duration,
        reply: Option<SubscribeReply>,
        serving: Serving,
    },
    Invalidate(InvalidationBatch),
    /// The response to [`FrontendToCatalog::Fetch`]: one reading for each lookup, in order.
    Fetched {
        cluster_id: Option<String>,
        readings: Vec<Reading<Option<Stock>>>,
    },
    /// The response to [`FrontendToCatalog::Prefetch`], with its `index`.
    Prefetched {
        index: u64,
        cluster_id: Option<String>,
        readings: Vec<Reading<Option<Stock>>>,
    },
}

/// A lookup that a frontend's cache cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    pub name: StockName,
    /// Whether the frontend wants to cache the response.
    pub for_cache: bool,
}

/// The result of a read at the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading<T> {
    pub value: T,
    /// A log index at which the stock had this value: the exposed one, or for a cacheable value the applied one.
    pub index: u64,
    /// Whether the frontend may cache the value: a single stock of which no change is pending.
    pub cacheable: bool,
    /// Whether the value is current.
    pub serving: Serving,
}

impl<T> Reading<T> {
    /// Fails with `catalog_unavailable` if the value is useless even for a client that accepts an old one.
    pub fn check_has_stocks(&self) -> Result<(), ApiError> {
        if self.index == 0 {
            // An empty copy would report every stock as not found.
            return Err(ApiError::new(ErrorKind::CatalogUnavailable, "the catalog has no stocks yet; try again"));
        }
        Ok(())
    }
}

/// Whether the catalog answers reads with current values, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Serving {
    Yes,
    /// Leases from before the start may still be valid (R6).
    Silent,
    /// The catalog has no valid lease.
    NoLease,
    /// The catalog has a lease, but has not exposed the lease's floor yet (R2).
    Behind,
}

impl Serving {
    /// Fails with `no_leader` or `catalog_unavailable` unless the catalog's values are current.
    pub fn check(self) -> Result<(), ApiError> {
        let (kind, message) = match self {
            Self::Yes => return Ok(()),
            Self::Silent => (
                ErrorKind::CatalogUnavailable,
                "the catalog has just started and waits until earlier leases have expired",
            ),
            Self::NoLease => {
                (ErrorKind::NoLeader, "the catalog has no lease from an order leader, so its values may be old")
            }
            Self::Behind => (ErrorKind::CatalogUnavailable, "the catalog has not caught up with the order leader yet"),
        };
        let message = format!("{message}; try again, or add consistency=stale to accept an old value");
        Err(ApiError { stale_available: true, ..ApiError::new(kind, message) })
    }
}

/// Most lookups in one [`FrontendToCatalog::Fetch`].
pub const FETCHES_MAX: usize = 256;
/// Most names in one [`FrontendToCatalog::Prefetch`]. So many of the longest fit into a frame from a frontend.
pub const PREFETCHES_MAX: usize = 960;

/// Where the catalog connects to a replica, with a [`CatalogHello`], and a frontend to the catalog.
pub const LINK_PATH: &str = "/link";
/// Takes a list of [`crate::Operation`]s, and returns [`Submitted`].
pub const OPERATIONS_PATH: &str = "/operations";
/// Takes a list of [`crate::query::Query`]s, and returns a [`crate::query::QueryResult`] for each.
pub const QUERIES_PATH: &str = "/queries";

/// The query of a frontend's `GET /health`. It tells the leader that a frontend can reach it.
pub const FROM_FRONTEND: &str = "from=frontend";

/// Header names.
pub mod headers {
    /// On the catalog's responses: the log index at which the response was current.
    pub const LOG_INDEX: &str = "x-log-index";
    /// `stale` on responses that may be outdated.
    pub const CONSISTENCY: &str = "x-consistency";
    /// On requests: the cluster that they are meant for. On responses with orders: the cluster that the orders belong to.
    pub const CLUSTER_ID: &str = "x-cluster-id";
    /// Identifies a request in all processes that it reaches.
    pub const REQUEST_ID: &str = "x-request-id";
    pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
    /// `true` if the response repeats the outcome of an earlier request with the same key.
    pub const IDEMPOTENCY_REPLAYED: &str = "idempotency-replayed";
    /// `hit`, `miss` or `bypass`.
    pub const CACHE: &str = "x-cache";
}
