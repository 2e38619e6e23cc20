//! `POST /admin/stocks` and its batch, for operators.

use axum::{
    extract::{Request, State},
    http::HeaderMap,
    response::Response,
};
use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind,
    api::{
        Data,
        admin::{ListingReceipt, ListingResult},
        listings::{LISTING_ERRORS, Leader, ListingBatchRequest, ListingRequest},
    },
};
use bazaar_runtime::{
    ApiFailure,
    http::listings::{self, Body},
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS},
    security::auth::Sender,
};
use bazaar_shop::{Listing, order::Decision};

use super::AppState;
use crate::leader;

/// List, change or remove a stock
///
/// The change goes through the order log, like a trade. Its key can be in the header or in the body, and must differ
/// from the keys of all trades.
#[utoipa::path(
    post, path = "/admin/stocks", operation_id = "change_stock", tag = "stocks",
    params(KeyHeader, ClusterHeader),
    request_body(
        content = inline(ListingRequest),
        examples(
            ("list" = (value = json!({
                "action": "list", "name": "NewCo", "price": 9.99, "quantity": 500, "max_quantity": 1000, "key": "list-newco",
            }))),
            ("reprice" = (value = json!({"action": "reprice", "name": "NewCo", "price": 10.49}))),
            ("restock" = (value = json!({"action": "restock", "name": "NewCo", "quantity": 100}))),
            ("lower" = (value = json!({"action": "lower", "name": "NewCo", "quantity": 3}))),
            ("set" = (value = json!({"action": "set", "name": "NewCo", "on_hand": 80, "sellers": "owners", "version": 4}))),
            ("remove" = (value = json!({"action": "remove", "name": "NewCo"}))),
        ),
    ),
    responses((
        status = 200, description = "The change was applied.", body = Data<ListingReceipt>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed")),
        example = json!({"data": {"name": "NewCo", "stock_version": 1, "shortfall": 0}}),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, LISTING_ERRORS, ErrorKind::CatalogUnavailable]))),
)]
pub(super) async fn change_listing(
    State(app): State<AppState>,
    sender: Sender,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiFailure> {
    listings::change(&app, &sender, headers, body).await
}

/// Change many stocks
///
/// Takes up to 1,000 changes, each like the body of `POST /admin/stocks`. Each one succeeds or fails by itself.
#[utoipa::path(
    post, path = "/admin/stocks/batch", operation_id = "change_stocks", tag = "stocks",
    params(ClusterHeader),
    request_body(
        content = ListingBatchRequest,
        example = json!({"changes": [{"key": "delivery-7", "action": "restock", "name": "GameStart", "quantity": 80}]}),
    ),
    responses((
        status = 200, description = "The result of each change.", body = Data<Vec<ListingResult>>,
        example = json!({"data": [{"name": "GameStart", "stock_version": 2, "shortfall": 0}]}),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, ErrorKind::CatalogUnavailable]))),
)]
pub(super) async fn change_listings(
    State(app): State<AppState>,
    sender: Sender,
    request: Request,
) -> Result<Response, ApiFailure> {
    listings::change_all(&app, &sender, request).await
}

impl Leader for AppState {
    /// Returns the cluster id, or `catalog_unavailable` if the catalog does not know it yet.
    async fn cluster(&self) -> Result<ClusterId, ApiError> {
        let no_stocks = || ApiError::new(ErrorKind::CatalogUnavailable, "the catalog has no stocks yet; try again");
        self.replicas.cluster().ok_or_else(no_stocks)
    }

    async fn submit(&self, listings: &[Listing]) -> Result<Vec<Decision>, ApiError> {
        Ok(leader::submit(&self.replicas, listings, &self.shutdown).await?.decisions)
    }
}
