//! Fetches a log entry from a replica, which decodes it.

use std::time::Duration;

use bazaar_domain::{api::Data, status::raft_view::EntryView};
use bazaar_service::Caller;

/// An entry can contain thousands of trades.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the error as text for the dashboard.
pub(super) async fn fetch(caller: &Caller, admin: &str, index: u64) -> Result<EntryView, String> {
    let after = index.checked_sub(1).map(|after| format!("after={after}&")).unwrap_or_default();
    let url = caller.url(admin, &format!("/admin/log?{after}limit=1"));
    let found: Data<Vec<EntryView>> = caller
        .get_json(&url, ENTRY_TIMEOUT)
        .await
        .map_err(|error| format!("cannot read the entry from the replica: {error}"))?;
    let entry = found.data.into_iter().next().filter(|entry| entry.index == index);
    entry.ok_or_else(|| "the replica does not have this entry; it was purged or has not arrived yet".into())
}
