//! How the fake leader decides operations and answers queries.

use super::*;

impl World {
    pub(super) fn serving(&self) -> Serving {
        if self.catalog_is_current { Serving::Yes } else { Serving::NoLease }
    }

    /// Replaces the cluster with one that has the first `orders` orders.
    pub(crate) fn restore(&mut self, orders: usize) {
        self.cluster_id = "restored-1".into();
        std::mem::take(&mut self.links).cancel();
        self.orders.truncate(orders);
        self.outcomes.retain(|key, _| self.orders.iter().any(|order| order.key == *key));
    }

    pub(super) fn report(&self, id: ReplicaId) -> StatusReport {
        StatusReport {
            role: if self.leader == Some(id) { Role::Leader } else { Role::Follower },
            leader: self.leader,
            term: 5,
            ready: self.leader.is_some(),
            is_stalled: false,
            no_space: false,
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
        let trade =
            |operation: &Operation| if let Operation::Trade(trade) = operation { Some(trade.clone()) } else { None };
        let Some(trades) = operations.iter().map(trade).collect::<Option<Vec<Trade>>>() else {
            // The fake executes only trades. Any operation can get this decision.
            return Ok(Submitted { log_index: self.log_index, decisions: vec![Decision::KeyReused; operations.len()] });
        };
        if self.is_overloaded {
            self.refused_keys.extend(trades.iter().map(|trade| trade.key.as_str().to_owned()));
            return Err(ApiError::new(ErrorKind::Overloaded, "overloaded"));
        }
        let decisions = self.execute(&trades);
        if self.lost_answers > 0 {
            self.lost_answers -= 1;
            return Err(ApiError::new(ErrorKind::OutcomeUnknown, "lost").with_outcome(CommitStatus::Unknown));
        }
        Ok(Submitted { log_index: self.log_index, decisions })
    }

    pub(super) fn reads(&mut self, id: ReplicaId, queries: &[Query]) -> Result<Vec<QueryResult>, ApiError> {
        self.check_leader(id)?;
        if self.is_overloaded {
            return Err(ApiError::new(ErrorKind::Overloaded, "overloaded"));
        }
        self.reads += queries.len();
        Ok(queries.iter().map(|query| self.read(query)).collect())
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
                    account: None,
                    basket: None,
                    returns: None,
                    restock: true,
                    other_events: 0,
                });
                Outcome::Accepted { number: self.orders.len() as u64, stock_version: stock.version }
            }
        };
        let stored = StoredOutcome { fingerprint: trade.fingerprint(), log_index: self.log_index, outcome };
        self.outcomes.insert(trade.key.clone(), stored);
        let Outcome::Accepted { number, stock_version } = outcome else { return Decision::Fresh(outcome) };
        Decision::Ordered { number, stock_version, price: self.stocks[&trade.name].price, time: order_time() }
    }

    pub(super) fn read(&self, query: &Query) -> QueryResult {
        let mut orders = self.orders.iter().map(|order| ReadOrder { record: order.clone(), returned: 0 });
        match query {
            // The fake has no index, baskets or accounts. The tests with real clusters cover them.
            Query::Find(query) => query.encode_output(&None),
            Query::Basket(query) => query.encode_output(&None),
            Query::Rejected(query) => query.encode_output(&None),
            Query::Holds(query) => query.encode_output(&Page::new([], query.limit, self.log_index)),
            Query::Positions(query) => query.encode_output(&Page::new([], query.limit, self.log_index)),
            Query::Events(query) => {
                let page = Page::new(orders.filter(|order| order.number > query.after), query.limit, 0);
                let next = page.items.last().map(|order| order.number).filter(|_| page.more);
                let end = Progress { events: self.orders.len() as u64, orders: self.orders.len() as u64 };
                query.encode_output(&FoundEvents {
                    events: page.items.into_iter().map(|order| Event::Order(order.record)).collect(),
                    previous_time: self
                        .orders
                        .iter()
                        .rfind(|order| order.number <= query.after)
                        .map(|order| order.time),
                    next,
                    end,
                })
            }
            Query::Changed(query) => query.encode_output(&None),
            Query::Order(query) => query.encode_output(&orders.find(|order| order.number == query.0)),
            Query::Newest(query) => query.encode_output(&orders.next_back()),
            Query::Outcome(query) => {
                let order = orders.find(|order| order.key == query.0);
                query.encode_output(&self.outcomes.get(&query.0).map(|stored| (stored.clone(), order)))
            }
            Query::Orders(query) => {
                let rest = orders.filter(|order| order.number > query.after);
                query.encode_output(&Page::new(rest, query.limit, self.log_index))
            }
            Query::Stocks(query) => {
                let stocks = self.stocks.range((query.from, Bound::Unbounded)).map(|(_, stock)| *stock);
                query.encode_output(&Page::new(stocks, query.limit, self.log_index))
            }
        }
    }
}
