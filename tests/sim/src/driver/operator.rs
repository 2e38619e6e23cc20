//! What an operator does while other faults continue, with the real `bazaar` CLI.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    cluster::{Node, bazaar},
    faults::{Fault, Injection, Resource},
};
use crate::kernel::call::Signal;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Injection<'_> {
    /// Retries a command until it succeeds, as the guides allow.
    async fn insist(&self, arguments: &str) -> Result<()> {
        loop {
            let (code, output) = bazaar(self.context, arguments).await?;
            let outcome = if code == 0 { "done" } else { output.lines().last().unwrap_or_default() };
            self.context.tell(format_args!("  bazaar {arguments}: {outcome}"));
            if code == 0 {
                return Ok(());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn replace_catalog(&self) -> Result<()> {
        let Some(_claim) = self.faults.claim(&[Node::Catalog], &[Resource::Process]) else { return Ok(()) };
        self.note(Fault::NewMachine, Node::Catalog);
        let _down = self.cluster.stop(Node::Catalog, Signal::Kill).await?;
        if Node::Catalog.data().exists() {
            fs::remove_dir_all(Node::Catalog.data())?;
        }
        self.last().await;
        Ok(())
    }

    pub(super) async fn replace_replica(&self) -> Result<()> {
        let node = self.pick_replica();
        let Some(_claim) = self.faults.claim(&[node], &[Resource::Process]) else { return Ok(()) };
        if !self.faults.harm.borrow_mut().try_add(&self.cluster.replicas, node, true, true) {
            return Ok(());
        }
        self.note(Fault::NewMachine, node);
        let old = node.data().with_extension(format!("old-{}", self.context.now().as_millis()));
        let down = self.cluster.stop(node, Signal::Kill).await?;
        fs::rename(node.data(), &old)?;
        self.last().await;
        drop(down);
        self.insist(&format!("members replace {}", node.host().0)).await?;
        if self.dice.one_in(2) {
            self.last().await;
            self.note(Fault::NewMachine, format_args!("the old machine of {node} returns"));
            let _down = self.cluster.stop(node, Signal::Kill).await?;
            fs::remove_dir_all(node.data())?;
            fs::rename(old, node.data())?;
            self.cluster.truth.borrow_mut().old_machines.push((node.host().0.into(), self.context.now()));
            self.cluster.shim.sync_all(node, &node.data())?;
        }
        Ok(())
    }

    pub(super) async fn add_and_remove(&self) -> Result<()> {
        let spare = self.cluster.spare;
        let Some(_claim) = self.faults.claim(&[spare], &[Resource::Process]) else { return Ok(()) };
        self.note(Fault::Members, spare);
        let change = async {
            self.insist(&format!("members add {}", spare.host().0)).await?;
            self.last().await;
            self.insist(&format!("members remove {}", spare.host().0)).await?;
            // A removed replica may keep running for a while.
            self.last().await;
            self.cluster.stop(spare, Signal::Kill).await.map(drop)
        };
        tokio::select! {
            biased;
            result = change => result?,
            result = self.cluster.supervise(spare) => result?,
            () = self.cluster.keep_observing(spare) => {}
        }
        Ok(fs::remove_dir_all(spare.data())?)
    }

    pub(super) async fn transfer(&self) -> Result<()> {
        let to = self.dice.pick(&self.cluster.replicas);
        let Some(leader) = self.cluster.leader().filter(|leader| *leader != to) else { return Ok(()) };
        self.note(Fault::Transfer, format_args!("from {leader} to {to}"));
        let request = self.cluster.client.post(leader.url() + "/admin/transfer").json(&json!({ "to": to.host().0 }));
        // Other faults may make it fail.
        let _ = request.timeout(Duration::from_secs(10)).send().await;
        Ok(())
    }

    /// A backup contains every order acknowledged before it started, or it fails.
    pub(super) async fn back_up(&self) -> Result<()> {
        let file = format!("{}.backup", self.context.now().as_micros());
        let acknowledged = self.faults.clients.last_order.get();
        self.note(Fault::Backup, &file);
        let (code, output) = bazaar(self.context, &format!("backup {file} --output json")).await?;
        if code == 0 {
            let report: Value = serde_json::from_str(&output).with_context(|| output.clone())?;
            let orders = report["orders"].as_u64().with_context(|| output.clone())?;
            ensure!(orders >= acknowledged, "{file} has {orders} orders, but {acknowledged} were acknowledged");
            self.context.count("backups", 1);
            fs::remove_file(file)?;
        }
        Ok(())
    }
}
