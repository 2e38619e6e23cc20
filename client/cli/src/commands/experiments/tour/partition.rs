//! Chapter 5 of the tour, which shows what becomes of a log entry that an isolated leader cannot commit.

use anyhow::{Context as _, Result, ensure};
use bazaar_protocol::{api::Health, status::raft_view::EntryView};
use bazaar_shop::IdempotencyKey;

use super::{Finished, Tour, buy_arguments, chapters::find_entry, key_after};
use crate::{api::health::wait_healthy, local_cluster::Verb};

const TITLE: &str = "5 of 7: Partition the network";
const QUANTITY: &str = "5";
/// How many times the chapter tries to get a trade into the log of an isolated leader. Such a leader accepts trades for
/// only about half a second, and on a busy machine the trade can arrive later.
const ATTEMPTS_MAX: usize = 3;

impl Tour<'_> {
    /// Cuts the leader off from the other replicas, and sends a trade before the leader notices. If the trade does not
    /// reach the log of that leader, reconnects the leader and tries again.
    pub(super) async fn partition_network(&mut self) -> Result<()> {
        let Some(guard) = self.guard else {
            self.console.text(&format!("== {TITLE}")).await?;
            return self.console.text("Skipped: only the replicas of 'bazaar cluster' can be isolated.").await;
        };
        let introduction = "In a network partition, the leader keeps running, unaware that its heartbeats and entries \
                            no longer reach the other replicas. We buy without waiting for an election.";
        self.console.chapter(TITLE, introduction).await?;
        for _ in 0..ATTEMPTS_MAX {
            let id = wait_healthy(self.context.printer, &self.replicas).await?;
            let old = self.replica(id)?.health().await?;
            let log_end = old.last_log_index.unwrap_or(0);
            let key = key_after(log_end);
            let trade = buy_arguments(&self.stock, QUANTITY, &key);
            let cut = guard.inject(id, Verb::Isolate).await?;
            let Finished { code, output } = self.run_silently(&trade).await?;
            self.show_fault(Verb::Isolate, id, &cut).await?;
            ensure!(code == 0, "'{}' failed: {output}", self.command_line(&trade));
            self.show_failover(self.leader().await?.term, Some(cut.at)).await?;
            self.console.command(&self.command_line(&trade)).await?;
            self.console.output(&output).await?;
            let order = self.order_of(&key).await?;
            self.acknowledged.push(order.into());
            if let Some(entry) = find_entry(self.replica(id)?, &key, log_end).await? {
                return self.follow_the_entry(&old, &entry, &key).await;
            }
            let missed =
                format!("Replica {id} had already detected the partition and rejected the trade. We try again.");
            self.console.text(&missed).await?;
            self.restore(id, Verb::Heal).await?;
        }
        self.console.text("This machine is too busy to send a trade in time. The tour continues.").await
    }

    /// Shows how the new leader overwrites `stranded`, the log entry that the isolated leader could not commit, when
    /// the two are connected again. `old` is the health report of the isolated leader from before the partition, and
    /// `key` is the key of the trade in that entry.
    async fn follow_the_entry(&mut self, old: &Health, stranded: &EntryView, key: &IdempotencyKey) -> Result<()> {
        let Health { id, term, .. } = *old;
        let index = stranded.index;
        let new = self.leader().await?;
        self.console
            .text(&format!(
                "Two replicas now claim to be the leader, but in different terms, and only replica {} has a majority. \
             The trade went to replica {id} first and got no response. The frontend trusts the highest term, so it \
             retried there. Compare the two logs.",
                new.id
            ))
            .await?;
        self.console.pause().await?;
        self.show_log(id, index, 2).await?;
        self.show_log(new.id, index, 2).await?;
        self.console
            .text(&format!(
                "The logs disagree about entry {index}. Replica {id} appended the trade there. Without a majority, it \
             could not commit the entry and never applied it. Next we heal the partition."
            ))
            .await?;

        self.console.pause().await?;
        self.restore(id, Verb::Heal).await?;
        self.show_log(id, index, 2).await?;
        let now = self.replica(id)?.log(index - 1, 1).await?.pop().context("the log is shorter than expected")?;
        self.guarantee(
            "an entry without a majority is overwritten",
            !stranded.committed && now.term > term,
            format!("entry {index} of replica {id} was from term {term}, and is now from term {}", now.term),
        );
        let number = self.order_of(key).await?.number;
        self.console.text(&format!(
            "Overwriting entry {index} is safe: it was never committed, so it was never acknowledged. The trade was \
             in the logs of two leaders but created one order, number {number}. Only committed entries are applied. If \
             both had been committed, the second would have found its key already used and bought nothing."
        ))
        .await
    }
}
