//! `bare`: a web server that only sends recorded answers of the frontend. It shows what the web framework alone costs.

use std::{fs, net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result};
use axum::{Router, http::HeaderMap, routing::get};
use bazaar_bench::bazaar::recorded::{Recorded, RecordedAnswer};
use bazaar_domain::config::TlsConfig;
use bazaar_service::{
    Tls,
    security::tls::{Identity, Stream},
};
use bytes::Bytes;
use clap::Parser;
use hyper::server::conn::http1;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use tokio::net::TcpListener;

/// Sends recorded answers of the frontend.
#[derive(Debug, Parser)]
struct Args {
    /// Address to listen on.
    #[arg(long)]
    listen: SocketAddr,
    /// File with the recorded answers.
    #[arg(long)]
    answers: PathBuf,
    /// Use TLS with the frontend's certificate in this folder, which 'bazaar certs init' has made.
    #[arg(long)]
    certs: Option<String>,
}

/// One thread, like the frontend.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let recorded: Recorded =
        serde_json::from_slice(&fs::read(&args.answers)?).context("the file has no recorded answers")?;
    let [list, stock] = [&recorded.list, &recorded.stock].map(parts);
    // axum clones a handler for each request, so the handlers hold only references.
    let (list, stock) = &*Box::leak(Box::new((list?, stock?)));
    let routes: Router = Router::new()
        .route("/stocks", get(move || async move { list.clone() }))
        .route("/stocks/{name}", get(move || async move { stock.clone() }))
        .with_state(());
    let tls = args.certs.map(|folder| TlsConfig {
        authority: format!("{folder}/authority.pem"),
        certificate: format!("{folder}/frontend.pem"),
        key: format!("{folder}/frontend.key"),
        public_certificate: None,
        public_key: None,
    });
    let listener = TcpListener::bind(args.listen).await.with_context(|| format!("cannot listen on {}", args.listen))?;
    let listener = Tls::load(tls.as_ref(), Identity::Frontend)?.public(listener);
    // This is what `axum::serve` does, which has no TLS.
    loop {
        let stream = listener.accept().await?;
        stream.set_nodelay(true)?;
        let (acceptor, service) = (listener.acceptor(), TowerToHyperService::new(routes.clone()));
        tokio::spawn(async move {
            let stream = match acceptor {
                None => Stream::Left(stream),
                Some(acceptor) => Stream::Right(Box::new(acceptor.accept(stream).await.ok()?.0)),
            };
            http1::Builder::new().serve_connection(TokioIo::new(stream), service).await.ok()
        });
    }
}

fn parts(answer: &RecordedAnswer) -> Result<(HeaderMap, Bytes)> {
    let mut headers = HeaderMap::new();
    for (name, value) in &answer.headers {
        headers.insert(name.parse::<http::HeaderName>()?, value.parse()?);
    }
    Ok((headers, Bytes::from(answer.body.clone())))
}
