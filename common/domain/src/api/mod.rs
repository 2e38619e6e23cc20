//! The JSON bodies of the HTTP interfaces. Comments on types with a schema appear in the API descriptions.

pub mod admin;
pub mod heartbeats;
pub mod leases;
pub mod position;
pub mod schemas;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{
    error::ApiError,
    inventory::{Rejection, Stock},
    operation::Trade,
    order::{Decision, Order, Outcome},
    values::{
        Cents, IdempotencyKey, KeyScope, Quantity, Reference, ReplicaId, RequestedPrice, Side, StockName, Timestamp,
    },
};

/// The response to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Data<T> {
    pub data: T,
}

/// The response to a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Error)]
pub struct ErrorBody {
    pub error: ApiError,
}

/// A stock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Stock)]
pub struct StockView {
    pub name: StockName,
    /// The price per unit.
    pub price: Cents,
    /// The quantity available to buy.
    #[schema(maximum = 1_000_000_000_000_000_u64, example = 100)]
    pub quantity: u64,
    /// The total quantity bought and sold. It stops counting at its maximum; trading continues.
    #[schema(maximum = 1_000_000_000_000_000_u64, example = 0)]
    pub trade_volume: u64,
    /// Increases by one with each accepted trade or listing change.
    #[schema(minimum = 1, example = 1)]
    pub version: u64,
}

impl From<&Stock> for StockView {
    fn from(stock: &Stock) -> Self {
        Self {
            name: stock.name,
            price: stock.price,
            quantity: stock.quantity,
            trade_volume: stock.trade_volume,
            version: stock.version,
        }
    }
}

/// The query of a lookup.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct LookupQuery {
    /// `stale` accepts a possibly old value, marked by the header `X-Consistency`, if no current one is available.
    #[param(inline)]
    pub consistency: Option<Consistency>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    Stale,
}

/// A trade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TradeBody {
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// A buy at a higher price, or a sell at a lower one, is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<RequestedPrice>)]
    pub limit_price: Option<Cents>,
    /// Your own text for the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
}

impl TradeBody {
    /// A trade at any price.
    pub fn new(name: StockName, side: Side, quantity: Quantity) -> Self {
        Self { name, side, quantity, limit_price: None, reference: None }
    }

    /// `stock_version` is the version that the stock must have.
    pub fn with_key(self, key: IdempotencyKey, stock_version: Option<u64>) -> Trade {
        let Self { name, side, quantity, limit_price, reference } = self;
        Trade { key, name, side, quantity, limit_price, stock_version, reference }
    }
}

/// A batch of trades.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TradeBatchBody {
    #[schema(min_items = 1, max_items = 8192)]
    pub orders: Vec<Trade>,
}

/// An accepted trade in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TradeReceipt {
    /// The order number.
    #[schema(minimum = 1, example = 7)]
    pub transaction_number: u64,
    /// The stock's version after the trade.
    #[schema(minimum = 1, example = 12)]
    pub stock_version: u64,
}

/// The result of one trade in a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
// Generated clients use this name.
#[schema(as = BatchAnswer)]
pub enum BatchResult {
    Accepted(TradeReceipt),
    /// A rejected trade, or one with an unknown outcome.
    Failed(ErrorBody),
}

impl From<Result<TradeReceipt, ApiError>> for BatchResult {
    fn from(result: Result<TradeReceipt, ApiError>) -> Self {
        match result {
            Ok(receipt) => Self::Accepted(receipt),
            Err(error) => Self::Failed(ErrorBody { error }),
        }
    }
}

/// Whether the decision is a replay of an earlier one, and the result for the client.
pub fn trade_result(decision: &Decision) -> (bool, Result<TradeReceipt, ApiError>) {
    let result = match decision.outcome() {
        Some(Outcome::Accepted { number, stock_version }) => {
            Ok(TradeReceipt { transaction_number: number, stock_version })
        }
        Some(Outcome::Rejected(rejection)) => Err(rejection.into()),
        // The key belongs to another operation.
        _ => Err(ApiError::key_reused()),
    };
    (decision.is_replay(), result)
}

/// An order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Order)]
pub struct OrderView {
    /// Equal to `number`; only in the response to a trade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, example = 7)]
    pub transaction_number: Option<u64>,
    #[schema(minimum = 1, example = 7)]
    pub number: u64,
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// The price per unit at the time of the trade.
    pub price: Cents,
    /// The stock's version after this order.
    #[schema(minimum = 1, example = 12)]
    pub stock_version: u64,
    /// When the leader received the trade. Missing in orders from before this field existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// The reference that the client sent with the trade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    /// The idempotency key, or a placeholder if the trade was sent with another token.
    pub key: IdempotencyKey,
}

impl From<&Order> for OrderView {
    fn from(order: &Order) -> Self {
        Self::seen_by(order, None)
    }
}

impl OrderView {
    /// Hides the key from clients that sent another token.
    pub fn seen_by(order: &Order, scope: Option<&KeyScope>) -> Self {
        Self {
            transaction_number: None,
            number: order.number,
            name: order.name,
            side: order.side,
            quantity: order.quantity,
            price: order.price,
            stock_version: order.stock_version,
            time: order.time,
            reference: order.reference.clone(),
            key: order.key.seen_by(scope, order.number),
        }
    }
}

/// A page of orders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OrderPage {
    /// The orders, sorted by number.
    #[schema(max_items = 1000)]
    pub data: Vec<OrderView>,
    /// The value of `after` for the next page, or null on the last page.
    #[schema(required, minimum = 1)]
    pub next_after: Option<u64>,
}

/// The outcome stored for an idempotency key, as in `GET /orders/by-key/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum KeyOutcome {
    Order(OrderView),
    Rejected {
        rejection: RejectionView,
    },
    /// A listing change, with the stock's version after it.
    Listed {
        stock_version: u64,
    },
}

/// The reason why a trade was rejected. A retry with the same key gets the same rejection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RejectionView {
    /// The kind of the error.
    pub kind: String,
    pub message: String,
}

impl From<Rejection> for RejectionView {
    fn from(rejection: Rejection) -> Self {
        Self { kind: rejection.kind().as_str().into(), message: rejection.to_string() }
    }
}

/// The role of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Follower,
    /// Replicates the log without a vote.
    Learner,
    Candidate,
    /// Does not run Raft: its data directory is empty, or `problems` says why the replica cannot use it.
    Joining,
}

/// The health of a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// The id of the replica.
    #[schema(value_type = u64, minimum = 1)]
    pub id: ReplicaId,
    pub role: Role,
    /// The id of the current leader, or null if this replica knows none.
    #[schema(value_type = Option<u64>, required, minimum = 1)]
    pub leader: Option<ReplicaId>,
    /// The current Raft term.
    pub term: u64,
    /// Whether the leader accepts trades, or a follower keeps up with a leader.
    pub ready: bool,
    /// On the leader: the age of the newest message that a quorum has acknowledged, in milliseconds.
    #[schema(required)]
    pub quorum_ack_age_ms: Option<u64>,
    /// The index of the last log entry.
    #[schema(required)]
    pub last_log_index: Option<u64>,
    /// The index of the last log entry known to be committed.
    #[schema(required)]
    pub committed: Option<u64>,
    /// The index of the last log entry applied.
    #[schema(required)]
    pub applied: Option<u64>,
    /// The number of orders that the replica stores.
    pub orders: u64,
    /// The version of the cluster, which decides what it accepts. It rises when all replicas have been upgraded.
    #[serde(default)]
    pub cluster_version: u8,
    /// The newest cluster version that the replica's program supports.
    #[serde(default)]
    pub program_version: u8,
    /// The catalog's connection to this replica; on the leader, also its lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<leases::HolderStatus>,
    /// The id of the cluster. Order numbers, versions and log indexes are only comparable within one cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The addresses of the voting members that this replica knows. They may be newer than the configuration file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<ServiceAddress>,
    /// What this replica knows to be wrong with itself or with other replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<ReplicaProblem>,
    /// The number of folders with the files of earlier repairs, which an operator should look at and delete.
    #[serde(default)]
    pub damaged_copies: usize,
    /// The measured round trip to each other replica, by its id, in milliseconds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, f64>)]
    pub round_trips_ms: BTreeMap<ReplicaId, f64>,
    /// How long the replica has been running as a member, in milliseconds.
    #[serde(default)]
    pub uptime_ms: u64,
    /// The frontends that have sent heartbeats to this replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub frontends: Vec<heartbeats::FrontendLink>,
}

impl Health {
    /// A replica of this program that is not ready, and has neither a log nor a leader.
    pub fn new(id: ReplicaId, role: Role) -> Self {
        Self {
            id,
            role,
            leader: None,
            term: 0,
            ready: false,
            quorum_ack_age_ms: None,
            last_log_index: None,
            committed: None,
            applied: None,
            orders: 0,
            cluster_version: crate::version::OLDEST,
            program_version: crate::version::NEWEST,
            catalog: None,
            cluster_id: None,
            voters: Vec::new(),
            problems: Vec::new(),
            damaged_copies: 0,
            round_trips_ms: BTreeMap::new(),
            uptime_ms: 0,
            frontends: Vec::new(),
        }
    }

    /// Whether the replica has a new data directory, and waits until an operator adds it to a cluster.
    pub fn has_no_data(&self) -> bool {
        self.role == Role::Joining && self.problems.is_empty()
    }

    /// Whether the replica has data that it cannot trust.
    pub fn is_damaged(&self) -> bool {
        self.role == Role::Joining && !self.problems.is_empty()
    }

    /// The role in one word, or `damaged`.
    pub fn role_name(&self) -> String {
        if self.is_damaged() { "damaged".into() } else { format!("{:?}", self.role).to_lowercase() }
    }
}

/// Why the cluster cannot rely on a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaProblem {
    /// The id of that replica.
    #[schema(value_type = u64, minimum = 1)]
    pub id: ReplicaId,
    /// The problem as a sentence for people.
    pub problem: String,
}

/// The service address of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceAddress {
    /// The id of the replica.
    #[schema(value_type = u64, minimum = 1)]
    pub id: ReplicaId,
    /// The address of the service listener, as `host:port`.
    pub service: String,
}

/// One step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub enum MemberChange {
    /// Adds a replica with the role `joining` as a learner. Learners replicate the log and do not vote.
    Add {
        /// The id of the new replica.
        #[schema(value_type = u64)]
        id: ReplicaId,
        /// The address of the service listener, as `host:port`.
        service: String,
        /// The address of the Raft listener, as `host:port`.
        peers: String,
        /// The address of the admin listener, as `host:port`.
        admin: String,
    },
    /// Gives a vote to a learner that has caught up. Removes the previous member with the same id.
    Promote {
        /// The id of the learner.
        #[schema(value_type = u64)]
        id: ReplicaId,
    },
    /// Removes a member.
    Remove {
        /// The id of the member.
        #[schema(value_type = u64)]
        id: ReplicaId,
    },
}

/// The members of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    /// The id of the current leader, or null if this replica knows none.
    #[schema(value_type = Option<u64>, required, minimum = 1)]
    pub leader: Option<ReplicaId>,
    pub members: Vec<MemberView>,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// The id of the replica.
    #[schema(value_type = u64, minimum = 1)]
    pub id: ReplicaId,
    /// The incarnation of the replica: a random number that identifies its data directory, or 0 after `--bootstrap`.
    #[serde(rename = "life")]
    pub incarnation: u64,
    /// Whether the member votes. Members without a vote are learners.
    pub voter: bool,
    /// The address of the service listener, as `host:port`.
    pub service: String,
    /// The address of the Raft listener, as `host:port`.
    pub peers: String,
    /// The address of the admin listener, as `host:port`.
    pub admin: String,
    /// The number of log entries that the member is behind. Only the leader knows it.
    #[schema(required)]
    pub lag: Option<u64>,
    /// How long the member has been behind, in milliseconds. Only the leader knows it.
    #[schema(required)]
    #[serde(default)]
    pub lag_ms: Option<u64>,
    /// Why the leader cannot reach the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// An initial member of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InitialMember {
    /// The id of the replica.
    #[schema(value_type = u64)]
    pub id: ReplicaId,
    /// The incarnation of the replica, which identifies its data directory.
    #[serde(rename = "life")]
    pub incarnation: u64,
    /// The address of the service listener, as `host:port`.
    pub service: String,
    /// The address of the Raft listener, as `host:port`.
    pub peers: String,
    /// The address of the admin listener, as `host:port`.
    pub admin: String,
}

/// The id and the initial members of a new cluster (ADR 0010).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BootstrapPlan {
    /// The id of the cluster.
    pub cluster_id: String,
    /// The initial members.
    #[serde(rename = "founders")]
    pub members: Vec<InitialMember>,
}

impl BootstrapPlan {
    /// Whether the plan includes this incarnation of the replica.
    pub fn names(&self, id: ReplicaId, incarnation: u64) -> bool {
        self.members.iter().any(|member| (member.id, member.incarnation) == (id, incarnation))
    }
}

/// A step of the bootstrap: `POST /admin/bootstrap` on the admin listener of each replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step")]
pub enum BootstrapStep {
    /// Stores the plan durably. A replica that has stored another plan rejects it.
    Prepare(BootstrapPlan),
    /// Starts the cluster, after every member has stored the plan.
    Begin(BootstrapPlan),
}

/// The bootstrap state of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BootstrapView {
    /// The id of the replica.
    #[schema(value_type = u64)]
    pub id: ReplicaId,
    /// The incarnation of the replica, which identifies its data directory.
    #[serde(rename = "life")]
    pub incarnation: u64,
    /// The id of its cluster, or null if it has not joined one.
    pub cluster_id: Option<String>,
    /// The plan that the replica has stored, until the cluster starts.
    pub prepared: Option<BootstrapPlan>,
}

/// The prefix of the ids of clusters restored from a backup. Order numbers and versions issued after the backup can refer
/// to different orders there.
pub const RESTORED_CLUSTER: &str = "restored-";

/// The current leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Leader)]
pub struct LeaderView {
    /// The id of the leader.
    #[schema(value_type = u64, minimum = 1)]
    pub leader: ReplicaId,
    /// The address of its service listener, as `host:port`.
    pub address: String,
    /// The current Raft term.
    pub term: u64,
    /// Whether the leader accepts trades.
    pub ready: bool,
    /// The age of the newest message that a quorum has acknowledged, in milliseconds.
    #[schema(required)]
    pub quorum_ack_age_ms: Option<u64>,
    /// The id of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
}

/// The digest of a replica's orders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DigestView {
    /// The last order that the digest covers.
    pub number: u64,
    /// The digest in hexadecimal.
    pub digest: String,
    /// The number of orders that the replica stores.
    pub orders: u64,
}
