//! Keeps a version or an order number of one cluster from matching in another (ADR 0016).
//!
//! A cluster restored from a backup reuses the numbers issued after that backup. A client may still hold version 12
//! from the old cluster, while version 12 in the new one has another price. Such a trade must be rejected, unless it is
//! a retry of a trade that the backup contains.

use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind,
    api::{
        TradeReceipt,
        cluster_number::{NO_VERSION, is_own},
        trade_result,
    },
    query::OutcomeByKey,
};
use bazaar_shop::{IdempotencyKey, Trade, order::Decision};
use futures::future::try_join_all;

use crate::gateway::Gateway;

/// The maximum number of idempotency keys of one batch that are looked up at the leader at the same time.
pub(super) const KEY_READS_MAX: usize = 64;

/// Converts the leader's decision about a trade to its receipt or its error. If the trade was rejected because its
/// `required_version` came from another cluster, the error explains that.
pub(super) fn receipt(decision: &Decision, required_version: Option<u64>) -> Result<TradeReceipt, ApiError> {
    let mut result = trade_result(decision);
    if let Err(error) = &mut result
        && error.kind == ErrorKind::StockChanged
        && required_version == Some(NO_VERSION)
    {
        // Replace the usual message. It names the stock's current version, which could be the very number that the
        // client sent, and would then be confusing.
        error.message = "the stock may have changed: the cluster was restored or replaced; look the stock up again, \
                         and send its ETag, or its version with X-Cluster-Id, with a new key"
            .into();
    }
    result
}

/// Ensures that the leader rejects trades whose required stock version may come from another cluster. `named` is the
/// cluster that the client specified. Without one, its versions are valid only in a cluster that was never restored.
pub(super) async fn void_foreign_versions(
    gateway: &Gateway,
    trades: &mut [Trade],
    named: Option<&ClusterId>,
) -> Result<(), ApiError> {
    let requires_version = trades.iter().any(|trade| trade.stock_version.is_some());
    if requires_version && !is_own(named, Some(&gateway.find_cluster().await?)) {
        for chunk in trades.chunks_mut(KEY_READS_MAX) {
            try_join_all(chunk.iter_mut().map(|trade| void_version(gateway, trade))).await?;
        }
    }
    Ok(())
}

/// Replaces the required version of a trade with one that no stock has, so that the leader rejects the trade and stores
/// that result under its key. A trade that was already decided before the backup stays unchanged: its retry must get
/// the first result, or the client would buy again.
async fn void_version(gateway: &Gateway, trade: &mut Trade) -> Result<(), ApiError> {
    if trade.stock_version.is_some() {
        match gateway.query(OutcomeByKey(trade.key.clone())).await? {
            // The leader already has a result for this key and this exact trade, so the request is a retry.
            Some((stored, _)) if stored.fingerprint == trade.fingerprint() => {}
            _ => trade.stock_version = Some(NO_VERSION),
        }
    }
    Ok(())
}

/// Fails with `message` if the request with this `key` may refer to an order number or a basket version of another
/// cluster. `named` is the cluster that the client specified. Without one, its numbers are valid only in a cluster that
/// was never restored.
pub(super) async fn check_cluster(
    gateway: &Gateway,
    key: &IdempotencyKey,
    named: Option<&ClusterId>,
    message: &str,
) -> Result<(), ApiError> {
    // If the backup contains the key, the request proceeds: the leader only replays the first result.
    if !is_own(named, Some(&gateway.find_cluster().await?)) && gateway.query(OutcomeByKey(key.clone())).await?.is_none()
    {
        return Err(ApiError::new(ErrorKind::WrongCluster, message));
    }
    Ok(())
}
