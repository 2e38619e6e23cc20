//! TLS on all listeners, certificates and tokens.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    process::binary,
    refusal::{check_reason, read_error},
    tokens::tokens_file,
    workload::Workload,
};
use bazaar_protocol::{
    ErrorKind,
    internal::{ClientHello, ToReplica},
};
use bazaar_runtime::{
    CallError,
    link::Dialer,
    security::tls::{Connector, Identity},
};
use bazaar_shop::{Listing, ListingChange, Operation, Quantity, Side, Trade};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// How long a rejected connection may stay open.
const CLOSED_MAX: Duration = Duration::from_secs(20);

fn address(url: &str) -> String {
    url.trim_start_matches("https://").to_owned()
}

/// All listeners except the public one.
fn internal_addresses(cluster: &Cluster) -> Result<Vec<String>> {
    let service = address(&cluster.url_of(Name::Replica(1)));
    let (host, port) = service.rsplit_once(':').context("the address has no port")?;
    let peers = format!("{host}:{}", port.parse::<u16>()? + 1);
    let admin = address(&cluster.admin_url(1));
    let catalog = address(&cluster.url_of(Name::Catalog));
    let public = address(&cluster.url());
    let (host, port) = public.rsplit_once(':').context("the address has no port")?;
    let internal = format!("{host}:{}", port.parse::<u16>()? + 1);
    Ok(vec![service, peers, admin, catalog, internal])
}

#[tokio::test]
async fn a_cluster_with_tls_survives_a_failover_and_renewed_certificates() -> Result<()> {
    let mut cluster = Cluster::start_with_tls(2, "").await?;
    let clients = Workload::start(&cluster).await?;
    let killed = cluster.leader().await?;
    cluster.kill(Name::Replica(killed));
    clients.trade_more().await?;
    let records = clients.stop().await?;
    // Replaces all certificates, but not the CA, while the processes run.
    cluster.make_certificates("renew")?;
    for name in cluster.names().filter(|name| *name != Name::Replica(killed)) {
        cluster.wait_logged(name, "reloaded the").await?;
    }
    cluster.restart(Name::Replica(killed)).await?;
    let (status, body) = cluster.trade("after", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    cluster.check(Some(&records)).await?;
    cluster.wait_status("Healthy").await?;
    let backup = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", backup.to_str().context("the path is not UTF-8")?]).await?;
    Ok(())
}

#[tokio::test]
async fn connections_without_the_right_certificate_are_rejected() -> Result<()> {
    let cluster = Cluster::start_with_tls(1, "").await?;
    let ca = cluster.certificate("ca.pem");
    // In TLS 1.3 the client's handshake succeeds before the server rejects it, so only the first read fails.
    let anonymous = Connector::load(ca.clone(), None)?;
    for address in internal_addresses(&cluster)? {
        let stream = TcpStream::connect(&address).await?;
        let mut stream = anonymous.to_host(stream, "127.0.0.1").await?;
        let _ = stream.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await;
        let mut response = Vec::new();
        let read =
            timeout(CLOSED_MAX, stream.read_to_end(&mut response)).await.context("the connection was not closed")?;
        ensure!(response.is_empty(), "{address}: {}", String::from_utf8_lossy(&response));
        check_reason(&format!("{read:?}"), "CertificateRequired")?;
    }
    // A frontend may read the Raft state, but not change members or take the catalog's lease.
    let frontend = (cluster.certificate("frontend.pem"), cluster.certificate("frontend.key"));
    let frontend = Connector::load(ca, Some(frontend))?.client_builder().build()?;
    let transfer = frontend.post(format!("{}/admin/transfer", cluster.admin_url(1))).body("{\"to\":2}").send().await?;
    read_error(transfer, ErrorKind::Forbidden, "the frontend certificate does not permit").await?;
    let read = frontend.get(format!("{}/admin/raft", cluster.admin_url(1))).send().await?;
    ensure!(read.status() == 200, "{}", read.status());
    let link = frontend.get(format!("{}/link/catalog", cluster.url_of(Name::Replica(1)))).send().await?;
    read_error(link, ErrorKind::Forbidden, "the frontend certificate does not permit").await?;
    // Clients need no certificate, but must trust the CA.
    let without = bazaar_runtime::security::tls::http_client().build()?;
    check_reason(&format!("{:?}", without.get(format!("{}/stocks/S1", cluster.url())).send().await), "UnknownIssuer")?;
    let url = cluster.url();
    // Run in a directory where no configuration specifies the CA.
    let mut query = Command::new(binary("bazaar"));
    let output = query.args(["query", "S1", "--url", &url]).current_dir(cluster.data(Name::Catalog)).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && error.contains("UnknownIssuer") && error.contains("--ca"), "{error}");
    Ok(())
}

#[tokio::test]
async fn operators_and_experiments_need_a_token_with_the_right_scope() -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    let leader = cluster.leader().await?;
    let successor = leader % 3 + 1;
    let transfer = async |token: &str| {
        let request = cluster.client().post(format!("{}/admin/transfer", cluster.admin_url(leader)));
        request.bearer_auth(token).json(&serde_json::json!({ "to": successor })).send().await
    };
    let list = async |token: &str| {
        let body = serde_json::json!({ "action": "list", "name": "New", "price": 1.5, "quantity": 1_000_000, "sellers": "anyone" });
        let request = cluster.client().post(format!("{}/admin/stocks", cluster.url_of(Name::Catalog)));
        request.bearer_auth(token).json(&body).send().await
    };
    for (token, kind, reason) in [
        ("nobody", ErrorKind::Unauthenticated, "the token is invalid"),
        ("till", ErrorKind::Forbidden, "lacks the scope 'admin'"),
    ] {
        read_error(list(token).await?, kind, reason).await?;
        read_error(transfer(token).await?, kind, reason).await?;
    }
    list("boss").await?.error_for_status()?;
    transfer("boss").await?.error_for_status()?;
    let add = ["stocks", "add", "Newer", "--price", "1.50", "--quantity", "3", "--token", "boss"];
    let added = cluster.run_bazaar("add", &add).await?;
    ensure!(added.contains("added Newer: 3 at 1.50"), "{added}");
    let bench =
        ["bench", "--duration-s", "1", "--warm-up-s", "0", "--connections", "4", "--stock", "New", "--token", "shop"];
    cluster.run_bazaar("bench", &bench).await?;
    cluster.run_refused(&["workload", "--stock", "New", "--token", "guest"], 5, "lacks the scope 'trade'").await?;
    cluster.run_bazaar("lookups", &["workload", "--requests", "1", "--prob", "0", "--token", "guest"]).await?;
    // The tour adds its own stock, which only an admin may do.
    cluster.run_refused(&["tour", "--yes", "--token", "till"], 5, "lacks the scope 'admin'").await?;
    cluster.run_bazaar("tour", &["tour", "--yes", "--token", "owner"]).await?;
    Ok(())
}

#[tokio::test]
async fn plain_http_is_rejected_on_every_listener() -> Result<()> {
    let cluster = Cluster::start_with_tls(1, "").await?;
    let public = address(&cluster.url());
    for address in internal_addresses(&cluster)?.into_iter().chain([public]) {
        let mut stream = TcpStream::connect(&address).await?;
        stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await?;
        let mut response = String::new();
        let read =
            timeout(CLOSED_MAX, stream.read_to_string(&mut response)).await.context("the connection was not closed")?;
        let is_rejected = response.starts_with("HTTP/1.1 400 ") && response.contains("use https");
        ensure!(is_rejected, "{address}: {read:?} {response}");
    }
    Ok(())
}

#[tokio::test]
async fn the_catalog_cannot_trade_and_no_process_can_pose_as_another() -> Result<()> {
    let cluster = Cluster::start_with_tls(1, "").await?;
    let name = "S1".parse()?;
    let trade = Operation::from(Trade::new("trade".parse()?, name, Side::Buy, Quantity::new(1)?));
    let removal =
        Operation::from(Listing { key: "remove".parse()?, name, change: ListingChange::Remove, reference: None });
    let leader = cluster.leader().await?;
    let address = address(&cluster.url_of(Name::Replica(leader)));
    for (sender, own, foreign) in [(Identity::Frontend, &trade, None), (Identity::Catalog, &removal, Some(&trade))] {
        let name = if sender == Identity::Frontend { "frontend" } else { "catalog" };
        let files = (cluster.certificate(&format!("{name}.pem")), cluster.certificate(&format!("{name}.key")));
        let connector = Connector::load(cluster.certificate("ca.pem"), Some(files))?;
        let dial = async |claimed| {
            let mut dialer = Dialer::new(connector.clone(), claimed, Identity::Replica(leader), address.clone());
            dialer.dial(ClientHello { wants_status: false }, None).await
        };
        let link = dial(sender).await?;
        for operations in
            foreign.into_iter().flat_map(|foreign| [vec![foreign.clone()], vec![own.clone(), foreign.clone()]])
        {
            let result = link.call(|caller| ToReplica::Submit(operations, caller), None).await?;
            let error = bazaar_protocol::ApiError::from(result.err().context("the operation was accepted")?);
            ensure!(error.kind == ErrorKind::Forbidden, "{sender}: {error}");
            check_reason(&error.message, "may not submit this operation")?;
        }
        let other = if sender == Identity::Frontend { Identity::Catalog } else { Identity::Frontend };
        let error = dial(other).await.err();
        ensure!(matches!(&error, Some(CallError::Api(error)) if error.kind == ErrorKind::Forbidden), "{error:?}");
        check_reason(&format!("{error:?}"), &format!("the certificate belongs to {sender}, not to {other}"))?;
    }
    ensure!(cluster.stock("S1").await?["version"] == 1);
    Ok(())
}
