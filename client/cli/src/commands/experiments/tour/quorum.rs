//! Chapter 6 of the tour, which shows that no trade is acknowledged without a majority of the replicas.

use std::time::{Duration, Instant};

use anyhow::Result;
use bazaar_protocol::ReplicaId;

use super::{Finished, Tour, buy_arguments, chapters::find_entry, key_after};
use crate::{
    api::health::{overview, wait_healthy},
    local_cluster::Verb,
    output::exit::Exit,
};

const QUANTITY: &str = "2";
/// How long to retry the trade after a majority is running again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Tour<'_> {
    /// Kills followers until the leader has no majority, and sends a trade, which gets no result. Then restarts the
    /// followers, and retries the trade with the same key to show that it creates one order.
    pub(super) async fn lose_the_majority(&mut self) -> Result<()> {
        let leader = wait_healthy(self.context.printer, &self.replicas).await?;
        let overview = overview(&self.replicas).await;
        let ids = overview.voters();
        // Just enough followers to break the quorum.
        let victims: Vec<ReplicaId> =
            ids.iter().rev().copied().filter(|id| *id != leader).take(ids.len() + 1 - overview.quorum()).collect();
        let introduction = format!(
            "With {0} of {1} replicas down, the leader cannot commit anything. We kill {0} followers, then \
             immediately try to buy. The frontend retries until its deadline, so this takes a while.",
            victims.len(),
            ids.len()
        );
        self.console.chapter("6 of 7: Lose the majority", &introduction).await?;
        let log_end = self.log_end().await?;
        let key = key_after(log_end);
        let stock = self.stock;
        let trade = buy_arguments(&stock, QUANTITY, &key);
        let mut kills = Vec::new();
        for id in &victims {
            kills.extend(self.kill(*id).await?.map(|outcome| (*id, outcome)));
        }
        // The leader soon notices that it is alone, so send the trade before printing.
        let show_commands = async {
            for (id, outcome) in &kills {
                self.show_fault(Verb::Kill, *id, outcome).await?;
            }
            self.console.command(&self.command_line(&trade)).await
        };
        let (Finished { code, output }, ()) = tokio::try_join!(self.run_silently(&trade), show_commands)?;
        self.console.output(&output).await?;
        self.guarantee(
            "no trade is acknowledged without a majority",
            [Exit::Unavailable, Exit::Unknown].iter().any(|exit| i32::from(exit.code()) == code),
            format!("the trade ended with exit code {code}"),
        );

        let entry = find_entry(self.replica(leader)?, &key, log_end).await?;
        let told = match &entry {
            Some(entry) => {
                self.show_log(leader, entry.index, 1).await?;
                "This entry has not reached a majority, so it is not committed. It may be committed later or \
                 overwritten, so the outcome of the trade is unknown."
            }
            None => "The leader had already noticed its unacknowledged heartbeats and did not append the trade.",
        };
        self.console.text(told).await?;
        let pre_vote = "A lone follower would not become a candidate either. It first asks whether it could win (a \
                        pre-vote), and raises its term only if a majority says yes.";
        self.console.text(&format!("{pre_vote} We restore the majority and retry with the same key.")).await?;
        self.console.pause().await?;

        let (first, rest) = victims.split_first().expect("at least one replica was killed");
        self.restore(*first, Verb::Restart).await?;
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let exit_code = self.bazaar(&trade).await?;
            if exit_code == 0 || Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let order = self.order_of(&key).await?;
        if let Some(entry) = entry {
            self.show_log(leader, entry.index, 1).await?;
        }
        let retry = self.run_silently(&trade).await?;
        let number = order.number;
        let retried = self.order_of(&key).await?.number;
        self.guarantee(
            "an unknown outcome can be retried safely",
            retry.code == 0 && retried == number,
            format!("the trade is order {number}, after another retry it is order {retried}"),
        );
        self.acknowledged.push(order.into());
        for id in rest {
            self.restore(*id, Verb::Restart).await?;
        }
        wait_healthy(self.context.printer, &self.replicas).await?;
        self.console.text(&format!("The trade created order {number}, and every retry returns that order.")).await
    }
}
