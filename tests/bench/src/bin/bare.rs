//! `bare`: a web server that only sends recorded answers of the frontend. It shows what the web framework alone costs.

use std::{fs, net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result};
use axum::{Router, http::HeaderMap, routing::get, serve::ListenerExt};
use bazaar_bench::bazaar::recorded::{Recorded, RecordedAnswer};
use bytes::Bytes;
use clap::Parser;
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
}

/// One thread, like the frontend.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let recorded: Recorded =
        serde_json::from_slice(&fs::read(&args.answers)?).context("the file has no recorded answers")?;
    let [list, stock] = [&recorded.list, &recorded.stock].map(parts);
    let (list, stock) = (list?, stock?);
    let routes = Router::new()
        .route("/stocks", get(move || async move { list }))
        .route("/stocks/{name}", get(move || async move { stock }));
    let listener = TcpListener::bind(args.listen).await.with_context(|| format!("cannot listen on {}", args.listen))?;
    // Like the frontend.
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    Ok(axum::serve(listener, routes).await?)
}

fn parts(answer: &RecordedAnswer) -> Result<(HeaderMap, Bytes)> {
    let mut headers = HeaderMap::new();
    for (name, value) in &answer.headers {
        headers.insert(name.parse::<http::HeaderName>()?, value.parse()?);
    }
    Ok((headers, Bytes::from(answer.body.clone())))
}
