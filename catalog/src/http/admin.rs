//! `POST /admin/stocks`, for operators.

use axum::{extract::State, http::HeaderMap, response::Response};
use bazaar_protocol::{
    ApiError, ClusterId, CommitStatus, ErrorKind,
    api::{
        Data,
        admin::ListingReceipt,
        listings::{LISTING_ERRORS, Leader, ListingRequest},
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

impl Leader for AppState {
    /// Returns the cluster id, or `catalog_unavailable` if the catalog does not know it yet.
    async fn cluster(&self) -> Result<ClusterId, ApiError> {
        let no_stocks = || ApiError::new(ErrorKind::CatalogUnavailable, "the catalog has no stocks yet; try again");
        self.replicas.cluster().ok_or_else(no_stocks)
    }

    /// Sends one stock change to the order leader and returns the leader's decision.
    async fn submit(&self, listing: Listing) -> Result<Decision, ApiError> {
        let decision = leader::submit(&self.replicas, &[listing], &self.shutdown).await?.decisions.pop();
        decision.ok_or_else(|| {
            ApiError::new(ErrorKind::Internal, "the leader's response contains no result")
                .with_outcome(CommitStatus::Unknown)
        })
    }
}
