//! How the fake leader handles calls and decides operations.

use bazaar_shop::codec;

use super::*;

/// A result without bytes, which is not valid for any query.
fn empty_result() -> QueryResult {
    codec::decode(&codec::encode(&Vec::<u8>::new())).unwrap()
}

impl World {
    pub(super) fn serving(&self) -> Serving {
        if self.catalog_is_current { Serving::Yes } else { Serving::NoLease }
    }

    pub(crate) fn close_links(&mut self) {
        std::mem::take(&mut self.links).cancel();
    }

    /// Replaces the cluster with one that has the first `orders` orders.
    pub(crate) fn restore(&mut self, orders: usize) {
        self.cluster_id = "restored-1".into();
        self.close_links();
        self.orders.truncate(orders);
        self.outcomes.retain(|key, _| self.orders.iter().any(|order| order.key == *key));
    }

    pub(super) fn catalog_cluster(&self) -> &str {
        if self.catalog_is_foreign { "other-1" } else { &self.cluster_id }
    }

    /// Sends the reply that `delays_reply` has held back, if any, and delays no further one.
    pub(crate) fn send_delayed_reply(&mut self) {
        self.delays_reply = None;
        if let Some(send) = self.delayed_reply.take() {
            send();
        }
    }

    pub(super) fn report(&self, id: ReplicaId) -> StatusReport {
        StatusReport {
            role: if self.leader == Some(id) { Role::Leader } else { Role::Follower },
            leader: self.leader,
            term: 5,
            ready: self.leader.is_some(),
            is_stalled: self.is_stalled,
            no_space: self.no_space,
            quorum_ack_age_ms: Some(12),
            cluster_version: self.cluster_version,
            voters: self.replicas.clone(),
        }
    }

    pub(super) fn check_leader(&self, id: ReplicaId) -> Result<(), ApiError> {
        if self.leader == Some(id) {
            return Ok(());
        }
        Err(ApiError::new(ErrorKind::NotLeader, "not the leader").with_outcome(CommitStatus::NotApplied))
    }

    pub(super) fn submit(&mut self, id: ReplicaId, operations: &[Operation]) -> Result<Submitted, ApiError> {
        self.check_leader(id)?;
        self.operations.extend_from_slice(operations);
        if self.is_full {
            return Ok(Submitted { log_index: self.log_index, decisions: vec![Decision::NoSpace; operations.len()] });
        }
        let trade =
            |operation: &Operation| if let Operation::Trade(trade) = operation { Some(trade.clone()) } else { None };
        let Some(trades) = operations.iter().map(trade).collect::<Option<Vec<Trade>>>() else {
            let decisions = operations.iter().map(|operation| self.decide_other(operation)).collect();
            return Ok(Submitted { log_index: self.log_index, decisions });
        };
        if self.is_overloaded {
            self.refused_keys.extend(trades.iter().map(|trade| trade.key.as_str().to_owned()));
            return Err(ApiError::new(ErrorKind::Overloaded, "overloaded"));
        }
        let decisions = self.execute(&trades);
        if self.lost_responses > 0 {
            self.lost_responses -= 1;
            return Err(ApiError::new(ErrorKind::OutcomeUnknown, "lost").with_outcome(CommitStatus::Unknown));
        }
        Ok(Submitted { log_index: self.log_index, decisions })
    }

    pub(super) fn reads(&mut self, id: ReplicaId, queries: &[Query]) -> Result<Vec<QueryResult>, ApiError> {
        self.check_leader(id)?;
        if self.is_overloaded {
            return Err(ApiError::new(ErrorKind::Overloaded, "overloaded"));
        }
        assert!(queries.iter().map(Query::items_max).sum::<usize>() <= READS_ORDERS_MAX, "a real leader refuses this");
        let mut results = Vec::new();
        for query in queries {
            (self.before_read)(self, query);
            let is_garbled = self.garbled_read == Some(self.queries.len());
            self.queries.push(query.clone());
            results.push(if is_garbled { empty_result() } else { self.read(query) });
        }
        Ok(results)
    }

    /// Executes the trades of one call.
    pub(crate) fn execute(&mut self, trades: &[Trade]) -> Vec<Decision> {
        self.requests.push(trades.len());
        self.log_index += 1;
        trades.iter().map(|trade| self.decide(trade)).collect()
    }

    pub(super) fn decide(&mut self, trade: &Trade) -> Decision {
        if let Some(stored) = self.outcomes.get(&trade.key) {
            let same = stored.fingerprint == trade.fingerprint();
            return if same { Decision::Replayed(stored.outcome) } else { Decision::KeyReused };
        }
        let outcome = match decide(self.stocks.get(&trade.name), trade) {
            Err(rejection) => Outcome::Rejected(rejection),
            Ok(stock) => {
                self.stocks.insert(stock.name, stock);
                self.orders.push(Order {
                    legacy_side: trade.legacy_side.clone(),
                    number: self.orders.len() as u64 + 1,
                    key: trade.key.clone(),
                    name: trade.name,
                    side: trade.side,
                    quantity: trade.quantity,
                    price: stock.price,
                    stock_version: stock.version,
                    log_index: self.log_index,
                    time: order_time(),
                    reference: trade.reference.clone(),
                    account: trade.account.clone(),
                    basket: None,
                    returns: None,
                    restock: true,
                    other_events: self.other_events.len() as u64,
                });
                Outcome::Accepted { number: self.orders.len() as u64, stock_version: stock.version }
            }
        };
        let stored = StoredOutcome { fingerprint: trade.fingerprint(), log_index: self.log_index, outcome };
        self.outcomes.insert(trade.key.clone(), stored);
        let Outcome::Accepted { number, stock_version } = outcome else { return Decision::Fresh(outcome) };
        Decision::Ordered { number, stock_version, price: self.stocks[&trade.name].price, time: order_time() }
    }

    /// Responds to a request for a known hold with that hold, unchanged. Any other operation gets `KeyReused`, which is
    /// a valid decision for all of them. A key with a stored outcome always returns that outcome.
    fn decide_other(&mut self, operation: &Operation) -> Decision {
        if let Some(stored) = self.outcomes.get(operation.key()) {
            return Decision::Replayed(stored.outcome);
        }
        let Operation::OnBasket(request) = operation else { return Decision::KeyReused };
        let Some(hold) = self.holds.iter_mut().find(|hold| hold.id == request.id) else { return Decision::KeyReused };
        if self.holds_grow {
            hold.lines.push(hold.lines[0]);
        }
        match u16::try_from(hold.lines.len()).unwrap() {
            lines if lines > request.lines_max() => Decision::RetryWithLineCount { lines },
            _ => Decision::Basket(Box::new(hold.clone())),
        }
    }
}
