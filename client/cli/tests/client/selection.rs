//! Which cluster and process a command addresses, with which token, and what it says if they are down.

use std::{fs, net::SocketAddr, process::Output, sync::mpsc};

use bazaar_cli::api::{access::AccessArgs, frontend::Frontend};
use bazaar_protocol::ErrorKind;
use serde_json::json;
use tokio::net::TcpListener;

use crate::{
    canned::{Canned, health, stock},
    support::{closed_port, ended, in_time, text},
};

const REMOVE: &str = "stocks remove lamp";

/// Writes a file in the directory in which the commands of `server` run.
fn write(server: &Canned, name: &str, content: &str) {
    let path = server.directory.path().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Writes the configuration that the commands of `server` find by themselves.
async fn configure(server: &Canned, [public, catalog, replica]: [SocketAddr; 3]) {
    let mut others = Vec::new();
    for _ in 0..4 {
        others.push(server.fake.another().await);
    }
    let [internal, frontend_admin, peers, admin] = others[..] else { unreachable!() };
    let config = format!(
        "[frontend]\npublic = '{public}'\ninternal = '{internal}'\nadmin = '{frontend_admin}'\n\
         [catalog]\nservice = '{catalog}'\n\
         [[replica]]\nid = 1\nservice = 'localhost:{}'\npeers = '{peers}'\nadmin = '{admin}'\n",
        replica.port()
    );
    write(server, "config/cluster.toml", &config);
}

/// A frontend, a catalog and a replica. The commands of the frontend find their configuration.
async fn cluster() -> [Canned; 3] {
    let servers = [Canned::start().await, Canned::start().await, Canned::start().await];
    configure(&servers[0], servers.each_ref().map(|server| server.fake.address)).await;
    for server in &servers {
        server.data("POST /admin/stocks", json!({"name": "lamp", "stock_version": 6, "shortfall": 0}));
    }
    servers
}

async fn run_without_url(server: &Canned, line: &str) -> Output {
    in_time(server.command(line).env_remove("BAZAAR_URL").output()).await.unwrap()
}

#[tokio::test]
async fn only_a_read_may_guess_its_cluster() {
    let server = Canned::start().await;
    let run = async |line| {
        let mut command = server.command(line);
        command.env_remove("BAZAAR_URL").env("BAZAAR_CHECKOUT", server.directory.path());
        in_time(command.env("BAZAAR_FRONTEND_PUBLIC", server.fake.address.to_string()).output()).await.unwrap()
    };
    let trades = ["buy lamp 1", "sell lamp 1", "trade buy lamp 1", "basket cancel 1", "return 1"];
    for line in trades.into_iter().chain(["stocks remove lamp --token t", "workload", "bench", "sweep"]) {
        ended(&run(line).await, 2, "cannot determine which cluster to use");
    }
    assert!(server.requests("").is_empty());
    server.data("GET /stocks/lamp", stock("lamp", json!({})));
    assert_eq!(
        text(&run("query lamp").await.stdout),
        " NAME  PRICE  QUANTITY  VOLUME  VERSION  HELD  ON HAND  RULES\n \
         lamp  1.00   10        0       5        0     10\n"
    );
}

#[tokio::test]
async fn the_configured_catalog_gets_a_change_only_if_it_belongs_to_the_url() {
    let [_, catalog, replica] = &cluster().await;
    let frontend = Canned::start().await;
    let (_reserved, public) = closed_port().await;
    configure(&frontend, [public, catalog.fake.address, replica.fake.address]).await;
    frontend.data("GET /leader", json!({"leader": 1, "address": "", "term": 5, "ready": true, "cluster_id": "c1"}));
    let explicit = " --config config/cluster.toml";
    let refusal = format!("config/cluster.toml, but {} is not known to belong to it", frontend.fake.url());
    for (id, flag, is_sent) in
        [(Some("c1"), "", true), (Some("c2"), explicit, false), (None, explicit, true), (None, "", false)]
    {
        replica.data("GET /health", health(1, json!({"cluster_id": id})));
        let (code, hint) = if is_sent { (0, "") } else { (2, refusal.as_str()) };
        ended(&frontend.run(&format!("{REMOVE}{flag}")).await, code, hint);
        assert_eq!(catalog.requests("POST").len(), usize::from(is_sent));
    }
}

#[tokio::test]
async fn the_frontend_gets_a_change_only_with_a_token_of_the_user_that_may_manage() {
    let [frontend, catalog, _] = &cluster().await;
    write(frontend, "config/operator.toml", "token = 'secret'");
    for (flag, scope, target) in [
        ("--token own", "manage", frontend),
        ("--token own", "trade", catalog),
        ("--token-over-http", "manage", catalog),
    ] {
        frontend.data("GET /token", json!({"scopes": [scope]}));
        ended(&run_without_url(frontend, &format!("{REMOVE} {flag}")).await, 0, "");
        assert_eq!(target.change().body["action"], "remove");
    }
}

#[tokio::test]
async fn the_token_of_a_bundle_needs_tls_even_on_this_machine() {
    let [frontend, ..] = &cluster().await;
    write(frontend, "config/operator.toml", "token = 'secret'");
    // With a bundle, the frontends are on the hosts of the replicas.
    let refusal =
        format!("refusing to send the token unencrypted to http://localhost:{}", frontend.fake.address.port());
    ended(&run_without_url(frontend, "query lamp").await, 2, &refusal);
    assert!(frontend.requests("").is_empty());
    write(frontend, "config/operator.toml", "token = 'sécret'");
    ended(&frontend.run("query lamp").await, 2, "the token in operator.toml has the invalid character");
    // A command that only works on files does not read it.
    write(frontend, "config/operator.toml", "not TOML");
    frontend.printed("tokens new till --scope read --ca none.pem").await;
}

#[tokio::test]
async fn a_command_that_only_works_on_files_loads_no_credentials() {
    let [frontend, ..] = &cluster().await;
    ended(&frontend.run("stocks --ca none.pem").await, 1, "none.pem");
    for line in ["man", "certs show --dir none", "recover none --to backup", "setup --dir none", "config check 1"] {
        let stderr = text(&frontend.run(&format!("{line} --ca none.pem")).await.stderr);
        assert!(!stderr.contains("Usage:") && !stderr.contains("none.pem"), "{line}: {stderr}");
    }
}

#[tokio::test]
async fn an_outage_is_explained_for_the_cluster_that_the_user_means() {
    let server = Canned::start().await;
    let closed = [closed_port().await, closed_port().await, closed_port().await, closed_port().await];
    let [public, catalog, replica, other] = closed.each_ref().map(|(_, address)| *address);
    configure(&server, [public, catalog, replica]).await;
    write(&server, "data/cluster-credentials/env", "");
    let start = " cluster start', or check --url\n";
    let credentials = fs::canonicalize(&server.directory).unwrap().join("data/cluster-credentials/env");
    let load = format!("load its credentials with: . {}\n", credentials.display());
    for (line, hint, has_status, has_credentials) in [
        ("query lamp".into(), start, true, true),
        (format!("query lamp --url http://{other}"), start, false, false),
        (format!("query lamp --url http://{other} --config config/cluster.toml"), "/config/cluster.toml", true, false),
        ("ready".into(), "", true, true),
        (REMOVE.into(), "bazaar status', or check --config\n", true, true),
        (format!("ready http://{other}"), "", false, true),
        // These say themselves what to do.
        ("status".into(), "", false, true),
        ("init --wait-s 0".into(), "", false, true),
    ] {
        let output = run_without_url(&server, &line).await;
        ended(&output, 3, hint);
        let notes =
            ["\nstatus: ", "load its credentials with: . ", &load].map(|note| text(&output.stderr).contains(note));
        assert_eq!(notes, [has_status, has_credentials, has_credentials], "{line}: {output:?}");
    }
    // These fail with 1 if a process is missing, so that code needs the status too.
    server.data("GET /stocks", json!([]));
    for line in ["workload --prob 0", "bench --kind lookup", "check --records none"] {
        ended(&server.run(&format!("{line} --config config/cluster.toml")).await, 1, "\nstatus: ");
    }
    write(&server, "config/operator.toml", "");
    let output = run_without_url(&server, "query lamp --output json").await;
    ended(&output, 3, &format!("cannot connect to http://localhost:{}; see ", public.port()));
    ended(&output, 3, "bazaar status'");
}

#[tokio::test]
async fn a_list_of_stocks_reports_why_it_was_refused() {
    let server = Canned::start().await;
    server.refuse("GET /stocks", ErrorKind::Unauthenticated);
    ended(&server.run("stocks").await, 5, "check --token or BAZAAR_TOKEN");
    assert_eq!(server.requests("")[0].line, "GET /stocks");
    server.data("GET /stocks", json!([]));
    assert_eq!(server.printed("stocks list --prefix a").await, "no stocks\n");
    assert_eq!(server.requests("").pop().unwrap().line, "GET /stocks?prefix=a&limit=1000");
}

#[tokio::test]
async fn only_https_to_another_machine_goes_through_the_proxy() {
    let server = Canned::start().await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_url = format!("http://{}", proxy.local_addr().unwrap());
    let (report, connections) = mpsc::channel();
    tokio::spawn(async move {
        loop {
            let _connection = proxy.accept().await.unwrap();
            report.send(()).unwrap();
        }
    });
    // 0.0.0.0 reaches the server, although it is not a loopback address.
    for (base, variable, exceptions, is_proxied) in [
        ("https://0.0.0.0", "HTTPS_PROXY", "", true),
        ("https://0.0.0.0", "https_proxy", "", true),
        ("https://0.0.0.0", "HTTPS_PROXY", "0.0.0.0", false),
        ("https://127.0.0.1", "HTTPS_PROXY", "", false),
        ("http://0.0.0.0", "HTTPS_PROXY", "", false),
        ("http://0.0.0.0", "HTTP_PROXY", "", false),
    ] {
        let mut command = server.command(&format!("query lamp --url {base}:{}", server.fake.address.port()));
        command
            .env_remove("HTTPS_PROXY")
            .env_remove("https_proxy")
            .env(variable, &proxy_url)
            .env("NO_PROXY", exceptions);
        let output = in_time(command.output()).await.unwrap();
        assert_eq!(connections.try_iter().count() > 0, is_proxied, "{base} with {variable}: {output:?}");
    }
}

#[tokio::test]
async fn with_tls_a_token_that_may_not_trade_is_noticed_before_the_first_trade() {
    let server = Canned::start().await;
    write(&server, "ca.pem", &rcgen::generate_simple_self_signed(["ca".into()]).unwrap().cert.pem());
    let ca = server.directory.path().join("ca.pem");
    let access = AccessArgs { ca: Some(ca.to_str().unwrap().into()), ..AccessArgs::default() };
    let access = access.resolve(&ca.with_file_name("none"), None).unwrap();
    let frontend = Frontend::reached_by(access, &server.fake.url()).unwrap();
    server.refuse("POST /orders", ErrorKind::InvalidRequest);
    frontend.must_permit_trades().await.unwrap();
    server.refuse("POST /orders", ErrorKind::Forbidden);
    let error = frontend.must_permit_trades().await.unwrap_err().to_string();
    assert!(error.starts_with("not permitted"), "{error}");
}
