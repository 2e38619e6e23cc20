//! The frontend behind nginx, with the configuration from the deployment guide.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, cluster::LISTED_QUANTITY, ports::Ports, process::Process, refusal::read_error, wait_until,
};
use bazaar_protocol::ErrorKind;
use bazaar_runtime::security::tls::Connector;
use serde_json::{Value, json};

use super::{adapt, block};
use crate::{api::stream::Followed, browser::Browser};

const NGINX: &str = "/usr/sbin/nginx";

/// A complete configuration that caches every response for as long as the frontend allows.
fn configuration(directory: &Path, guide: &str) -> String {
    let directory = directory.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {directory}/nginx-{kind};\n")).concat();
    format!(
        "daemon off;\nmaster_process off;\npid {directory}/nginx.pid;\nerror_log stderr;\nevents {{}}\nhttp {{\n\
         access_log off;\n{temporary}proxy_cache_path {directory}/nginx-cache keys_zone=responses:1m;\n\
         proxy_cache responses;\nproxy_cache_valid any 1h;\n{guide}}}\n"
    )
}

/// Starts a cluster with TLS and tokens, and nginx in front of it, with this value of `listen`.
async fn start(listen: &str) -> Result<(Cluster, Process)> {
    ensure!(Path::new(NGINX).exists(), "{NGINX} not found (Debian: nginx)");
    let mut cluster = Cluster::prepare("")?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let changes: [(&str, &str); 5] = [
        ("server 127.0.0.1:8080;", &format!("server {};", cluster.url().replace("https://", ""))),
        ("listen 443 ssl;", &format!("listen {listen};")),
        ("/etc/bazaar/certs/", &cluster.certificate("")),
        // Any certificate that the test's client trusts will do for the shop.
        ("/etc/ssl/certs/shop.example.pem", &cluster.certificate("catalog.pem")),
        ("/etc/ssl/private/shop.example.key", &cluster.certificate("catalog.key")),
    ];
    let guide = adapt(block("deploy.md", "proxy_pass")?, &changes)?;
    let file = cluster.directory().join("nginx.conf");
    fs::write(&file, configuration(cluster.directory(), &guide))?;
    let arguments = [Path::new("-c"), &file, Path::new("-e"), Path::new("stderr")];
    let nginx = Process::start(NGINX, arguments, &cluster.directory().join("nginx.log"))?;
    // nginx writes this file after it has opened its port.
    let has_started = || async { cluster.directory().join("nginx.pid").exists().then_some(()) };
    wait_until("nginx has started", has_started).await.with_context(|| nginx.output())?;
    Ok((cluster, nginx))
}

#[tokio::test]
#[cfg_attr(not(feature = "nginx"), ignore = "needs nginx")]
async fn behind_nginx_clients_need_a_token_no_response_is_stale_and_events_arrive_at_once() -> Result<()> {
    let ports = Ports::take()?;
    let address = format!("127.0.0.1:{}", ports.get(0));
    let (cluster, _nginx) = start(&format!("{address} ssl")).await?;
    let url = format!("https://{address}");
    let client = cluster.client();

    let get = async |path: &str| -> Result<(u16, Value)> {
        let response = client.get(format!("{url}{path}")).send().await?;
        Ok((response.status().as_u16(), response.json().await?))
    };
    let quantity = async || Ok::<_, anyhow::Error>(get("/stocks/S1").await?.1["data"]["quantity"].clone());
    ensure!(quantity().await? == LISTED_QUANTITY);
    cluster.run_bazaar("add", &["stocks", "add", "/A//B+C/..", "--price", "1", "--quantity", "1"]).await?;
    ensure!(get("/stocks/%2FA%2F%2FB%2BC%2F..").await?.0 == 200, "nginx has changed the name");
    ensure!(get("/orders/by-key/first").await?.1["error"]["kind"] == "key_not_found");
    let mut stream = Followed::of(client.get(format!("{url}/orders/stream"))).await?;
    let trade = client.post(format!("{url}/orders")).header("Idempotency-Key", "first");
    // As a browser sends it for the dashboard.
    let trade = trade.header("Host", "shop.example").header("Origin", "https://shop.example");
    let trade = trade.json(&json!({"name": "S1", "type": "buy", "quantity": 1})).send().await?;
    ensure!(trade.status() == 200, "{}", trade.text().await?);
    // By default nginx buffers events. The frontend's response turns that off.
    ensure!(stream.until("first").await? == ["first"]);
    ensure!(quantity().await? == LISTED_QUANTITY - 1, "nginx returned the quantity from before the trade");
    ensure!(get("/orders/by-key/first").await?.0 == 200, "nginx returned the response from before the trade");

    let stranger = Connector::load(cluster.certificate("ca.pem"), None)?.client_builder().build()?;
    let sale = json!({"name": "S1", "type": "sell", "quantity": 5000});
    for request in
        [stranger.post(format!("{url}/orders")).json(&sale), stranger.get(format!("{url}/orders/by-key/first"))]
    {
        read_error(request.send().await?, ErrorKind::Unauthenticated, "missing token").await?;
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(all(feature = "nginx", feature = "browser")), ignore = "needs nginx and a browser")]
async fn behind_a_proxy_without_tls_the_dashboard_sends_a_token_only_if_the_user_allows_it() -> Result<()> {
    let ports = Ports::take()?;
    let (cluster, _nginx) = start(&format!("127.0.0.1:{}", ports.get(0))).await?;
    let page = Browser::open(cluster.directory()).await?;
    page.go(&format!("http://shop.example:{}/ui", ports.get(0))).await?;
    page.send_keys("#token", "test\u{e007}").await?;
    page.wait_for_text("#sign-in-error", "token would be sent unencrypted").await?;
    ensure!(page.eval("sessionStorage.length").await? == 0, "the page has kept the token");
    page.click("#token-over-http").await?;
    page.click("#sign-in button").await?;
    page.wait_for_text("#sender", "test").await
}
