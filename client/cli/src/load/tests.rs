use std::sync::atomic::{AtomicU64, Ordering};

use axum::{
    Json, Router,
    http::{HeaderMap, StatusCode},
    response::IntoResponse,
    routing::{get, post},
};
use bazaar_protocol::{ApiError, ErrorKind};
use bazaar_shop::Timestamp;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::*;
use crate::{
    api::{OUTAGE_TIMEOUT, access::Access},
    output::terminal::{Format, progress_bar},
};

/// The response to a trade.
#[derive(Debug, Clone, Copy)]
enum Response {
    Accepts,
    Fails(ErrorKind),
    Hangs,
}
use Response::{Accepts, Fails, Hangs};

/// Starts clients that trade after every lookup. The trade after lookup `n` gets response `n`, or else the last one.
/// Also returns the number of requests for the cluster id. No client runs until the test awaits something.
async fn start(responses: &'static [Response], plan: Plan) -> (Load, Arc<AtomicU64>) {
    let stock = json!({"data": {
        "name": "A", "price": 1, "quantity": 9, "on_hand": 9, "open": true, "trade_volume": 0, "version": 1, "held": 0,
        "sellers": "anyone",
    }});
    let trade = async move |headers: HeaderMap, Json(mut order): Json<Value>| {
        let key = headers["idempotency-key"].to_str().unwrap();
        let turn: usize = key.rsplit('-').next().unwrap().parse().unwrap();
        match responses[turn.min(responses.len() - 1)] {
            Accepts => {
                let fields = json!({
                    "number": turn + 1, "transaction_number": turn + 1, "price": 1, "stock_version": turn + 2,
                    "time": Timestamp::default(), "key": key,
                });
                order.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
                Json(json!({"data": order})).into_response()
            }
            Fails(kind) => {
                let error = Json(json!({"error": ApiError::new(kind, kind.as_str())}));
                (StatusCode::from_u16(kind.status()).unwrap(), error).into_response()
            }
            Hangs => std::future::pending().await,
        }
    };
    let asked = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&asked);
    let routes = Router::new()
        .route("/leader", get(async move || counter.fetch_add(1, Ordering::Relaxed).to_string()))
        .route("/stocks/A", get(async move || Json(stock)))
        .route("/orders", post(trade));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, routes).await.unwrap() });
    let frontend = Frontend::reached_by(Access::default(), &url).unwrap();
    let plan = Plan { stocks: vec![StockName::new("A").unwrap()], probability: 1.0, ..plan };
    (Load::start(&frontend, Printer::new(Format::Json, false), plan).await.unwrap(), asked)
}

/// Pretends that trades have been failing for a whole timeout.
fn backdate_outage(load: &Load) {
    let began = Instant::now() - OUTAGE_TIMEOUT;
    load.shared.outages.lock().entry(Request::Trade).or_default().note_failure(began, began);
}

#[tokio::test]
async fn a_load_gives_up_if_trades_stay_unavailable_although_lookups_work() {
    for (responses, turns) in [
        (&[Fails(ErrorKind::NoLeader)][..], 1),
        // Any response of the cluster ends the outage.
        (&[Accepts, Fails(ErrorKind::NoLeader)], 3),
        (&[Fails(ErrorKind::StockClosed), Fails(ErrorKind::NoLeader)], 3),
    ] {
        let (mut load, _) = start(responses, Plan { clients: 1, lookups: Some(3), ..Plan::default() }).await;
        backdate_outage(&load);
        let report = load.join().await.unwrap();
        assert_eq!((report.gave_up, report.iterations), (turns == 1, turns), "{responses:?}");
    }
}

#[tokio::test]
async fn a_wait_for_trades_ends_with_the_first_problem_when_the_load_gives_up() {
    let (load, _) = start(&[Fails(ErrorKind::NoLeader)], Plan { clients: 1, ..Plan::default() }).await;
    backdate_outage(&load);
    let waited = tokio::time::timeout(TRADES_TIMEOUT / 2, load.wait_for_trades(1)).await.unwrap();
    let error = waited.unwrap_err().to_string();
    assert!(error.starts_with("fewer than 1 trades succeeded") && error.contains("; cannot trade A: "), "{error}");
}

#[tokio::test]
async fn a_load_that_has_given_up_waits_for_no_response_and_asks_nothing_more() {
    let responses = &[Accepts, Hangs, Fails(ErrorKind::InsufficientQuantity)];
    let (mut load, asked) = start(responses, Plan { clients: 2, ..Plan::default() }).await;
    load.wait_for_trades(1).await.unwrap();
    load.shared.report.lock().gave_up = true;
    let report = load.join().await.unwrap();
    assert_eq!([report.accepted, report.unverified, report.order_read.count, report.trade.failed], [1, 1, 0, 0]);
    assert_eq!(asked.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_load_reports_its_progress_its_orders_and_when_they_were_acknowledged() {
    let created = Instant::now();
    let progress = progress_bar(Format::Json, 5);
    let plan = Plan { clients: 2, lookups: Some(5), progress: Some(progress.clone()), ..Plan::default() };
    let (mut load, _) = start(&[Accepts, Accepts, Accepts, Fails(ErrorKind::QuantityLimit)], plan).await;
    let started = Instant::now();
    let began = load.now_ms();
    // Replicas stamp their events with the wall clock. The margin allows for its adjustments.
    assert!((began - crate::api::election::now()).abs() < 86_400_000.0, "{began}");
    load.wait_for_trades(3).await.unwrap();
    assert_eq!(load.shared.report.lock().accepted, 3);
    let report = load.join().await.unwrap();
    let mut numbers = Vec::from_iter(report.orders.iter().map(|order| order.number));
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 2, 3]);
    let times = [&[began][..], &report.accepted_at, &[load.now_ms()]].concat();
    assert!(times.len() == 5 && times.is_sorted(), "{times:?}");
    assert!(times[4] - began <= started.elapsed().as_secs_f64() * 1_000.0 + 1.0, "the clock runs fast");
    assert_eq!([report.lookup.count, report.trade.count, report.rejected], [5, 5, 2]);
    assert!(report.elapsed_s > report.trading_s, "{report:?}");
    assert!(report.elapsed_s <= created.elapsed().as_secs_f64(), "{report:?}");
    assert!(load.shared.outages.lock().keys().eq(&Request::ALL), "each kind of request has its own outages");
    assert_eq!(progress.length(), Some(5));
    assert_eq!((progress.position(), progress.is_finished()), (5, true));
}
