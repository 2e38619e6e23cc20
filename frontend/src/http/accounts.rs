//! `GET /accounts/{id}` and `GET /token`

use std::sync::Arc;

use axum::{
    extract::{Path, State, rejection::PathRejection},
    http::StatusCode,
    response::Response,
};
use bazaar_protocol::{
    api::{
        Data,
        baskets::{AccountPage, AccountView, PositionView},
    },
    query::PositionsOf,
};
use bazaar_runtime::{
    ApiFailure, Query,
    security::auth::{Sender, tokens::Permission},
};
use bazaar_shop::{AccountId, StockName};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    App, LEADER_ERRORS, Timer, json, large_json,
    orders::{LINE_BYTES, page_limit},
    path_text,
};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PositionsQuery {
    /// Return the positions after the stock with this name.
    #[param(inline)]
    after: Option<StockName>,
    /// Maximum number of positions. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// Read the positions of an account
///
/// An account that has never traded has none. For the next page, set `after` to `next_after`.
#[utoipa::path(
    get, path = "/accounts/{id}", operation_id = "get_account", tag = "accounts",
    params(("id" = inline(AccountId), Path, description = "The account, percent-encoded."), PositionsQuery),
    responses((status = 200, description = "The account.", body = AccountPage)),
    extensions(("x-errors" = json!([LEADER_ERRORS]))),
)]
pub(super) async fn account(
    State(app): State<Arc<App>>,
    sender: Sender,
    path: Result<Path<String>, PathRejection>,
    Query(query): Query<PositionsQuery>,
) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.account);
    let id = AccountId::new(&path_text(path)?)?;
    let limit = page_limit(query.limit)?;
    sender.choose_account(Some(id.clone()))?;
    let memory = app.pages.reserve(limit * LINE_BYTES).await?;
    let page = app.gateway.query(PositionsOf { account: id.clone(), after: query.after, limit }).await?;
    let next_after = if page.more { page.items.last().map(|(name, _)| *name) } else { None };
    let positions = page.items.iter().map(|&(name, own)| PositionView { name, quantity: own.quantity, held: own.held });
    Ok(large_json(memory, &AccountPage { data: AccountView { id, positions: positions.collect() }, next_after }))
}

/// What a token permits.
#[derive(Serialize, ToSchema)]
struct Token {
    /// Missing if tokens are off.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// All scopes if tokens are off.
    scopes: Vec<Permission>,
    /// The only account that the token sees and trades as.
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<AccountId>,
}

/// Show what your token permits
#[utoipa::path(
    get, path = "/token", operation_id = "get_token", tag = "accounts",
    responses((status = 200, description = "The token of this request.", body = Data<Token>)),
)]
pub(super) async fn token(sender: Sender) -> Response {
    let scopes = Permission::ALL.into_iter().filter(|scope| sender.permits(*scope)).collect();
    let data = Token { name: sender.scope().map(ToString::to_string), scopes, account: sender.account().cloned() };
    json(StatusCode::OK, &Data { data })
}
