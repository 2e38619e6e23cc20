//! Chapters 1 to 4 and 7 of the tour, and helpers for reading cluster state.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{
    ReplicaId,
    api::{Health, KeyOutcome, OrderView, TradeBody},
    status::raft_view::EntryView,
};
use bazaar_shop::{IdempotencyKey, Quantity, Side};
use futures::future::join_all;
use serde_json::Value;

use super::{Finished, Tour, buy_arguments, key_after};
use crate::{
    api::{
        admin::Replica,
        frontend::explained,
        health::{overview, wait_healthy},
    },
    load::{Load, Plan, record::RecordFile},
    local_cluster::Verb,
    output::hint,
};

/// The number of units that the first chapter buys.
const QUANTITY: u64 = 3;
/// The number of clients that trade while the leader is killed.
const CLIENTS: u64 = 4;
/// Clients make at least this many trades before the leader crash, and again after it.
const TRADES_MIN: u64 = 200;
/// Pause between the trades of a client while the user kills the leader.
const PAUSE_FOR_USER: Duration = Duration::from_millis(100);
/// The page size of [`find_entry`], in log entries.
const PAGE_ENTRIES: u64 = 1_000;

impl Tour<'_> {
    /// Chapter 1: sends a trade twice with the same key, to show that only one order is created. Returns the order
    /// number.
    pub(super) async fn make_a_trade(&mut self, key: &IdempotencyKey) -> Result<u64> {
        let stock = self.stock;
        let introduction = format!(
            "Clients send their trades to the frontend, an HTTP server, which forwards them to the replicas. We buy \
             {QUANTITY} units of {stock}, then retry the same trade. Both requests have the same idempotency \
             key, so the second one buys nothing."
        );
        self.console.chapter("1 of 7: Make a trade", &introduction).await?;
        let quantity = QUANTITY.to_string();
        let trade = buy_arguments(&stock, &quantity, key);
        self.successful_bazaar(&trade).await?;
        self.successful_bazaar(&trade).await?;

        let order = self.order_of(key).await?;
        let frontend = &self.context.frontend;
        let quantity = Quantity::new(QUANTITY).expect("3 is a valid quantity");
        let retry = frontend.create_order(key, &TradeBody::new(self.stock, Side::Buy, quantity)).await;
        let retry = retry.map_err(|error| explained(frontend, &error))?;
        let lookup = frontend.get_stock(self.stock).await.map_err(|failure| explained(frontend, &failure))?;
        let number = order.number;
        let retried = retry.data.number;
        self.guarantee(
            "a retry does not trade twice",
            retry.replayed && retried == number,
            format!("the trade is order {number}, its retry is order {retried}"),
        );
        let traded = order.stock_version;
        let shown = lookup.version;
        self.guarantee(
            "lookups include all acknowledged trades",
            shown >= traded,
            format!("the trade created version {traded}, a lookup returned version {shown}"),
        );
        self.acknowledged.push(order.into());
        self.console.text(&format!("Both requests returned order {number}. The second one made no new trade.")).await?;
        Ok(number)
    }

    /// Chapter 2: shows the log entry of the first chapter's trade on every replica. That trade had this `key` and
    /// created order `number`. `log_end` is the index of the last log entry before the trade, where the search starts.
    pub(super) async fn find_it_in_the_log(&mut self, number: u64, key: &IdempotencyKey, log_end: u64) -> Result<()> {
        let leader = wait_healthy(self.context.printer, &self.replicas).await?;
        let introduction = format!(
            "Each replica keeps a log: a numbered list of entries, such as trades. All replicas apply the same \
             entries in the same order, so they all get the same orders. One replica is the leader, currently \
             replica {leader}. It appends each trade to its log and replicates the entry to the others, its followers."
        );
        self.console.chapter("2 of 7: Find the trade in the log", &introduction).await?;
        let entry = find_entry(self.replica(leader)?, key, log_end).await?.context("the trade is not in the log")?;
        let follower = self.replicas.iter().find(|replica| replica.id != leader).expect("there are several replicas");
        for id in [leader, follower.id] {
            self.show_log(id, entry.index, 1).await?;
        }
        let equal = self.count_copies(&entry).await;
        let EntryView { index, term, .. } = entry;
        let count = self.replicas.len();
        let majority = overview(&self.replicas).await.quorum();
        let details = format!("{equal} of {count} replicas have log entry {index}");
        self.console
            .text(&format!(
                "Entry {index} created order {number}, and {equal} of {count} replicas have it. The entry is committed: a \
             majority (a quorum) of at least {majority} replicas has written it to disk. It can no longer be lost. \
             The client got its response only after the commit. The entry is from term {term}. A term is a numbered \
             period with at most one leader, and each election starts a higher one."
            ))
            .await?;
        self.guarantee("a majority stores every acknowledged trade", equal > count / 2, details);
        Ok(())
    }

    /// The number of replicas whose log has this entry, with the same index, term and contents. A replica that does not
    /// respond is not counted.
    async fn count_copies(&self, entry: &EntryView) -> usize {
        let pages = join_all(self.replicas.iter().map(|replica| replica.log(entry.index - 1, 1))).await;
        let copies = pages.into_iter().filter_map(Result::ok).flatten();
        copies.filter(|copy| copy.index == entry.index && copy.term == entry.term && copy.items == entry.items).count()
    }

    /// Chapter 3: kills the leader while clients trade, and shows the election of the next leader. Returns the id of
    /// the killed replica, which stays down.
    pub(super) async fn kill_the_leader(&mut self) -> Result<ReplicaId> {
        let introduction = "The leader sends regular heartbeats: small messages that tell its followers it is \
                            alive. If they stop, or the leader's connections close, the followers hold an election. \
                            We kill -9 the leader while four clients are trading.";
        self.console.chapter("3 of 7: Kill the leader", introduction).await?;
        let leader = wait_healthy(self.context.printer, &self.replicas).await?;
        // Without a guard, the user kills the leader by hand, which can take minutes. Slow the clients down in that
        // case, because their orders are permanent.
        let pause = if self.guard.is_some() { Duration::ZERO } else { PAUSE_FOR_USER };
        let plan = Plan { stocks: vec![self.stock], clients: CLIENTS, probability: 1.0, pause, ..Plan::default() };
        let mut clients = Load::start(&self.context.frontend, self.context.printer, plan).await?;
        clients.wait_for_trades(TRADES_MIN).await?;
        let killed = self.kill(leader).await?;
        clients.wait_for_trades(TRADES_MIN).await?;
        let mut load = clients.stop().await?;
        let Health { id, term, .. } = self.leader().await?;
        if let Some(outcome) = &killed {
            self.show_fault(Verb::Kill, leader, outcome).await?;
        }
        self.show_failover(term, killed.map(|outcome| outcome.at)).await?;
        let succeeded = load.accepted;
        let unknown = load.undecided.len() as u64;
        let failed = load.trade.failed.saturating_sub(unknown);
        let others = match unknown {
            0 => format!("{failed} failed"),
            _ => format!("{failed} failed; the outcome of {unknown} is unknown"),
        };
        let reason = load.problems.first().map(|failure| format!(" ({failure})")).unwrap_or_default();
        self.guarantee(
            "trades do not fail when the leader crashes",
            load.problem_summary().is_none(),
            format!("{succeeded} trades succeeded, {others}{reason}"),
        );
        self.acknowledged.append(&mut load.orders);
        let told = format!(
            "The frontend health-checks the replicas from the highest id down. It retried the in-flight trades on the \
             one that confirmed its leadership, with the same keys. {succeeded} trades succeeded and {others}."
        );
        self.console.text(&told).await?;
        self.explain_election(id, term).await?;
        Ok(leader)
    }

    /// Explains why replica `id` won `term` and shows the term's first log entry.
    async fn explain_election(&self, id: ReplicaId, term: u64) -> Result<()> {
        self.console.text(&format!(
            "Counting its own vote, replica {id} got a majority. Each replica has one vote per term, so a term cannot \
             have two leaders. A replica refuses its vote if its own log is newer than the candidate's: if it ends in \
             a higher term, or is longer and ends in the same term. Every committed entry is on a majority, and two \
             majorities always share a replica. So the winner has all committed entries."
        ))
        .await?;
        self.console.pause().await?;
        let terms = self.replica(id)?.raft().await?.log.terms;
        let Some(first) = terms.iter().find(|first| first.term == term) else { return Ok(()) };
        self.show_log(id, first.index, 1).await?;
        self.console
            .text(&format!(
                "Term {term} starts with blank entry {}. A new leader cannot know which of the old entries reached a \
             majority. So it commits an entry of its own, which settles all entries before it.",
                first.index
            ))
            .await
    }

    /// Chapter 4: restarts the replica that the previous chapter killed, and checks that it catches up with the others.
    pub(super) async fn restart_the_replica(&mut self, killed: ReplicaId) -> Result<()> {
        let introduction = format!(
            "Replica {killed} has missed some entries. When it restarts, the next heartbeat carries the higher term, \
             and it becomes a follower. The new leader then sends it the missing entries. This is log replay."
        );
        self.console.chapter("4 of 7: Restart the killed replica", &introduction).await?;
        self.restore(killed, Verb::Restart).await?;
        self.catch_up_by_snapshot().await?;
        wait_healthy(self.context.printer, &self.replicas).await?;
        let healths = join_all(self.replicas.iter().map(Replica::health)).await;
        let number = healths.iter().flatten().map(|health| health.orders).min().unwrap_or(0);
        let is_equal = self.have_same_orders(number).await;
        let details = format!("compared {number} orders on {} replicas", self.replicas.len());
        self.guarantee("a restarted replica catches up", is_equal, details);
        self.console
            .text(&if is_equal {
                format!("All replicas now have the same {number} orders.")
            } else {
                "The replicas do not have the same orders.".to_owned()
            })
            .await
    }

    /// The second half of chapter 4: makes a follower miss an entry that the others then purge. The tour compacts only
    /// the logs of a local cluster, because elsewhere a snapshot may be large.
    async fn catch_up_by_snapshot(&mut self) -> Result<()> {
        let why = "A log cannot grow forever, so each replica periodically saves its state as a snapshot and \
                   purges old entries. This is log compaction. A replica that has missed a purged entry gets the \
                   leader's snapshot instead.";
        let Some(guard) = self.guard else { return self.console.text(why).await };
        self.console.text(&format!("{why} To see that, we kill a follower, trade, and compact the logs.")).await?;
        self.console.pause().await?;
        let leader = wait_healthy(self.context.printer, &self.replicas).await?;
        let ids = self.replicas.iter().map(|replica| replica.id);
        let follower = ids.filter(|id| *id != leader).max().expect("there are several replicas");
        self.show_fault(Verb::Kill, follower, &guard.inject(follower, Verb::Kill).await?).await?;
        let key = key_after(self.log_end().await?);
        self.successful_bazaar(&buy_arguments(&self.stock, "1", &key)).await?;
        self.acknowledged.push(self.order_of(&key).await?.into());
        self.console.command(&hint::command("cluster compact").to_string()).await?;
        self.console.output(&guard.cluster().connected()?.compact().await?).await?;
        let is_installed = self.restore(follower, Verb::Restart).await?;
        self.guarantee("a snapshot replaces purged entries", is_installed, format!("restarted replica {follower}"));
        Ok(())
    }

    /// Whether all replicas respond and have the same digest of the orders up to order `number`.
    async fn have_same_orders(&self, number: u64) -> bool {
        let responses = join_all(self.replicas.iter().map(|replica| replica.digest(number))).await;
        let Ok(views) = responses.into_iter().collect::<Result<Vec<_>, _>>() else { return false };
        views.windows(2).all(|pair| pair[0].digest == pair[1].digest)
    }

    /// Chapter 7: runs `bazaar check` with a temporary file of all orders that were acknowledged during the tour.
    pub(super) async fn check_all_data(&mut self) -> Result<()> {
        let introduction = "The last command compares the data of all replicas, the frontend, and the catalog, which \
                            serves lookups. It also looks for every order that was acknowledged during this tour.";
        self.console.chapter("7 of 7: Check all data", introduction).await?;
        let path = std::env::temp_dir().join(format!("tour-{:08x}", rand::random::<u32>()));
        let records = RecordFile::open(&path)?;
        for record in &self.acknowledged {
            records.append(record, None).context("cannot save the orders")?;
        }
        let arguments = ["check", "--records", &path.to_string_lossy()];
        let checked = self.run_silently(&arguments).await;
        let _ = std::fs::remove_file(&path);
        let Finished { code, output } = checked?;
        let passed = code == 0;
        self.console.command(&self.command_line(&arguments)).await?;
        // The full table matters only if a check failed.
        let verdict = format!("...\n{}", output.lines().last().unwrap_or_default());
        self.console.output(if passed { &verdict } else { &output }).await?;
        let count = self.acknowledged.len();
        self.guarantee("no order is lost or duplicated", passed, format!("checked {count} acknowledged orders"));
        self.console
            .text(&if passed {
                format!("All {count} acknowledged orders exist exactly once.")
            } else {
                "Some checks failed.".to_owned()
            })
            .await
    }

    /// Reads the order created by the trade with this key. Fails if the key is unknown or the trade was rejected.
    pub(super) async fn order_of(&self, key: &IdempotencyKey) -> Result<OrderView> {
        let frontend = &self.context.frontend;
        match frontend.get_order_by_key(key).await.map_err(|failure| explained(frontend, &failure))?.data {
            KeyOutcome::Order(order) => Ok(order),
            other => bail!("the trade with key {key} was rejected: {other:?}"),
        }
    }

    /// The current leader's health.
    pub(super) async fn leader(&self) -> Result<Health> {
        let leader = overview(&self.replicas).await.leader().cloned();
        leader.with_context(|| format!("there is no leader; see {}", hint::quoted("status")))
    }

    /// The index of the leader's last log entry.
    pub(super) async fn log_end(&self) -> Result<u64> {
        Ok(self.leader().await?.last_log_index.unwrap_or(0))
    }
}

/// Finds the first log entry after `after` that contains the trade with this key.
pub(super) async fn find_entry(replica: &Replica, key: &IdempotencyKey, mut after: u64) -> Result<Option<EntryView>> {
    loop {
        let entries = replica.log(after, PAGE_ENTRIES).await?;
        let Some(last) = entries.last() else { return Ok(None) };
        after = last.index;
        let has_trade = |entry: &EntryView| entry.items.iter().any(|item| has_key(&item["key"], key.as_str()));
        if let Some(entry) = entries.into_iter().find(has_trade) {
            return Ok(Some(entry));
        }
    }
}

/// Whether `logged`, a key as the log shows it, matches the `key` that the client sent. If the client has a token, the
/// log prefixes the key with the token name and a control character. The key itself cannot contain a control character.
fn has_key(logged: &Value, key: &str) -> bool {
    let prefix = logged.as_str().and_then(|logged| logged.strip_suffix(key));
    prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with(char::is_control))
}

#[cfg(test)]
mod tests {
    use bazaar_shop::KeyScope;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_is_found_in_the_log_with_and_without_a_token() {
        let key = IdempotencyKey::new("tour-1-first").unwrap();
        let other = IdempotencyKey::new("1-first").unwrap();
        let till = KeyScope::new("till-1").unwrap();
        for scope in [None, Some(&till)] {
            let logged = json!(key.scoped(scope));
            assert!(has_key(&logged, key.as_str()) && !has_key(&logged, other.as_str()), "{logged}");
        }
    }
}
