//! Fetches a log entry from a replica, which decodes it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bazaar_protocol::{api::Data, status::raft_view::EntryView};
use bazaar_server::{Caller, security::auth::Sender};
use bazaar_shop::AccountId;
use serde::Deserialize;
use serde_json::Value;

/// The time limit for fetching one entry, which can contain thousands of trades.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches the log entry at `index` from the replica with the admin address `admin`, and removes the operations that
/// `sender` may not see.
pub(super) async fn fetch(caller: &Caller, admin: &str, index: u64, sender: &Sender) -> Result<EntryView> {
    let after = index.checked_sub(1).map(|after| format!("after={after}&")).unwrap_or_default();
    let url = caller.url(admin, &format!("/admin/log?{after}limit=1"));
    let found: Data<Vec<EntryView>> =
        caller.get_json(&url, ENTRY_TIMEOUT).await.context("cannot read the entry from the replica")?;
    let entry = found.data.into_iter().next().filter(|entry| entry.index == index);
    let mut entry = entry.context("the replica does not have this entry; it was purged or has not arrived yet")?;
    entry.items.retain(|item| is_visible(item, sender));
    Ok(entry)
}

/// Whether `sender` may see one item of a log entry, given as JSON. The kind of the item is recognized by its fields.
fn is_visible(item: &Value, sender: &Sender) -> bool {
    let has = |field| item.get(field).is_some();
    if has("side") || item["lines"].is_array() {
        // A trade or a basket names its account. A confirmation does not, and its `lines` is a number.
        Option::<AccountId>::deserialize(&item["account"]).is_ok_and(|account| sender.sees(account.as_ref()))
    } else {
        // Memberships and listings belong to no account. Anything else, such as a return, may belong to any account.
        has("voters") || has("change") || sender.sees_all()
    }
}
