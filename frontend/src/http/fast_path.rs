//! Lookups of one stock, reads of one order and single trades on the fast path, which skips the HTTP framework (ADR 0009).

use std::sync::Arc;

use axum::{
    http::HeaderMap,
    response::{IntoResponse, Response},
};
use bazaar_domain::{IdempotencyKey, StockName, api::TradeBody, limits::TRADE_BODY_BYTES_MAX};
use bazaar_service::{
    RequestId,
    server::{
        extract::{is_media_type, parse_object},
        fast_path::{FastPath, Head, Method},
    },
};

use super::{
    App,
    orders::answer_order,
    stocks::answer_stock,
    trades::{TradeHead, trade_answered},
};
use crate::lookup::catalog_client::Consistency;

#[derive(Clone)]
pub(crate) struct PublicFastPath(pub(crate) Arc<App>);

/// A request that the fast path can answer.
pub(crate) enum FastRequest {
    Lookup(StockName),
    /// The number as the client wrote it.
    Order(String),
    Trade(TradeHead, TradeBody),
}

impl FastPath for PublicFastPath {
    type Request = FastRequest;

    fn read(&self, head: &Head<'_>, body: &[u8]) -> Option<FastRequest> {
        // Only the router checks tokens and clusters.
        if self.0.auth.is_on() || head.cluster_id.is_some() {
            return None;
        }
        match head.method {
            Method::Get => {
                if let Some(number) = head.target.strip_prefix("/orders/") {
                    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
                    return is_number.then(|| FastRequest::Order(number.to_owned()));
                }
                let name = head.target.strip_prefix("/stocks/")?;
                StockName::new(name).ok().map(FastRequest::Lookup)
            }
            Method::Post if head.target == "/orders" && body.len() <= TRADE_BODY_BYTES_MAX => trade(head, body),
            Method::Post => None,
        }
    }

    async fn answer(&self, request: FastRequest, id: &RequestId) -> Response {
        let response = match request {
            FastRequest::Lookup(name) => {
                answer_stock(&self.0, name, Consistency::Current, id, &HeaderMap::new()).await.into_response()
            }
            FastRequest::Order(number) => answer_order(&self.0, &number, None, &HeaderMap::new()).await.into_response(),
            FastRequest::Trade(head, body) => trade_answered(&self.0, head, body).await,
        };
        self.0.answers.count(&response);
        response
    }
}

fn trade(head: &Head<'_>, body: &[u8]) -> Option<FastRequest> {
    if !head.content_type.is_none_or(|media_type| is_media_type(media_type, "application/json")) {
        return None;
    }
    let trade = match head.idempotency_key {
        None => TradeHead::fresh(),
        Some(key) => TradeHead::given(IdempotencyKey::new(std::str::from_utf8(key).ok()?).ok()?),
    };
    Some(FastRequest::Trade(trade, parse_object(body).ok()?))
}
