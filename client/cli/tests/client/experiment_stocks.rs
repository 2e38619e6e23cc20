//! Which stocks an experiment uses, and how it cleans up when it cannot add its own.

use std::{
    collections::BTreeSet,
    process::{Output, Stdio},
    sync::Arc,
};

use axum::{
    Json, Router,
    http::StatusCode,
    response::IntoResponse,
    routing::{get, post},
};
use bazaar_protocol::{ErrorKind, api::StockView};
use bazaar_shop::{Sellers, StockName};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    fake::{Fake, error},
    support::{bazaar, closed_port, cluster_of_one, command, ended, in_time, text, until, write_config},
};

/// It adds ten stocks if it can, and otherwise uses the existing ones.
const SWEEP: &str = "sweep --requests 1 --clients 1 --repeats 1 --probs 0";

async fn run(fake: &Fake, line: &str, config: &str) -> Output {
    bazaar(fake, &Vec::from_iter(line.split(' ').chain(["--config", config]))).await
}

/// A fake with these stocks. Nobody may sell `Unsold`, and `Capped` has a limit per account.
async fn listing(names: &str) -> Fake {
    let fake = Fake::start().await;
    let usual = fake.state().stocks.pop_first().unwrap().1;
    let stock = |text: &str| {
        let name = StockName::new(text).unwrap();
        let sellers = if text == "Unsold" { Sellers::Nobody } else { Sellers::Anyone };
        (name, StockView { name, sellers, max_per_account: (text == "Capped").then_some(2), ..usual.clone() })
    };
    fake.state().stocks = names.split(' ').map(stock).collect();
    fake
}

/// A catalog that accepts the first additions and fails the others. It has none of the stocks that it is asked to remove.
struct Catalog {
    config: String,
    /// The action and the stock of each request.
    changes: Arc<Mutex<Vec<(Value, Value)>>>,
    /// Responses wait while the test holds this lock.
    gate: Arc<tokio::sync::Mutex<()>>,
    _directory: TempDir,
}

impl Catalog {
    async fn start(fake: &Fake, accepted: usize, failure: ErrorKind) -> Self {
        let changes = Arc::new(Mutex::new(Vec::new()));
        let gate = Arc::new(tokio::sync::Mutex::new(()));
        let seen = Arc::clone(&changes);
        let open = Arc::clone(&gate);
        let change = post(async move |Json(body): Json<Value>| {
            seen.lock().push((body["action"].clone(), body["name"].clone()));
            drop(open.lock().await);
            if body["action"] == "remove" {
                let refusal = json!({"code": 404, "message": "", "kind": ErrorKind::StockNotFound});
                (StatusCode::NOT_FOUND, Json(json!({"error": refusal}))).into_response()
            } else if seen.lock().len() > accepted {
                error(failure)
            } else {
                Json(json!({"data": {"name": body["name"], "stock_version": 1, "shortfall": 0}})).into_response()
            }
        });
        let catalog = fake.overriding(Router::new().route("/admin/stocks", change)).await.address;
        let directory = TempDir::new().unwrap();
        let addresses = [catalog, fake.another().await, fake.another().await, fake.another().await];
        Self { config: write_config(directory.path(), addresses), changes, gate, _directory: directory }
    }

    fn names(&self, action: &str) -> Vec<String> {
        self.changes.lock().iter().filter(|(it, _)| it == action).map(|(_, name)| name.to_string()).collect()
    }

    #[track_caller]
    fn assert_removed(&self, names: &[String]) {
        assert_eq!(BTreeSet::from_iter(&self.names("remove")), BTreeSet::from_iter(names));
    }
}

#[tokio::test]
async fn an_experiment_trades_only_stocks_that_it_may_and_can_trade() {
    let fake = listing("BoarCo Capped Mine Unsold demo-0a1b2c demo-abc demo-shirts").await;
    let directory = TempDir::new().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    for (flags, expected, note) in [
        ("--prob 0.01", "BoarCo", "trading only the 1 sample stock; add --own-stocks"),
        ("--prob 0.01 --all-stocks", "BoarCo Mine demo-abc demo-shirts", ""),
        ("--prob 0", "BoarCo Capped Mine Unsold demo-abc demo-shirts", ""),
        ("--prob 0 --stock Unsold,Capped", "Capped Unsold", ""),
    ] {
        let output = run(&fake, &format!("workload --verbose --requests 48 {flags}"), &config).await;
        ended(&output, 0, note);
        let shown = text(&output.stdout);
        let used = shown.lines().filter_map(|line| line.split_once(" costs ")?.0.rsplit(' ').next());
        assert_eq!(BTreeSet::from_iter(used), expected.split(' ').collect(), "{flags}");
    }
}

#[tokio::test]
async fn an_experiment_without_a_usable_stock_says_why() {
    for (stocks, flags, code, reason) in [
        ("Mine", "", 2, "because URL has none of the sample stocks; add --own-stocks"),
        ("demo-0a1b2c", " --all-stocks", 1, "there are no stocks"),
        ("demo-0a1b2c", " --all-stocks", 1, "bazaar stocks add --url URL'"),
        ("Unsold Capped", " --all-stocks", 1, "all stocks restrict sellers or accounts"),
        ("Mine Capped", " --stock Mine,Capped", 5, "cannot trade Capped: it restricts sellers or accounts"),
    ] {
        let fake = listing(stocks).await;
        let reason = reason.replace("URL", &fake.url());
        ended(&bazaar(&fake, &Vec::from_iter(format!("workload{flags}").split(' '))).await, code, &reason);
        assert!(fake.state().keys.is_empty(), "{stocks}");
    }
}

#[tokio::test]
async fn after_a_failed_addition_every_stock_that_may_exist_is_removed() {
    for (flags, failure, removed, code, reason) in [
        ("", ErrorKind::Forbidden, 2, 0, "using the existing stocks, because none can be added: catalog at 127.0.0.1:"),
        (" --own-stocks", ErrorKind::Unauthenticated, 2, 5, "a token needs the admin and trade scopes"),
        // The third stock may have been added, and an outage is no reason to trade the user's stocks.
        ("", ErrorKind::Internal, 3, 1, "; see '"),
    ] {
        let fake = Fake::start().await;
        let catalog = Catalog::start(&fake, 2, failure).await;
        let output = run(&fake, &format!("{SWEEP}{flags}"), &catalog.config).await;
        ended(&output, code, reason);
        assert!(!text(&output.stderr).contains("cannot remove"), "a missing stock counts as removed: {output:?}");
        let added = catalog.names("list");
        assert_eq!((added.len(), fake.state().orders.is_empty()), (3, code != 0), "{failure:?}");
        catalog.assert_removed(&added[..removed]);
    }
}

#[tokio::test]
async fn an_interruption_while_stocks_are_added_removes_them_and_trades_nothing() {
    let fake = Fake::start().await;
    let catalog = Catalog::start(&fake, usize::MAX, ErrorKind::Internal).await;
    let closed = catalog.gate.lock().await;
    let mut sweep = command(&fake, &Vec::from_iter(SWEEP.split(' ').chain(["--config", &catalog.config])));
    let sweep = sweep.stderr(Stdio::piped()).spawn().unwrap();
    until(|| !catalog.names("list").is_empty()).await;
    kill_process(Pid::from_raw(sweep.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    drop(closed);
    ended(&in_time(sweep.wait_with_output()).await.unwrap(), 130, "error: interrupted");
    catalog.assert_removed(&catalog.names("list"));
    assert!(fake.state().keys.is_empty());
}

#[tokio::test]
async fn stocks_are_added_only_if_the_replicas_confirm_both_frontends() {
    let fake = Fake::start().await;
    let directory = TempDir::new().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let leader = json!({"data": {"leader": 1, "address": "", "term": 1, "ready": true, "cluster_id": "other"}});
    let other = fake.overriding(Router::new().route("/leader", get(async move || Json(leader)))).await.url();
    let output = run(&fake, &format!("{SWEEP} --own-stocks --url-uncached {other}"), &config).await;
    ended(&output, 1, &format!("no replica in --config confirms that {other} belongs to its cluster"));

    let denying = fake.overriding(Router::new().route("/health", get(async || error(ErrorKind::Forbidden)))).await;
    let addresses = [fake.another().await, denying.address, fake.another().await, fake.another().await];
    let output = run(&fake, &format!("{SWEEP} --own-stocks"), &write_config(directory.path(), addresses)).await;
    ended(&output, 5, "cannot access the replicas");
    assert!(fake.state().keys.is_empty());
}

#[tokio::test]
async fn a_sweep_trades_nothing_if_its_second_frontend_is_unreachable() {
    let fake = Fake::start().await;
    let catalog = Catalog::start(&fake, usize::MAX, ErrorKind::Internal).await;
    let (_reserved, address) = closed_port().await;
    for flags in ["", " --all-stocks", " --stock BoarCo"] {
        let output = run(&fake, &format!("{SWEEP}{flags} --url-uncached http://{address}"), &catalog.config).await;
        assert!(fake.state().keys.is_empty() && catalog.names("list").is_empty(), "{output:?}");
        ended(&output, 3, &format!("cannot connect to http://{address}; start that frontend, or check --url-uncached"));
    }
}
