//! Stock changes that an operator sends to the catalog.

use super::*;

#[tokio::test]
async fn listing_changes_go_through_the_order_log() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let listed = catalog.post_json("/admin/stocks", r#"{"name":"New","action":"list","price":2.5,"quantity":7}"#).await;
    assert_eq!(header(&listed, "idempotency-key").len(), 36);
    assert_eq!(body(listed).await, json!({"data": {"name": "New", "stock_version": 1, "shortfall": 0}}));
    assert_eq!(quantity(&catalog, "/stocks/New?consistency=stale").await, 7);

    let repriced = r#"{"key":"my key","name":"New","action":"reprice","price":3}"#;
    let repriced = catalog.post_json("/admin/stocks", repriced).await;
    assert_eq!(header(&repriced, "idempotency-key"), "my key");
    assert_eq!(body(repriced).await["data"]["stock_version"], 2);

    let removed = catalog.post_json("/admin/stocks", r#"{"name":"New","action":"remove"}"#).await;
    assert_eq!(body(removed).await["data"]["stock_version"], 3);
    for path in ["/stocks/New", "/query?stock_name=New"] {
        expect_error(catalog.get(path).await, 404, "stock_not_found", "stock not found").await;
    }
    assert_eq!(body(catalog.get("/stocks").await).await["data"].as_array().unwrap().len(), 2);
    let again = catalog.post_json("/admin/stocks", r#"{"name":"New","action":"list","price":2,"quantity":3}"#).await;
    assert_eq!(body(again).await["data"]["stock_version"], 4);

    let rejected = [
        (r#"{"name":"New","action":"list","price":1,"quantity":1}"#, 409, "already_listed", "already listed"),
        (r#"{"name":"nope","action":"restock","quantity":1}"#, 404, "stock_not_found", "stock not found"),
        (r#"{"name":"New","action":"lower","quantity":4}"#, 409, "insufficient_quantity", "3 available"),
        (r#"{"name":"New","action":"lower","quantity":1,"version":3}"#, 412, "stock_changed", "its version is 4"),
        (r#"{"name":"New","action":"set","max_quantity":2}"#, 409, "quantity_limit", "the maximum is 2"),
    ];
    for (request, status, kind, reason) in rejected {
        let error = expect_error(catalog.post_json("/admin/stocks", request).await, status, kind, reason).await;
        assert_eq!(error["outcome"], "not_applied", "{request}");
    }
    let invalid = [
        (r#"{"name":"Newer","action":"list","price":1,"quantity":0,"max_quantity":0}"#, "must be from 1"),
        (r#"{"name":"New","action":"remove","quantity":1}"#, "the action 'remove' needs"),
        (r#"{"name":"New","action":"restock","quantity":0}"#, "the action 'restock' needs"),
        (r#"{"name":"New","action":"restock","quantity":1,"price":1}"#, "the action 'restock' needs"),
        (r#"{"name":"New","action":"reprice"}"#, "the action 'reprice' needs"),
        (r#"{"name":"..","action":"list","price":1,"quantity":1}"#, "must contain a letter or a digit"),
        (r#"{"name":"New","action":"reprice","price":1,"version":4}"#, "the action 'reprice' needs"),
        (r#"{"name":"New","action":"restock","quantity":1,"sellers":"nobody"}"#, "the action 'restock' needs"),
        (r#"{"name":"New","action":"restock","quantity":1,"max_quantity":"none"}"#, "the action 'restock' needs"),
        (r#"{"name":"New","action":"lower","quantity":0}"#, "the action 'lower' needs"),
        (r#"{"name":"New","action":"set","version":4}"#, "the action 'set' needs"),
        (r#"{"name":"New","action":"set","max_per_account":0}"#, "must be from 1"),
    ];
    // These either have a key or cannot be parsed to find out.
    let maybe_retries = [
        (r#"{"name":"New","action":"reprice","key":"k"}"#, "the action 'reprice' needs"),
        (r#"{"name":"New","action":"restock","quantity":-1}"#, "expected a whole number, got -1"),
        (r#"{"name":"New","action":"list","price":1.234,"quantity":1}"#, "decimal"),
        (r#"{"name":"../x","action":"reprice","price":1}"#, "must not contain '../'"),
        (r#"{"name":"New","action":"reprice","price":1,"extra":1}"#, "unknown field `extra`"),
    ];
    for (cases, outcome) in [(&invalid[..], "not_applied"), (&maybe_retries, "unknown")] {
        for (request, reason) in cases {
            let response = catalog.post_json("/admin/stocks", request).await;
            assert_eq!(expect_error(response, 400, "invalid_request", reason).await["outcome"], outcome, "{request}");
        }
    }
    catalog.stop().await;
}

/// On `not_applied`, an operator resends the change with a new key, which would restock twice.
#[tokio::test]
async fn a_refused_change_has_an_unknown_outcome_if_any_earlier_attempt_may_have_been_applied() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let lost = || Err(ApiError::new(ErrorKind::OutcomeUnknown, "lost").with_outcome(CommitStatus::Unknown));
    let busy = || Err(ApiError::new(ErrorKind::Overloaded, "busy").with_outcome(CommitStatus::NotApplied));
    let no_space = Ok(Submitted { log_index: 1, decisions: vec![Decision::NoSpace] });
    for (last, refusal) in [(no_space, ApiError::no_space()), (Err(ApiError::upgrading()), ApiError::upgrading())] {
        for (earlier, outcome) in [(vec![busy()], "not_applied"), (vec![lost(), busy()], "unknown")] {
            cluster.leader.responses.lock().extend(earlier.into_iter().chain([last.clone()]));
            let response =
                catalog.post_json("/admin/stocks", r#"{"name":"BoarCo","action":"restock","quantity":5}"#).await;
            let error = expect_error(response, refusal.code, refusal.kind.as_str(), &refusal.message).await;
            assert_eq!(error["outcome"], outcome, "{error}");
        }
    }
    catalog.stop().await;
}

#[tokio::test]
async fn a_change_that_needs_a_newer_cluster_version_is_not_sent_to_the_leader() {
    let cluster = Cluster::start().await;
    // This version is just enough for the initial stocks.
    *cluster.leader.cluster_version.lock() = 1;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    *cluster.leader.cluster_version.lock() = 0;
    let restock = || catalog.post_json("/admin/stocks", r#"{"name":"BoarCo","action":"restock","quantity":5}"#);
    // The fake leader accepts every change, until the catalog's next health check has shown it the version.
    let refused = eventually("a change is refused", || async { Some(restock().await).filter(|it| it.status() != 200) });
    let error = expect_error(refused.await, 503, "upgrading", &ApiError::upgrading().message).await;
    assert_eq!(error["outcome"], "not_applied", "{error}");
    catalog.stop().await;
}

#[tokio::test]
async fn the_key_of_a_listing_change_may_be_in_the_header() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let restock = async |key: &str, more: &str| {
        let body = format!(r#"{{"name":"BoarCo","action":"restock","quantity":5{more}}}"#);
        let request = Caller::new().http().post(format!("{}/admin/stocks", catalog.url));
        let request = request.header("content-type", "application/json").header("idempotency-key", key);
        bazaar_test_support::openapi::send(request.body(body)).await.unwrap()
    };
    let first = restock("op-7", "").await;
    assert_eq!(header(&first, "idempotency-key"), "op-7");
    let same = restock("op-7", r#","key":"op-7""#).await;
    assert_eq!((same.status().as_u16(), header(&same, "idempotency-key")), (200, "op-7"));
    let different = restock("op-7", r#","key":"op-8""#).await;
    expect_error(different, 400, "invalid_request", "the idempotency keys in the header and in the body differ").await;
    catalog.stop().await;
}

#[tokio::test]
async fn with_tokens_only_an_admin_changes_stocks_at_the_catalog() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = directory.path().join("tokens.toml");
    let entry = |scope: &str| format!("[[token]]\nname = {scope:?}\nhash = {:?}\nscopes = [{scope:?}]\n", hash(scope));
    std::fs::write(&tokens, ["read", "trade", "manage", "admin"].map(entry).concat()).unwrap();
    let mut cluster = Cluster::start().await;
    cluster.config.auth = Some(AuthConfig { tokens: tokens.display().to_string(), anonymous_reads: true });
    let data = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(data.path()).await;
    catalog.until_listed().await;
    let change = json!({"name": "BoarCo", "action": "restock", "quantity": 5});
    for (path, body, total) in [("stocks", change.clone(), 15), ("stocks/batch", json!({"changes": [change]}), 20)] {
        let restock = || Caller::new().http().post(format!("{}/admin/{path}", catalog.url)).json(&body);
        expect_error(restock().send().await.unwrap(), 401, "unauthenticated", "missing token").await;
        let with = async |token: &str| restock().bearer_auth(token).send().await.unwrap();
        expect_error(with("stranger").await, 401, "unauthenticated", "the token is invalid").await;
        for token in ["read", "trade", "manage"] {
            expect_error(with(token).await, 403, "forbidden", &format!("the token '{token}' lacks the scope 'admin'"))
                .await;
        }
        assert_eq!(with("admin").await.status(), 200);
        assert_eq!(quantity(&catalog, "/stocks/BoarCo").await, total, "only one request to {path} was applied");
    }
    catalog.stop().await;
}

#[tokio::test]
async fn a_change_has_an_unknown_outcome_after_a_closed_link_a_failure_of_the_leader_or_a_stop() {
    let cluster = Cluster::start().await;
    let leader = &cluster.leader;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let url = format!("{}/admin/stocks", catalog.url);
    let restock = async || {
        let change = json!({"name": "BoarCo", "action": "restock", "quantity": 5});
        Caller::new().http().post(&url).json(&change).send().await.unwrap()
    };
    for (hangs_up, refusal) in [(true, ApiError::upgrading()), (false, ApiError::new(ErrorKind::Internal, "a bug"))] {
        leader.hangs_up.store(hangs_up, Ordering::SeqCst);
        leader.responses.lock().push_back(Err(refusal.clone()));
        let error = expect_error(restock().await, refusal.code, refusal.kind.as_str(), &refusal.message).await;
        assert_eq!(error["outcome"], "unknown", "{error}");
    }

    // More responses than the catalog can consume before its deadline.
    let lost = ApiError::new(ErrorKind::OutcomeUnknown, "lost").with_outcome(CommitStatus::Unknown);
    leader.responses.lock().extend(vec![Err(lost); 1_000]);
    let stop = async {
        eventually("the first attempt", || async { (leader.responses.lock().len() < 1_000).then_some(()) }).await;
        catalog.stop().await;
    };
    let (response, ()) = tokio::join!(restock(), stop);
    let error = expect_error(response, 504, "outcome_unknown", "retry with the same idempotency key").await;
    assert_eq!(error["outcome"], "unknown");
}
