//! Executes trades and returns, and keeps a version or an order number of one cluster from matching in another (ADR 0016).

use std::sync::Arc;

use bazaar_domain::{
    ApiError, ErrorKind, Operation, Trade,
    api::{
        TradeReceipt,
        position::{NO_VERSION, is_own},
        trade_result,
    },
    operation::Return,
    order::Decision,
    query::OutcomeByKey,
};
use futures::future::try_join_all;

use crate::leader_client::Gateway;

/// Keys of one batch that are looked up at the same time.
const KEY_READS_MAX: usize = 64;

/// What the leader has decided.
pub(super) struct Decided {
    /// One for each trade, in order.
    pub(super) decisions: Vec<Decision>,
    /// The cluster of the order numbers and versions in the decisions.
    pub(super) cluster: Option<Arc<str>>,
    /// The positions of the trades whose required version was not accepted as one of this cluster, in order.
    voided: Vec<usize>,
}

impl Decided {
    /// As [`trade_result`], for the trade at this position.
    pub(super) fn receipt(&self, position: usize) -> (bool, Result<TradeReceipt, ApiError>) {
        let (is_replay, mut result) = trade_result(&self.decisions[position]);
        if let Err(error) = &mut result
            && error.kind == ErrorKind::StockChanged
            && self.voided.binary_search(&position).is_ok()
        {
            // The usual message could name the very version that the client has sent.
            error.message =
                "the stock may have changed: the cluster was restored or replaced; look the stock up again, \
                             and send its ETag, or its version with X-Cluster-Id, with a new key"
                    .into();
        }
        (is_replay, result)
    }
}

/// Executes trades. `named` is the cluster from which the client has the versions that they require.
///
/// # Errors
/// As [`Gateway::execute`].
pub(super) async fn execute(
    gateway: &Gateway,
    mut trades: Vec<Trade>,
    named: Option<Arc<str>>,
) -> Result<Decided, ApiError> {
    let requires_version = trades.iter().any(|trade| trade.stock_version.is_some());
    if requires_version && !is_own(named.as_deref(), Some(&gateway.find_cluster().await?)) {
        for chunk in trades.chunks_mut(KEY_READS_MAX) {
            try_join_all(chunk.iter_mut().map(|trade| void_version(gateway, trade))).await?;
        }
    }
    let voided = (0..trades.len()).filter(|position| trades[*position].stock_version == Some(NO_VERSION)).collect();
    let decisions = gateway.execute(trades.into_iter().map(Operation::Trade).collect()).await?;
    Ok(Decided { decisions, cluster: gateway.cluster(), voided })
}

/// Makes the leader reject a trade that requires a version of another cluster, and store that under its key. But a trade
/// that was decided before the backup stays as it is: its retry must get the first result, or the client would buy again.
async fn void_version(gateway: &Gateway, trade: &mut Trade) -> Result<(), ApiError> {
    if trade.stock_version.is_some() {
        match gateway.query(OutcomeByKey(trade.key.clone())).await? {
            Some((stored, _)) if stored.fingerprint == trade.fingerprint() => {}
            _ => trade.stock_version = Some(NO_VERSION),
        }
    }
    Ok(())
}

/// Executes a return. `named` is the cluster of its order number; as for a read, none means the current one.
///
/// # Errors
/// As [`Gateway::execute`].
pub(super) async fn execute_return(
    gateway: &Gateway,
    request: Return,
    named: Option<Arc<str>>,
) -> Result<Decided, ApiError> {
    // If the backup contains the key, the request goes on: the leader only repeats the first result.
    if let Some(named) = named
        && named != gateway.find_cluster().await?
        && gateway.query(OutcomeByKey(request.key.clone())).await?.is_none()
    {
        let message = "the order number belongs to another cluster; find the order in this one by its key";
        return Err(ApiError::new(ErrorKind::WrongCluster, message));
    }
    let decisions = gateway.execute(vec![Operation::Return(request)]).await?;
    Ok(Decided { decisions, cluster: gateway.cluster(), voided: Vec::new() })
}
