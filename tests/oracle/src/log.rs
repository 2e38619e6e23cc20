//! Copies the committed log from running replicas, before they purge it.

use std::time::Duration;

use anyhow::{Context, Result};
use bazaar_protocol::{
    api::{Data, Health},
    status::raft_view::EntryView,
};
use bazaar_shop::{Command, Operation, codec};
use parking_lot::Mutex;
use reqwest::Client;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The entries from index 1 on, without gaps.
#[derive(Debug, Default)]
pub struct CommittedLog(Mutex<Vec<EntryView>>);

impl CommittedLog {
    /// Copies new entries from the replica with this admin URL, and returns its health if it responds.
    ///
    /// Call this for each replica, more often than `raft.log_kept_entries` entries are committed. Once all replicas
    /// have purged an entry that is missing here, the copy stops growing.
    pub async fn copy_from(&self, client: &Client, admin: &str) -> Option<Health> {
        let health: Health = get(client, format!("{admin}/health")).await?;
        let after = self.last_index();
        let new = health.committed.unwrap_or(0).saturating_sub(after).min(1_000);
        if new > 0 {
            let entries: Vec<EntryView> = get(client, format!("{admin}/admin/log?after={after}&limit={new}")).await?;
            // A replica that has purged some of the requested entries sends later ones, which may be uncommitted.
            self.extend(entries.into_iter().filter(|entry| entry.index <= after + new));
        }
        Some(health)
    }

    /// Adds those entries that continue the copy without a gap.
    pub fn extend(&self, entries: impl IntoIterator<Item = EntryView>) {
        let mut log = self.0.lock();
        for entry in entries {
            if entry.index == log.len() as u64 + 1 {
                log.push(entry);
            }
        }
    }

    pub fn last_term(&self) -> u64 {
        self.0.lock().last().map_or(0, |entry| entry.term)
    }

    pub fn last_index(&self) -> u64 {
        self.0.lock().len() as u64
    }

    /// The input of [`crate::check`].
    pub fn commands(&self) -> Result<Vec<(u64, Command)>> {
        let mut commands = Vec::new();
        for entry in self.0.lock().iter() {
            // Raft's own entries have no time.
            let Some(time) = entry.time else { continue };
            let version = entry.version.context("an entry has no version")?;
            let decode = |item: &Value| operation(item.clone()).with_context(|| format!("cannot decode {item}"));
            let operations = entry.items.iter().map(decode).collect::<Result<_>>()?;
            commands.push((entry.index, Command { version, time, operations }));
        }
        Ok(commands)
    }

    /// One entry on each line.
    pub fn to_json_lines(&self) -> String {
        self.0.lock().iter().map(|entry| format!("{}\n", json!(entry))).collect()
    }
}

async fn get<T: DeserializeOwned>(client: &Client, url: String) -> Option<T> {
    let response = client.get(url).timeout(REQUEST_TIMEOUT).send().await.ok()?;
    Some(response.json::<Data<T>>().await.ok()?.data)
}

/// Reads an item of `GET /admin/log`.
fn operation(mut item: Value) -> Result<Operation> {
    let fields = item.as_object_mut().context("expected an object")?;
    fields.remove("text");
    fields.entry("is_account_implied").or_insert(json!(false));
    if let Some(side) = fields.remove("side") {
        fields.insert("type".into(), side);
    }
    // Only a record can have a key with the name of its token.
    let key = fields.insert("key".into(), json!("placeholder")).context("expected a key")?;
    let key = codec::decode(&codec::encode(&key.as_str().context("expected a key")?))?;
    let kinds = [("change", "Listing"), ("action", "OnBasket"), ("lines", "Basket"), ("number", "Return")];
    let kind = kinds.iter().find(|(field, _)| fields.contains_key(*field)).map_or("Trade", |(_, kind)| kind);
    let mut operation = serde_json::from_value(json!({ kind: item }))?;
    *match &mut operation {
        Operation::Trade(trade) => &mut trade.key,
        Operation::Listing(listing) => &mut listing.key,
        Operation::Basket(basket) => &mut basket.key,
        Operation::OnBasket(request) => &mut request.key,
        Operation::Return(request) => &mut request.key,
    } = key;
    Ok(operation)
}
