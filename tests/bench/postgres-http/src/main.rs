//! A minimal HTTP server in front of PostgreSQL, so that `scripts/measure/bench` can send both systems the same requests.
//!
//! Each request runs the statement that pgbench runs. The server has no TLS, tokens, limits, retries or failover.

use std::sync::Arc;

use anyhow::Result;
use axum::{
    Json, Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::{get, post},
    serve::ListenerExt,
};
use clap::Parser;
use deadpool_postgres::{
    Manager, Pool,
    tokio_postgres::{NoTls, types::ToSql},
};
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpListener;

const CONNECTIONS_MAX: usize = 32;
/// How the scripts for pgbench name a stock.
const STOCK: &str = "'S' || :stock::text";

#[derive(Parser)]
struct Args {
    /// The address to listen on.
    listen: String,
    /// The connection string of the primary.
    postgres: String,
}

struct Database {
    pool: Pool,
    lookup: String,
    trade: String,
}

impl Database {
    /// Runs a prepared statement, and responds with one column of its row.
    async fn respond(&self, sql: &str, values: &[&(dyn ToSql + Sync)], column: &str) -> Response {
        let query = async {
            let connection = self.pool.get().await?;
            let row = connection.query_one(&connection.prepare_cached(sql).await?, values).await?;
            anyhow::Ok(row.try_get::<_, i64>(column)?)
        };
        match query.await {
            Ok(value) => Json(json!({"data": {column: value}})).into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")).into_response(),
        }
    }
}

#[derive(Deserialize)]
struct Trade {
    name: String,
}

async fn look_up(State(database): State<Arc<Database>>, Path(name): Path<String>) -> Response {
    database.respond(&database.lookup, &[&name], "quantity").await
}

async fn trade(State(database): State<Arc<Database>>, headers: HeaderMap, Json(trade): Json<Trade>) -> Response {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok());
    database.respond(&database.trade, &[&trade.name, &key], "number").await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let database = Database {
        pool: Pool::builder(Manager::new(args.postgres.parse()?, NoTls)).max_size(CONNECTIONS_MAX).build()?,
        lookup: include_str!("../../sql/market-lookup.sql").replace(STOCK, "$1"),
        trade: include_str!("../../sql/market-trade.sql")
            .replace(STOCK, "$1")
            .replace("gen_random_uuid()", "$2::text::uuid"),
    };
    let routes = Router::new().route("/orders", post(trade)).route("/stocks/{name}", get(look_up));
    let listener = TcpListener::bind(args.listen).await?.tap_io(|connection| {
        // This fails only if the client is gone.
        let _ = connection.set_nodelay(true);
    });
    Ok(axum::serve(listener, routes.with_state(Arc::new(database))).await?)
}
