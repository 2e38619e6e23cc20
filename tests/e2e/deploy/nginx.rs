//! The frontend behind nginx, with the configuration from the deployment guide.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, cluster::LISTED_QUANTITY, ports::Ports, process::Process, project, wait_until};
use serde_json::{Value, json};

use crate::api::stream::Followed;

const NGINX: &str = "/usr/sbin/nginx";

/// The nginx configuration in the deployment guide.
fn guide() -> Result<String> {
    let text = fs::read_to_string(project().join("docs/guides/deploy.md"))?;
    let (_, rest) = text.split_once("```nginx\n").context("the guide has no configuration of nginx")?;
    Ok(rest.split_once("```").context("the configuration in the guide has no end")?.0.to_owned())
}

/// Replaces a text that must exist.
fn replace(text: &str, old: &str, new: &str) -> Result<String> {
    ensure!(text.contains(old), "the guide does not contain '{old}'");
    Ok(text.replace(old, new))
}

/// A complete configuration that caches every response for as long as the frontend allows.
fn configuration(folder: &Path, guide: &str) -> String {
    let folder = folder.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {folder}/nginx-{kind};\n")).concat();
    format!(
        "daemon off;\nmaster_process off;\npid {folder}/nginx.pid;\nerror_log stderr;\nevents {{}}\nhttp {{\n\
         access_log off;\n{temporary}proxy_cache_path {folder}/nginx-cache keys_zone=answers:1m;\n\
         proxy_cache answers;\nproxy_cache_valid any 1h;\n{guide}}}\n"
    )
}

#[tokio::test]
#[cfg_attr(not(feature = "nginx"), ignore = "needs nginx")]
async fn behind_nginx_no_answer_is_stale_and_events_arrive_at_once() -> Result<()> {
    ensure!(Path::new(NGINX).exists(), "{NGINX} not found (Debian: nginx)");
    let cluster = Cluster::start().await?;
    let ports = Ports::take()?;
    let address = format!("127.0.0.1:{}", ports.get(0));
    let guide =
        replace(&guide()?, "server 127.0.0.1:8080;", &format!("server {};", cluster.url().replace("http://", "")))?;
    let guide = replace(&guide, "listen 80;", &format!("listen {address};"))?;
    let file = cluster.folder().join("nginx.conf");
    fs::write(&file, configuration(cluster.folder(), &guide))?;
    let arguments = [Path::new("-c"), &file, Path::new("-e"), Path::new("stderr")];
    let nginx = Process::start(NGINX, arguments, &cluster.folder().join("nginx.log"))?;
    let url = format!("http://{address}");
    let client = bazaar_service::security::tls::http_client().build()?;
    wait_until("nginx answers", || async {
        client.get(format!("{url}/livez")).send().await.ok().filter(|answer| answer.status() == 200)
    })
    .await
    .with_context(|| nginx.output())?;

    let get = async |path: &str| -> Result<(u16, Value)> {
        let answer = client.get(format!("{url}{path}")).send().await?;
        Ok((answer.status().as_u16(), answer.json().await?))
    };
    let quantity = async || Ok::<_, anyhow::Error>(get("/stocks/S1").await?.1["data"]["quantity"].clone());
    ensure!(quantity().await? == LISTED_QUANTITY);
    cluster.run_bazaar("add", &["stocks", "add", "/A//B+C/..", "--price", "1", "--quantity", "1"]).await?;
    ensure!(get("/stocks/%2FA%2F%2FB%2BC%2F..").await?.0 == 200, "nginx has changed the name");
    ensure!(get("/orders/by-key/first").await?.0 == 404);
    let mut stream = Followed::of(client.get(format!("{url}/orders/stream"))).await?;
    let trade = client.post(format!("{url}/orders")).header("Idempotency-Key", "first");
    let trade = trade.json(&json!({"name": "S1", "type": "buy", "quantity": 1})).send().await?;
    ensure!(trade.status() == 200, "{}", trade.text().await?);
    // By default nginx buffers events. The frontend's response turns that off.
    ensure!(stream.until("first").await? == ["first"]);
    ensure!(quantity().await? == LISTED_QUANTITY - 1, "nginx returned the quantity from before the trade");
    ensure!(get("/orders/by-key/first").await?.0 == 200, "nginx returned the answer from before the trade");
    Ok(())
}
