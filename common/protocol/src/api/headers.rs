//! The names of our HTTP headers.

/// On the catalog's responses: the log index at which the response was current.
pub const LOG_INDEX: &str = "x-log-index";
/// `stale` on responses that may be outdated.
pub const CONSISTENCY: &str = "x-consistency";
/// On requests: the target cluster. On responses with orders: the cluster that the orders belong to.
pub const CLUSTER_ID: &str = "x-cluster-id";
/// Identifies a request across processes.
pub const REQUEST_ID: &str = "x-request-id";
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// `true` if the response replays the outcome of an earlier request with the same key.
pub const IDEMPOTENCY_REPLAYED: &str = "idempotency-replayed";
/// On a frontend's response to a lookup: how the cache was used (`hit`, `miss` or `bypass`).
pub const CACHE: &str = "x-cache";
