//! Tests route and link limits and rejections against a real leader.

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind,
    api::headers,
    internal::{ClientHello, StatusReport, ToReplica},
    limits::{BATCH_TRADES_MAX, PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX, READS_ORDERS_MAX},
    query::{OrderByNumber, OrdersAfter, Query, TypedQuery},
};
use bazaar_runtime::{
    CallError, Caller,
    backup::read_archive,
    link::{Dialer, Link},
    security::tls::{Connector, Identity},
};
use bazaar_shop::{
    Operation,
    codec::Extensible,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, Return},
};
use futures::{StreamExt, future::join_all};
use serde_json::{Value, json};

use super::{
    admin::LOG_ENTRIES_MAX,
    backup::{CHUNK_BYTES, CHUNKS_WAITING_MAX, Source, respond},
    links::CALLS_IN_FLIGHT_MAX,
};
use crate::{
    backup::replacement::{self, StateRequest},
    node::tests::{CLUSTER, Cluster, LEADER, WAIT_MAX, buy, hold, in_time, order_numbers, wait_until},
    raft::data_dir::REPLACEMENT_DIRECTORY,
    snapshot_dir::SnapshotDir,
    state_machine::{
        families::FAMILIES,
        store::StateDb,
        tests::{add_rows_with_late_corruption, bulky_trades, key, list_many, listing, open_for_tasks},
    },
};

fn url(cluster: &Cluster, path: &str) -> String {
    let leader = cluster.config.replica(LEADER).unwrap();
    format!("http://{}{path}", if path.starts_with("/admin") { &leader.admin } else { &leader.service })
}

async fn get(cluster: &Cluster, path: &str) -> Result<Value, (ErrorKind, String)> {
    Caller::new().get_json(&url(cluster, path), WAIT_MAX).await.map_err(|error| match error {
        CallError::Api(error) => (error.kind, error.message),
        other => panic!("{other}"),
    })
}

fn invalid<T>(message: String) -> Result<T, (ErrorKind, String)> {
    Err((ApiError::invalid("").kind, message))
}

/// The value of `field` in each item of a page.
fn numbers(page: &Value, field: &str) -> Vec<u64> {
    page["data"].as_array().unwrap().iter().map(|item| item[field].as_u64().unwrap()).collect()
}

async fn link(cluster: &Cluster, from: Identity) -> Link<ToReplica, Extensible<StatusReport>> {
    let address = cluster.config.replica(LEADER).unwrap().service.to_string();
    let mut dialer = Dialer::new(Connector::default(), from, Identity::Replica(LEADER), address);
    dialer.dial(ClientHello { wants_status: false }, Some(&CLUSTER.parse().unwrap())).await.unwrap()
}

#[tokio::test]
async fn pages_of_the_log_have_every_entry_once() {
    let cluster = Cluster::start(0).await;
    let written = cluster.write_entries(LOG_ENTRIES_MAX as u64 + 1).await;
    // These entries were applied in several batches, and each writer received the decision for its own entry.
    let first = written.iter().map(|entry| entry.log_index).min().unwrap();
    for entry in &written {
        assert_eq!(order_numbers(&entry.decisions), [entry.log_index - first + 1]);
    }
    let limit = LOG_ENTRIES_MAX as u64;
    let page = async |query: String| numbers(&get(&cluster, &format!("/admin/log?{query}")).await.unwrap(), "index");
    assert_eq!(page(format!("limit={limit}")).await, Vec::from_iter(0..limit));
    assert_eq!(page(format!("limit={limit}&after={}", limit - 1)).await, Vec::from_iter(limit..=first + limit));
    assert_eq!(page("after=0".into()).await, Vec::from_iter(1..=100));
    for wrong in [0, limit + 1] {
        let refused = get(&cluster, &format!("/admin/log?limit={wrong}")).await;
        assert_eq!(refused, invalid(format!("limit must be 1 to {limit}")));
    }
}

#[tokio::test]
async fn pages_of_orders_have_every_order_once() {
    let cluster = Cluster::start(0).await;
    let limit = PAGE_ORDERS_MAX as u64;
    cluster.release(cluster.write((0..2 * limit).map(buy).collect()).await.log_index);
    let page = async |query: String| {
        let page = get(&cluster, &format!("/orders?{query}")).await.unwrap();
        (numbers(&page, "number"), page["next_after"].as_u64())
    };
    assert_eq!(get(&cluster, "/orders/7").await.unwrap()["data"]["number"], 7);
    assert_eq!(get(&cluster, "/orders/+7").await, invalid("an order number must be a whole number".into()));
    let default = PAGE_ORDERS_DEFAULT as u64;
    assert_eq!(page("after=0".into()).await, (Vec::from_iter(1..=default), Some(default)));
    assert_eq!(page(format!("limit={limit}")).await, (Vec::from_iter(1..=limit), Some(limit)));
    assert_eq!(page(format!("limit={limit}&after={limit}")).await, (Vec::from_iter(limit + 1..=2 * limit), None));
    for wrong in [0, limit + 1] {
        let refused = get(&cluster, &format!("/orders?limit={wrong}")).await;
        assert_eq!(refused, invalid(format!("limit must be 1 to {limit}")));
    }
}

#[tokio::test]
async fn the_largest_calls_are_served_in_full_and_larger_ones_are_refused() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let link = link(&cluster, Identity::Frontend).await;
    let reason = |refusal| {
        let ApiError { kind, message, .. } = ApiError::from(refusal);
        (kind, message)
    };
    let submit = async |count: usize| {
        let reply = link.call(|caller| ToReplica::Submit((0..count).map(buy).collect(), caller), None);
        in_time(reply).await.unwrap().map(|submitted| order_numbers(&submitted.decisions)).map_err(reason)
    };
    for wrong in [0, BATCH_TRADES_MAX + 1] {
        assert_eq!(submit(wrong).await, invalid(format!("send 1 to {BATCH_TRADES_MAX} trades at a time")));
    }
    // Each line of a basket counts as a trade.
    let Operation::Basket(basket) = hold(1) else { panic!("a hold is a basket") };
    let two_lines = Operation::Basket(NewBasket { lines: basket.lines.repeat(2), ..basket });
    let heavy = (1..BATCH_TRADES_MAX).map(buy).chain([two_lines]).collect();
    let refused = in_time(link.call(|caller| ToReplica::Submit(heavy, caller), None)).await.unwrap();
    assert_eq!(refused.map_err(reason), invalid(format!("send 1 to {BATCH_TRADES_MAX} trades at a time")));
    assert_eq!(submit(BATCH_TRADES_MAX).await, Ok(Vec::from_iter(1..=BATCH_TRADES_MAX as u64)));

    let read = async |count: u64| {
        let queries = (1..=count).map(|number| Query::from(OrderByNumber(number))).collect();
        let results = in_time(link.call(|caller| ToReplica::Read(queries, caller), None)).await.unwrap();
        let number = |result| OrderByNumber(0).decode_output(&result).unwrap().unwrap().number;
        results.map(|results| Vec::from_iter(results.into_iter().map(number))).map_err(reason)
    };
    let most = READS_ORDERS_MAX as u64;
    assert_eq!(read(most).await, Ok(Vec::from_iter(1..=most)));
    assert_eq!(read(most + 1).await, invalid(format!("request at most {most} orders at a time")));
    // A page counts with its limit.
    let rest = READS_ORDERS_MAX - PAGE_ORDERS_MAX;
    for (limit, expected) in [(rest, Ok(2)), (rest + 1, invalid(format!("request at most {most} orders at a time")))] {
        let pages = [PAGE_ORDERS_MAX, limit].map(|limit| Query::from(OrdersAfter { after: 0, limit }));
        let results = in_time(link.call(|caller| ToReplica::Read(pages.into(), caller), None)).await.unwrap();
        assert_eq!(results.map(|results| results.len()).map_err(reason), expected);
    }
}

#[tokio::test]
async fn calls_beyond_the_limit_of_a_link_wait_and_are_served_later() {
    let cluster = Cluster::start(0).await;
    let link = link(&cluster, Identity::Frontend).await;
    let most = CALLS_IN_FLIGHT_MAX as u64;
    let mut replies = Vec::new();
    for key in 0..=most {
        replies.push(link.call(move |caller| ToReplica::Submit(vec![buy(key)], caller), None));
        // The link closes if its own queue overflows, so let it write.
        tokio::task::yield_now().await;
    }
    // No call completes before its release, so the last one is still unread.
    wait_until("the limit is reached", || cluster.state.totals().orders >= most).await;
    // If it had been read, its entry would be applied before this one.
    cluster.write(Vec::new()).await;
    assert_eq!(cluster.state.totals().orders, most);
    cluster.release(u64::MAX);
    for (number, reply) in (1..).zip(in_time(join_all(replies)).await) {
        assert_eq!(order_numbers(&reply.unwrap().unwrap().decisions), [number]);
    }
}

#[tokio::test]
async fn a_state_of_many_chunks_arrives_whole_as_a_backup_and_for_a_repair() {
    let cluster = Cluster::start(0).await;
    cluster.write(bulky_trades()).await;
    let rows = cluster.state.flush_db().unwrap().dump().unwrap();
    let has_all_rows = |path: &std::path::Path| StateDb::open_read_only(path).unwrap().dump().unwrap() == rows;
    let caller = Caller::new();

    let backup = caller.post(url(&cluster, "/admin/backup")).send().await.unwrap().bytes().await.unwrap();
    assert!(backup.len() as u64 > (CHUNKS_WAITING_MAX as u64 + 1) * CHUNK_BYTES, "only {} bytes", backup.len());
    let unpacked = tempfile::tempdir().unwrap();
    let read = read_archive(&backup[..], |file| SnapshotDir { path: unpacked.path().into() }.create(file)).unwrap();
    assert_eq!((&*read.manifest.cluster_id, read.manifest.replica), (CLUSTER, LEADER));
    assert!(has_all_rows(unpacked.path()));

    let corrupt = tempfile::tempdir().unwrap();
    let request = StateRequest { cluster_id: CLUSTER.parse().unwrap(), through: 0, bytes_max: u64::MAX };
    in_time(replacement::obtain(corrupt.path(), 1, &cluster.config, &caller, &request)).await.unwrap();
    assert!(has_all_rows(&corrupt.path().join(REPLACEMENT_DIRECTORY)));
}

#[tokio::test]
async fn one_backup_runs_at_a_time_and_one_whose_files_cannot_be_read_ends_with_an_error() {
    let (data, state) = open_for_tasks();
    list_many(&state, 1, 1);
    let source = Source { state, cluster_id: CLUSTER.parse().unwrap(), replica: LEADER };
    let start = async || respond(source.clone()).await.unwrap().into_body().into_data_stream();
    let in_progress = source.state.temporary_checkpoint().unwrap();
    let error = respond(source.clone()).await.unwrap_err().0;
    assert!(error.kind == ErrorKind::Overloaded && error.message.contains("another backup of this replica"), "{error}");
    drop(in_progress);

    let chunks = start().await;
    // The sender shares this thread, so it has not opened any file yet.
    std::fs::remove_dir_all(data.join("lent")).unwrap();
    let chunks: Vec<_> = in_time(chunks.collect()).await;
    assert!(matches!(&chunks[..], [Err(error)] if error.to_string().contains("No such file")), "{chunks:?}");

    let chunks: Vec<_> = in_time(start().await.map(Result::unwrap).collect()).await;
    let unpacked = SnapshotDir { path: data.join("unpacked") };
    std::fs::create_dir(&unpacked.path).unwrap();
    assert_eq!(read_archive(&chunks.concat()[..], |file| unpacked.create(file)).unwrap().manifest.index, 1);
}

/// Only frontends check traders' tokens.
#[tokio::test]
async fn the_catalog_submits_nothing_but_listings() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let link = link(&cluster, Identity::Catalog).await;
    let submit = async |operations| {
        let reply = in_time(link.call(|caller| ToReplica::Submit(operations, caller), None)).await.unwrap();
        reply.map(drop).map_err(ApiError::from).map_err(|error| (error.kind, error.message, error.outcome))
    };
    let list = || Operation::from(listing("B", 1));
    let before = cluster.state.applied_index();
    let refusal = Err((
        ErrorKind::Forbidden,
        format!("{} may not submit this operation", Identity::Catalog),
        Some(CommitStatus::NotApplied),
    ));
    let action = BasketAction::Confirm { version: None };
    let confirm = Operation::OnBasket(BasketRequest { key: key("c"), id: 1, action, actor: Actor::Admin, lines: None });
    let give_back =
        Operation::Return(Return { key: key("r"), number: 1, quantity: None, restock: true, actor: Actor::Admin });
    for other in [buy(1), hold(60), confirm, give_back] {
        for operations in [vec![other.clone()], vec![list(), other.clone()], vec![other.clone(), list()]] {
            assert_eq!(submit(operations).await, refusal, "{other:?}");
        }
    }
    assert_eq!(cluster.state.applied_index(), before);
    assert_eq!(submit(vec![list()]).await, Ok(()));
}

#[tokio::test]
async fn only_a_frontend_reads_over_its_link() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let forbidden = ApiError::new(ErrorKind::Forbidden, format!("{} may not read over this link", Identity::Catalog));
    for (who, expected) in [(Identity::Frontend, None), (Identity::Catalog, Some(forbidden))] {
        let link = link(&cluster, who).await;
        let reply = in_time(link.call(|caller| ToReplica::Read(vec![OrderByNumber(1).into()], caller), None)).await;
        assert_eq!(reply.unwrap().err().map(ApiError::from), expected, "{who}");
    }
}

/// After a restore, a version from the old cluster can refer to a different price.
#[tokio::test]
async fn a_batch_is_refused_if_any_trade_requires_a_version_without_naming_the_cluster() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let plain = json!({"key": "plain", "name": "A", "type": "buy", "quantity": 1});
    let versioned = json!({"key": "versioned", "name": "A", "type": "buy", "quantity": 1, "stock_version": 1});
    let caller = Caller::new();
    let url = url(&cluster, "/orders");
    for orders in [json!([versioned]), json!([plain, versioned]), json!([versioned, plain])] {
        let result = caller.post_json::<Value>(&url, &json!({"orders": orders}), WAIT_MAX).await;
        let Err(CallError::Api(error)) = result else { panic!("{orders}: {result:?}") };
        assert_eq!(error.kind, ErrorKind::WrongCluster);
        let text =
            format!("the required version does not specify cluster {CLUSTER}; send the same trade to a frontend");
        assert_eq!(error.message, text);
    }
    assert_eq!(cluster.state.totals().orders, 0);
    let named = caller.post(&url).header(headers::CLUSTER_ID, CLUSTER).json(&json!({"orders": [versioned, plain]}));
    assert_eq!(numbers(&named.send().await.unwrap().json().await.unwrap(), "transaction_number"), [1, 2]);
    let unnamed = caller.post_json(&url, &json!({"orders": [plain]}), WAIT_MAX).await.unwrap();
    assert_eq!(numbers(&unnamed, "transaction_number"), [2]);
}

/// Checks that `request` fails with this kind and a message that contains `reason`. Returns the outcome.
async fn refused(request: reqwest::RequestBuilder, kind: ErrorKind, reason: &str) -> Value {
    let text = in_time(request.send()).await.unwrap().text().await.unwrap();
    let mut error = serde_json::from_str::<Value>(&text).unwrap_or_default()["error"].take();
    assert!(error["kind"] == kind.as_str() && text.contains(reason), "expected \"{reason}\", got {text:.300}");
    error["outcome"].take()
}

/// A restored cluster reuses the old cluster's addresses. A trade may have succeeded on the old one.
#[tokio::test]
async fn requests_and_versions_of_another_cluster_are_refused_and_say_nothing_about_their_keys() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let caller = Caller::new();
    let post = |body: Value| caller.post(url(&cluster, "/orders")).json(&body);
    let one = || post(json!({"name": "A", "type": "buy", "quantity": 1})).header(headers::IDEMPOTENCY_KEY, "k");
    let batch = post(json!({"orders": [{"key": "k", "name": "A", "type": "buy", "quantity": 1}]}));
    let read = |path| caller.get(url(&cluster, path));
    let unknown = json!("unknown");
    let both = format!("this replica belongs to cluster {CLUSTER}, but the request is for cluster old");
    for (request, outcome) in
        [(one(), &unknown), (batch, &unknown), (read("/orders"), &Value::Null), (read("/orders/1"), &Value::Null)]
    {
        let request = request.header(headers::CLUSTER_ID, "old");
        assert_eq!(&refused(request, ErrorKind::WrongCluster, &both).await, outcome);
    }
    for tag in ["\"1\"", "\"1@old\""] {
        let request = one().header("if-match", tag);
        assert_eq!(refused(request, ErrorKind::WrongCluster, "version does not specify cluster").await, unknown);
    }
    assert_eq!(cluster.state.totals().orders, 0);
    let own = one().header(headers::CLUSTER_ID, CLUSTER).header("if-match", format!("\"1@{CLUSTER}\""));
    assert_eq!(own.send().await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_trade_that_requires_another_version_of_its_stock_is_rejected() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let request = Caller::new().post(url(&cluster, "/orders")).header(headers::IDEMPOTENCY_KEY, "k");
    let request = request.header("if-match", format!("\"9@{CLUSTER}\""));
    refused(request.json(&json!({"name": "A", "type": "buy", "quantity": 1})), ErrorKind::StockChanged, "version is 1")
        .await;
    assert_eq!(cluster.state.totals().orders, 0);
}

#[tokio::test]
async fn a_ping_names_the_replica_and_its_service_port_on_both_listeners() {
    let cluster = Cluster::start(0).await;
    let own = cluster.config.replica(LEADER).unwrap();
    for address in [&own.service, &own.admin] {
        let ping: Value = Caller::new().get_json(&format!("http://{address}/ping"), WAIT_MAX).await.unwrap();
        assert_eq!(ping, json!({"alive order server": LEADER, "port": own.service.port()}));
    }
}

#[tokio::test]
async fn a_member_joins_no_other_cluster() {
    let cluster = Cluster::start(0).await;
    let join = |id: &str| Caller::new().post(url(&cluster, "/admin/join")).json(&json!({"cluster_id": id}));
    refused(join("other"), ErrorKind::WrongCluster, &format!("replica {LEADER} belongs to cluster {CLUSTER}")).await;
    let joined = join(CLUSTER).send().await.unwrap();
    assert_eq!(joined.status(), 200);
    let incarnation = cluster.node.view.raft_id().incarnation;
    assert_eq!(joined.json::<Value>().await.unwrap(), json!({"id": LEADER, "incarnation": incarnation}));
}

#[tokio::test]
async fn a_repair_gets_no_state_that_is_of_another_cluster_ends_before_its_log_or_is_corrupt() {
    let cluster = Cluster::start(0).await;
    let applied = cluster.state.applied_index();
    let ask = |cluster_id: &str, through| {
        let request = StateRequest { cluster_id: cluster_id.parse().unwrap(), through, bytes_max: u64::MAX };
        Caller::new().post(url(&cluster, replacement::STATE_PATH)).json(&request)
    };
    refused(ask("other", applied), ErrorKind::WrongCluster, &format!("it belongs to cluster {CLUSTER}")).await;
    refused(ask(CLUSTER, applied + 1), ErrorKind::Overloaded, "its state is too old").await;
    let sent = ask(CLUSTER, applied).send().await.unwrap();
    assert_eq!(sent.status(), 200);
    sent.bytes().await.unwrap();

    // The checksums in the archive would be those of the corrupt files.
    add_rows_with_late_corruption(&cluster.state, FAMILIES[FAMILIES.len() - 1]);
    let failed: Value = in_time(ask(CLUSTER, applied).send()).await.unwrap().json().await.unwrap();
    assert!(cluster.replica.condition.is_corrupt());
    assert_eq!(failed["error"]["kind"], ErrorKind::Internal.as_str());
    assert_eq!(failed["error"]["message"], format!("backup failed: {}", cluster.state.old_corruption().unwrap()));
    refused(ask(CLUSTER, applied), ErrorKind::Overloaded, "its state is corrupt too").await;
}

#[tokio::test]
async fn a_repair_gets_no_state_that_would_fill_its_disk() {
    let cluster = Cluster::start(0).await;
    // The state exceeds the limit only once it is on disk, as it is for the second request.
    let bytes_max = cluster.state.file_bytes().unwrap();
    cluster.write((0..100).map(buy).collect()).await;
    let request = StateRequest { cluster_id: CLUSTER.parse().unwrap(), through: 0, bytes_max };
    for _ in 0..2 {
        let ask = Caller::new().post(url(&cluster, replacement::STATE_PATH)).json(&request);
        refused(ask, ErrorKind::Overloaded, "its state is 1 MB; free up disk space").await;
    }
    // A state that just fits is sent. It may still grow meanwhile, because its index is built in the background.
    let is_sent = async || {
        let exact = StateRequest { bytes_max: cluster.state.file_bytes().unwrap(), ..request.clone() };
        Caller::new().post(url(&cluster, replacement::STATE_PATH)).json(&exact).send().await.unwrap().status() == 200
    };
    in_time(async { while !is_sent().await {} }).await;
}

#[tokio::test]
async fn a_repeated_trade_gets_its_first_response_and_is_marked_as_a_replay() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    for (name, status, reason) in [("A", 200, "\"transaction_number\":1"), ("B", 404, "stock_not_found")] {
        for is_replay in [false, true] {
            let request = Caller::new().post(url(&cluster, "/orders")).header(headers::IDEMPOTENCY_KEY, name);
            let response = request.json(&json!({"name": name, "type": "buy", "quantity": 1})).send().await.unwrap();
            let is_marked = response.headers().contains_key(headers::IDEMPOTENCY_REPLAYED);
            assert_eq!((response.status().as_u16(), is_marked), (status, is_replay));
            assert_eq!(response.headers()[headers::IDEMPOTENCY_KEY], name);
            let text = response.text().await.unwrap();
            assert!(text.contains(reason), "{text}");
        }
    }
    let keyless =
        Caller::new().post(url(&cluster, "/orders")).json(&json!({"name": "A", "type": "buy", "quantity": 1}));
    refused(keyless, ErrorKind::InvalidRequest, "send an Idempotency-Key header").await;
    let batch = json!({"orders": [{"key": "k", "name": "A", "type": "buy", "quantity": 1}]});
    let post = |name, value| Caller::new().post(url(&cluster, "/orders")).header(name, value).body(batch.to_string());
    refused(post("if-match", "\"1\""), ErrorKind::InvalidRequest, "a batch cannot have If-Match").await;
    refused(post("content-type", "text/plain"), ErrorKind::UnsupportedMediaType, "as application/json").await;
    assert_eq!(cluster.state.totals().orders, 1);
}

/// Another request could replace the recorded switch, or the upload that it needs.
#[tokio::test]
async fn a_replica_that_has_agreed_to_a_switch_takes_no_other_until_it_restarts() {
    let cluster = Cluster::start(0).await;
    let request = json!({"plan": null, "discard_orders": CLUSTER});
    let switch = async || -> Result<Value, CallError> {
        Caller::new().post_json(&url(&cluster, "/admin/restore"), &request, WAIT_MAX).await
    };
    switch().await.unwrap();
    let Err(CallError::Api(error)) = switch().await else { panic!("the second switch is not refused") };
    assert!(error.kind == ErrorKind::Overloaded && error.message.contains("busy with another restore"), "{error}");
}
