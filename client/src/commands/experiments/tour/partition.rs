//! Chapter 5 of the tour, which shows what becomes of a log entry that an isolated leader cannot commit.

use anyhow::{Context as _, Result};
use bazaar_protocol::{
    ReplicaId,
    api::Health,
    status::{events::EventDetails, raft_view::EntryView},
};
use bazaar_shop::IdempotencyKey;

use super::{Tour, buy_arguments, chapters::find_entry, key_after};
use crate::{
    api::admin::wait_healthy,
    local_cluster::{Name, Verb, command_line, fault_guard::FaultGuard},
};

const TITLE: &str = "5 of 7: Cut the network";
const QUANTITY: &str = "5";
/// How often the chapter tries to get a trade into the log of an isolated leader. Such a leader accepts trades for only
/// about half a second, and on a busy machine the trade can arrive later.
const ATTEMPTS_MAX: usize = 3;

impl Tour<'_> {
    /// Cuts the leader off from the other replicas, and sends a trade before the leader notices. If the trade does not
    /// reach the log of that leader, reconnects the leader and tries again.
    pub(super) async fn cut_the_network(&mut self) -> Result<()> {
        let Some(guard) = self.guard else {
            self.console.text(&format!("== {TITLE}\nSkipped: only the replicas of 'bazaar cluster' can be isolated."));
            return Ok(());
        };
        let introduction = "This time the leader keeps running, but its messages no longer reach the other replicas.\n\
                            Nobody tells it so. We buy at once, while it still believes that it leads.";
        self.console.chapter(TITLE, introduction).await?;
        for _ in 0..ATTEMPTS_MAX {
            let id = wait_healthy(&self.replicas).await?;
            let old = self.replica(id)?.health().await?;
            let log_end = old.last_log_index.unwrap_or(0);
            let key = key_after(log_end);
            self.console.command(&command_line(Verb::Isolate, Name::Replica(id)));
            self.console.output(&guard.inject(id, Verb::Isolate).await?);
            self.successful_bazaar(&buy_arguments(&self.stock, QUANTITY, &key)).await?;
            let order = self.order_of(&key).await?;
            self.acknowledged.push(order.into());
            if let Some(entry) = find_entry(self.replica(id)?, &key, log_end).await? {
                return self.follow_the_entry(guard, &old, &entry, &key).await;
            }
            self.console
                .text(&format!("Replica {id} had already noticed the silence, and refused the trade. We try again."));
            self.heal(guard, id).await?;
        }
        self.console.text("This machine is too busy to send a trade in time. The tour goes on with the next chapter.");
        Ok(())
    }

    /// Shows how the new leader overwrites `stranded`, the log entry that the isolated leader could not commit, when
    /// the two are connected again. `old` is the health report of the isolated leader from before the cut, and `key` is
    /// the key of the trade in that entry.
    async fn follow_the_entry(
        &mut self,
        guard: &FaultGuard,
        old: &Health,
        stranded: &EntryView,
        key: &IdempotencyKey,
    ) -> Result<()> {
        let Health { id, term, .. } = *old;
        let index = stranded.index;
        self.console.text("The trade succeeded after a pause. This is what happened meanwhile.");
        self.show_log(id, index, 3).await?;
        self.console.text(&format!(
            "Replica {id} got the trade first, and added it to its log as entry {index}. Alone, it is no majority, so\n\
             it could not commit the entry. It neither executed the trade nor answered."
        ));

        let new = self.leader().await?;
        self.show_elections(term).await;
        self.show_log(new.id, index, 3).await?;
        self.console.text(&format!(
            "The others heard nothing from their leader, and elected replica {} in term {}. So two replicas call\n\
             themselves the leader, but in different terms, and only the new one has a majority. The frontend trusts\n\
             the highest term, and sent the trade there again. The logs now disagree about entry {index}.",
            new.id, new.term
        ));

        self.console.pause().await?;
        self.heal(guard, id).await?;
        self.show_events(|replica, event| {
            let is_about_return =
                matches!(event.details, EventDetails::SteppedDown { .. } | EventDetails::Truncated { .. });
            replica == id && event.term > term && is_about_return
        })
        .await;
        self.show_log(id, index, 3).await?;
        let now = self.replica(id)?.log(index - 1, 1).await?.pop().context("the log has lost its end")?;
        self.promise(
            "an entry without a majority is overwritten",
            !stranded.committed && now.term > term,
            format!("entry {index} of replica {id} was from term {term}, and is now from term {}", now.term),
        );
        self.console.text(&format!(
            "Replica {id} saw the higher term, and stepped down. The new leader overwrote its entry {index}.\n\
             That is safe: the entry was never committed, so no client had been told of it."
        ));

        self.bazaar(&["order", "--key", key.as_str()]).await?;
        let number = self.order_of(key).await?.number;
        self.console.text(&format!(
            "The trade was in the logs of two leaders, and made one order: number {number}. \
             Only committed entries are\n\
             executed. If both had been committed, the second would have found its key used, and bought nothing.\n\
             The last chapter checks that no key has two orders."
        ));
        Ok(())
    }

    /// Reconnects an isolated replica, and waits until it has applied the entries that the leader's log has now.
    async fn heal(&self, guard: &FaultGuard, id: ReplicaId) -> Result<()> {
        self.console.command(&command_line(Verb::Heal, Name::Replica(id)));
        self.console.output(&guard.restore(id).await?);
        let log_end = self.log_end().await?;
        wait_healthy(&self.replicas).await?;
        self.replica(id)?.wait_applied(log_end).await
    }
}
