//! The OpenAPI descriptions of a replica's routes.

use bazaar_domain::{
    Cents, ErrorKind, StockName, Timestamp,
    api::{
        BatchAnswer, BootstrapView, DigestView, Health, InitialMember, MemberChange, Members, OrderPage, OrderView,
        TradeBatchBody, TradeBody, TradeReceipt,
    },
    limits::{PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX},
    status::raft_view::RaftView,
};
use bazaar_service::openapi::{
    About, Body, Operation,
    schemas::{closed, free, integer, list, object, one_of, one_word_of, text, whole, whole_to, word, yes_or_no},
};
use serde_json::json;

pub(crate) const SERVICE: About = About {
    title: "Stock bazaar: order replica, service",
    text: "Trades, order reads, leases and health. Only the leader accepts trades and reads. The other replicas answer \
           421 `not_leader` and name the leader. A replica that has not joined a cluster answers 503 `no_leader` to \
           most requests. The frontend and the catalog exchange binary records with a replica: a version byte, \
           followed by postcard. Their types are in `common/domain/src/internal.rs`.",
};
pub(crate) const ADMIN: About = About {
    title: "Stock bazaar: order replica, admin",
    text: "The state of this replica, snapshots, backups, leadership transfers and membership changes. The state is \
           read locally, without a quorum, and may contain trades that are not answered yet. A replica that has not \
           joined a cluster answers 503 `no_leader` to most requests.",
};

/// Errors of requests that need a ready leader.
const LEADER_FAILS: [ErrorKind; 3] = [ErrorKind::NotLeader, ErrorKind::NoLeader, ErrorKind::NoQuorum];
const SUBMIT_FAILS: [ErrorKind; 2] = [ErrorKind::Overloaded, ErrorKind::OutcomeUnknown];
const TRADE_FAILS: [ErrorKind; 7] = [
    ErrorKind::StockNotFound,
    ErrorKind::InsufficientQuantity,
    ErrorKind::QuantityLimit,
    ErrorKind::PriceLimit,
    ErrorKind::StockChanged,
    ErrorKind::Upgrading,
    ErrorKind::KeyReused,
];
/// Most log entries of an answer.
pub(crate) const LOG_ENTRIES_MAX: usize = 1_000;

/// An operation that works only after the replica has joined a cluster.
fn members_only(id: &str, group: &str, summary: &str) -> Operation {
    Operation::new(id, group, summary).fails(&[ErrorKind::NoLeader])
}

fn by_leader(id: &str, group: &str, summary: &str) -> Operation {
    Operation::new(id, group, summary).fails(&LEADER_FAILS)
}

pub(crate) fn submit_trades() -> Operation {
    let one = Body::json::<TradeBody>().example("a trade", json!({"name": "GameStart", "type": "buy", "quantity": 3}));
    let many = Body::json::<TradeBatchBody>()
        .example("a batch", json!({"orders": [{"key": "k1", "name": "GameStart", "type": "buy", "quantity": 3}]}));
    let receipt = json!({"data": {"transaction_number": 7, "stock_version": 12}});
    let receipts = json!({"data": [{"transaction_number": 7, "stock_version": 12}]});
    let answer = Body::data::<TradeReceipt>().example("a trade", receipt);
    let answers = Body::list::<BatchAnswer>().example("a batch", receipts);
    by_leader("submit_trades", "trades", "Submit a trade or a batch of trades")
        .about("The key of a single trade is in the header. In a batch, each trade has its own key.")
        .key_header("The key of a single trade.")
        .takes([one.or(many), Body::record("Vec<Trade>")])
        .answers_with(200, "The results.", [answer.or(answers), Body::record("Submitted")])
        .fails(&SUBMIT_FAILS)
        .fails(&TRADE_FAILS)
        .fails(&[ErrorKind::WrongCluster])
        .with_headers(&["Idempotency-Key", "Idempotency-Replayed"])
}

pub(crate) fn order() -> Operation {
    let order = json!({"number": 7, "name": "GameStart", "type": "buy", "quantity": 3, "price": 15.99, "stock_version": 12, "key": "k1"});
    by_leader("order", "orders", "One order")
        .path("number", "The order's number.", whole_to(1, u64::MAX))
        .answers("The order.", Body::data::<OrderView>().example("an order", json!({ "data": order })))
        .fails(&[ErrorKind::OrderNotFound, ErrorKind::WrongCluster])
}

pub(crate) fn order_page() -> Operation {
    let limit = format!("The maximum number of orders (default: {PAGE_ORDERS_DEFAULT}).");
    by_leader("orders", "orders", "A page of orders")
        .fails(&[ErrorKind::WrongCluster])
        .query("after", "Return orders after this number (default: 0).", whole_to(0, u64::MAX))
        .query("limit", &limit, whole_to(1, PAGE_ORDERS_MAX as u64))
        .answers(
            "The orders, by number.",
            Body::json::<OrderPage>().example("the last page", json!({"data": [], "next_after": null})),
        )
}

fn internal(operation: Operation, takes: &str, answers: &str) -> Operation {
    operation.takes([Body::record(takes)]).answers("The answer.", Body::record(answers))
}

pub(crate) fn reads() -> Operation {
    internal(
        by_leader("reads", "internal", "Read orders and pages in one request").fails(&[ErrorKind::WrongCluster]),
        "Vec<Query>",
        "Vec<QueryResult>",
    )
}

pub(crate) fn lead() -> Operation {
    let operation = members_only("lead", "internal", "Ask a follower to take over the leadership")
        .about("A frontend sends this if it cannot reach the leader. The leader agrees if no frontend reaches it.");
    internal(operation, "()", "()")
}

pub(crate) fn submit_listings() -> Operation {
    let operation = by_leader("submit_listings", "internal", "Submit listing changes").fails(&SUBMIT_FAILS);
    internal(operation, "Vec<Listing>", "Submitted")
}

pub(crate) fn lease() -> Operation {
    internal(by_leader("lease", "internal", "Grant the catalog a lease"), "LeaseRequest", "LeaseGrant")
}

pub(crate) fn health() -> Operation {
    let health = json!({"data": {
        "id": 3, "role": "leader", "leader": 3, "term": 5, "ready": true, "quorum_ack_age_ms": 12, "last_log_index": 40,
        "committed": 40, "applied": 40, "orders": 25, "cluster_id": "bazaar-1",
        "voters": [{"id": 3, "service": "127.0.0.1:16008"}],
    }});
    Operation::new("health", "probes", "Role and progress of this replica")
        .query("from", "Frontends send `frontend`, so that the leader knows that they reach it.", text())
        .answers("The replica's health.", Body::data::<Health>().example("a leader", health))
}

pub(crate) fn ready() -> Operation {
    members_only("readyz", "probes", "Whether this replica leads with a quorum or hears from the leader")
        .answers("It is ready.", Body::line("ready"))
}

pub(crate) fn raft() -> Operation {
    members_only("raft", "raft", "The Raft state of this replica").answers("The state.", Body::data::<RaftView>())
}

pub(crate) fn log() -> Operation {
    let entry = |last| {
        let kind = one_word_of(["blank", "membership", "trades", "listings"]);
        object([("index", whole(0).into()), ("term", whole(0).into()), ("kind", kind.into()), last])
    };
    // `one_of` is applied to the entries, not to the list, because an empty list would match both forms.
    let shown = entry(("items", list(free()))).property("time", word::<Timestamp>());
    let counted = entry(("count", whole(0).into()));
    members_only("log", "raft", "Decoded log entries")
        .about("An answer has at most about 1 MiB of entries, so it may have fewer than `limit`.")
        .query("after", "Return entries after this index (default: start with the first entry).", whole_to(0, u64::MAX))
        .query("limit", "The maximum number of entries (default: 100).", whole_to(1, LOG_ENTRIES_MAX as u64))
        .query("brief", "Return the number of items instead of the items.", yes_or_no())
        .answers("The entries.", Body::data_like(list(one_of([shown.into(), counted.into()]))))
}

pub(crate) fn digest() -> Operation {
    members_only("digest", "raft", "The digest over the orders from the first one to a given number")
        .query("number", "The number of the last order (default: all orders).", whole_to(0, u64::MAX))
        .answers("The digest.", Body::data::<DigestView>())
        .fails(&[ErrorKind::OrderNotFound])
}

pub(crate) fn inventory() -> Operation {
    let amount = || whole(0).into();
    let stock = object([
        ("name", word::<StockName>()),
        ("price", word::<Cents>()),
        ("quantity", amount()),
        ("trade_volume", amount()),
        ("version", whole(1).into()),
        ("listed", integer().into()),
        ("removed", yes_or_no().into()),
    ]);
    let inventory = object([("log_index", whole(0).into()), ("stocks", list(stock))]);
    members_only("inventory", "raft", "All stocks, with the total quantity that was listed")
        .about("Includes removed stocks, so that their orders can be audited.")
        .answers("The inventory.", Body::data_like(inventory))
}

pub(crate) fn backup() -> Operation {
    let bytes = text().content_media_type("application/octet-stream");
    by_leader("backup", "operations", "Take a backup")
        .about(
            "The backup contains everything that was acknowledged before the request. A follower asks the leader how \
             far that is, and answers `overloaded` if it does not catch up in time. Use `bazaar backup`, which \
             verifies the backup. The format is described in `common/service/src/backup/mod.rs`.",
        )
        .answers("The backup.", Body::new(super::backup::MEDIA_TYPE, bytes))
        .fails(&[ErrorKind::Overloaded])
}

pub(crate) fn read_index() -> Operation {
    let index = object([("cluster_id", text().into()), ("index", whole(0).into())]);
    by_leader("read_index", "raft", "The leader's commit index, confirmed by a quorum")
        .about("A follower applies the log up to this index before it sends a backup.")
        .answers("The log index.", Body::data_like(index))
}

pub(crate) fn snapshot() -> Operation {
    let started = object([("started", yes_or_no().into())]);
    members_only("snapshot", "operations", "Start a snapshot")
        .answers("The snapshot was started.", Body::data_like(started))
}

pub(crate) fn transfer() -> Operation {
    let to = || whole_to(0, u64::MAX);
    let asked = Body::json_like(closed([("to", to().into())]));
    by_leader("transfer", "operations", "Transfer the leadership to another voter")
        .about("The answer is sent when the other replica leads.")
        .takes([asked.example("to replica 2", json!({"to": 2}))])
        .answers(
            "The other replica leads.",
            Body::data_like(object([("to", to().into())])).example("replica 2", json!({"data": {"to": 2}})),
        )
        .fails(&[ErrorKind::TransferFailed])
}

pub(crate) fn members() -> Operation {
    members_only("members", "operations", "List the members").answers("The members.", Body::data::<Members>())
}

pub(crate) fn change_members() -> Operation {
    let add = json!({"action": "add", "id": 4, "service": "127.0.0.1:16009", "peers": "127.0.0.1:16019", "admin": "127.0.0.1:16029"});
    let change = Body::json::<MemberChange>()
        .example("add", add)
        .example("promote", json!({"action": "promote", "id": 4}))
        .example("remove", json!({"action": "remove", "id": 4}));
    by_leader("change_members", "operations", "Add, promote or remove a member")
        .takes([change])
        .answers("The new members.", Body::data::<Members>())
        .fails(&[ErrorKind::MembershipConflict, ErrorKind::MembershipBusy])
}

pub(crate) fn join() -> Operation {
    internal(
        Operation::new("join", "internal", "Ask a new replica to join the leader's cluster"),
        "JoinRequest",
        "JoinReply",
    )
    .fails(&[ErrorKind::WrongCluster])
}

pub(crate) fn rejoin() -> Operation {
    internal(
        Operation::new("rejoin", "internal", "Ask the leader to take back a replica with damaged data"),
        "RejoinRequest",
        "RejoinReply",
    )
    .fails(&[
        ErrorKind::NotLeader,
        ErrorKind::NoLeader,
        ErrorKind::NoQuorum,
        ErrorKind::MembershipBusy,
        ErrorKind::MembershipConflict,
    ])
}

pub(crate) fn bootstrap_view() -> Operation {
    Operation::new("founding", "operations", "The bootstrap state of this replica")
        .answers("The bootstrap state.", Body::data::<BootstrapView>())
}

pub(crate) fn bootstrap_step() -> Operation {
    let step = closed([
        ("step", one_word_of(["prepare", "begin"]).into()),
        ("cluster_id", text().into()),
        ("founders", list(word::<InitialMember>())),
    ]);
    let member = json!({
        "id": 1, "life": 42, "service": "127.0.0.1:16006", "peers": "127.0.0.1:16016", "admin": "127.0.0.1:16026"
    });
    let example = json!({"step": "prepare", "cluster_id": "bazaar-1", "founders": [member]});
    Operation::new("founding_step", "operations", "One step of the bootstrap of a cluster (`bazaar init`)")
        .takes([Body::json_like(step).example("agree", example)])
        .answers("The new bootstrap state.", Body::data::<BootstrapView>())
        .fails(&[ErrorKind::WrongCluster, ErrorKind::MembershipConflict])
}
