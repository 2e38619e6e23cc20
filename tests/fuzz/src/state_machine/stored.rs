//! A replica with its real database and snapshots.

use std::{fs, path::Path, sync::Arc};

use bazaar_order_raft::{
    raft::{
        fault::Fault,
        types::{Entry, LogId},
    },
    snapshot_dir::SnapshotDir,
    state_machine::{ReplicatedState, store::Row},
};
use bazaar_protocol::query::{FindEvents, FindOrders, PositionsOf, ReadOrder, TypedQuery};
use bazaar_reference::Model;
use bazaar_shop::{
    IdempotencyKey, Order, StockChange, StockName,
    apply::{Store, Totals},
    digest::Digest,
    feed::Event,
    filter::OpenHolds,
    inventory::{AccountPosition, Stock},
    order::{Decision, StoredOutcome},
};
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::{Replica, plan::Role, shop, trouble::Troublemaker};

pub(super) struct Stored {
    /// `None` only during a restart, because the database must be closed before it is opened again.
    state: Option<Arc<ReplicatedState>>,
    runtime: Runtime,
    trouble: Arc<Troublemaker>,
    /// The entries that it has applied, to replay them after a crash.
    log: Vec<Entry>,
    has_crashed: bool,
    /// Dropped last. RocksDB pauses for a second if it has to close a database without a directory.
    directory: TempDir,
}

impl Stored {
    fn state(&self) -> &Arc<ReplicatedState> {
        self.state.as_ref().expect("open, except during a restart")
    }

    fn query<Q: TypedQuery>(&self, query: &Q) -> Q::Output {
        let (result, _) = self.state().read(&query.clone().into()).expect("the database works");
        query.decode_output(&result).expect("a result can be decoded")
    }

    /// Fetches all pages of a search.
    fn find_all(&self, mut query: FindOrders) -> Vec<ReadOrder> {
        let mut orders = Vec::new();
        loop {
            let found = self.query(&query).expect("the index is not far behind");
            orders.extend(found.orders);
            match found.next {
                Some(next) if query.newest_first => query.before = next,
                Some(next) => query.after = next,
                None => return orders,
            }
        }
    }

    /// Like [`Self::find_all`].
    fn events(&self, mut query: FindEvents) -> Vec<Event> {
        let mut events = Vec::new();
        loop {
            let found = self.query(&query);
            events.extend(found.events);
            let Some(next) = found.next else { return events };
            query.after = next;
        }
    }

    fn open(&mut self) {
        self.state = Some(ReplicatedState::open(self.directory.path()).expect("the state can be opened"));
        self.trouble.attach(self.state());
    }

    fn apply_next(&self, entry: &Entry) -> Result<Vec<Decision>, Fault> {
        self.runtime.block_on(self.state().apply_next(entry))
    }

    /// Applies an entry with trouble. If that stops the replica, it restarts and replays its log, as Raft would.
    fn apply_despite_trouble(&mut self, entry: &Entry) -> Vec<Decision> {
        let result = self.trouble.during(entry, || self.apply_next(entry));
        let decisions = result.unwrap_or_else(|fault| {
            assert_eq!(self.state().flush_db().err(), Some(fault), "the state is unusable after a failed apply");
            self.has_crashed = true;
            self.restart();
            let kept = self.state().last_applied();
            for lost in self.log.iter().filter(|entry| Some(entry.log_id) > kept) {
                self.apply_next(lost).expect("the database works");
            }
            self.apply_next(entry).expect("the database works")
        });
        self.log.push(entry.clone());
        decisions
    }
}

fn temporary() -> TempDir {
    TempDir::new().expect("a temporary directory can be created")
}

/// Copies a snapshot, as a transfer does.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a directory can be created");
    for file in (SnapshotDir { path: from.to_owned() }).files().expect("a snapshot can be read") {
        fs::copy(from.join(&file.name), to.join(&file.name)).expect("a file can be copied");
    }
}

impl Replica for Stored {
    type Snapshot = TempDir;

    fn new(role: Role) -> Self {
        let mut new = Self {
            directory: temporary(),
            state: None,
            runtime: Builder::new_current_thread().build().expect("a runtime can be created"),
            trouble: Troublemaker::new(role),
            log: Vec::new(),
            has_crashed: false,
        };
        new.open();
        new
    }

    fn apply(&mut self, entries: &[&Entry]) -> Vec<Vec<Decision>> {
        self.has_crashed = false;
        let applied = entries.iter().map(|entry| self.apply_despite_trouble(entry)).collect();
        self.state().extend_index().expect("the database works");
        applied
    }

    fn has_crashed(&self) -> bool {
        self.has_crashed
    }

    fn snapshot(&self) -> TempDir {
        let state = self.state();
        let (_, path) = state
            .generations
            .make_checkpoint(&state.flush_db().expect("the database works"))
            .expect("a checkpoint can be made");
        let sent = temporary();
        copy(&path, &sent.path().join("snapshot"));
        sent
    }

    fn install(&mut self, snapshot: &TempDir, last: Option<LogId>) {
        let received = self.directory.path().join("received");
        copy(&snapshot.path().join("snapshot"), &received);
        self.state().install(&received, last).expect("a snapshot can be installed");
        self.trouble.attach(self.state());
    }

    fn restart(&mut self) {
        self.state = None;
        self.open();
        assert_eq!(
            self.totals(),
            self.state().flush_db().expect("the database works").compute_totals().expect("the database works"),
            "the totals match the orders"
        );
    }

    fn totals(&self) -> Totals {
        self.state().totals()
    }

    fn stocks(&self, names: &[StockName]) -> (usize, Vec<Stock>) {
        (self.state().stock_count(), names.iter().filter_map(|name| self.state().stock(name)).collect())
    }

    fn outcome(&self, key: &IdempotencyKey) -> Option<StoredOutcome> {
        self.state().flush_db().expect("the database works").outcome(key).expect("the database works")
    }

    fn orders(&self) -> Vec<Order> {
        self.state().flush_db().expect("the database works").orders_after(0, usize::MAX).expect("the database works")
    }

    fn digest_at(&self, number: u64) -> Option<Digest> {
        self.state().flush_db().expect("the database works").digest_at(number).expect("the database works")
    }

    fn published(&self, after: u64) -> Option<Vec<StockChange>> {
        let range = self.state().recent_after(after, usize::MAX)?;
        Some(range.changes)
    }

    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.state().flush_db().expect("the database works").row(key).expect("the database works")
    }

    fn compare_queries(&self, model: &Model) {
        assert_eq!(self.state().inventory().expect("the database works").stocks, model.inventory());
        let names: Vec<_> = model.inventory().iter().map(|stock| stock.name).collect();
        for account in shop::accounts() {
            let positions = names.iter().map(|name| (*name, model.position(&account, *name)));
            let positions: Vec<_> = positions.filter(|(_, position)| *position != AccountPosition::default()).collect();
            assert_eq!(self.query(&PositionsOf { account, after: None, limit: names.len() }).items, positions);
        }
        for account in shop::accounts().map(Some).into_iter().chain([None]) {
            let holds: Vec<_> =
                model.holds().filter(|hold| account.is_none() || hold.account == account).cloned().collect();
            assert_eq!(
                self.query(&OpenHolds { token: None, account: account.clone().into(), after: 0, limit: 1_000 }).items,
                holds
            );
            for name in names.iter().copied().map(Some).chain([None]) {
                let orders = model.orders.iter().filter(|order| account.is_none() || order.account == account);
                let mut orders: Vec<_> = orders
                    .filter(|order| name.is_none_or(|name| name == order.name))
                    .map(|order| ReadOrder { record: order.clone(), returned: model.returned(order.number) })
                    .collect();
                let is_about =
                    |event: &&Event| name.is_none_or(|name| event.changes().iter().any(|it| it.name == name));
                let events =
                    model.events.iter().filter(|event| account.is_none() || event.account() == account.as_ref());
                let events: Vec<_> = events.filter(is_about).cloned().collect();
                let limit = 1 + events.len() / 4;
                assert_eq!(
                    self.events(FindEvents { name, account: account.clone().into(), after: 0, since: None, limit }),
                    events
                );
                for newest_first in [false, true] {
                    let account = account.clone();
                    let limit = 1 + orders.len() / 4;
                    assert_eq!(
                        self.find_all(FindOrders {
                            name,
                            account: account.into(),
                            after: 0,
                            before: u64::MAX,
                            newest_first,
                            limit
                        }),
                        orders
                    );
                    orders.reverse();
                }
            }
        }
    }

    fn rows(&self) -> Vec<Row> {
        self.state().flush_db().expect("the database works").dump().expect("the database works")
    }
}
