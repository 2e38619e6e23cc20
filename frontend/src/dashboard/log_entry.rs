//! Fetches a log entry from a replica, which decodes it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bazaar_protocol::{api::Data, status::raft_view::EntryView};
use bazaar_runtime::{Caller, security::auth::Sender};
use bazaar_shop::AccountId;
use serde::Deserialize;
use serde_json::Value;

/// The timeout for fetching one entry, which can contain thousands of trades.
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

#[cfg(test)]
mod tests {
    use axum::{
        Router,
        http::{HeaderMap, Uri},
        routing::get,
    };
    use bazaar_protocol::config::AuthConfig;
    use bazaar_runtime::{
        Auth, HttpLimits,
        security::auth::tokens::{Permission, hash},
        serve,
    };
    use serde_json::json;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn a_sender_sees_only_the_items_that_cannot_belong_to_another_account() {
        let items = json!([
            {"text": "alice buys", "side": "buy", "account": "alice"},
            {"text": "bob buys", "side": "buy", "account": "bob"},
            {"text": "nobody buys", "side": "buy"},
            {"text": "alice holds", "lines": [], "account": "alice"},
            {"text": "bob holds", "lines": [], "account": "bob"},
            {"text": "confirm", "id": 1, "lines": 20},
            {"text": "return", "number": 1},
            {"text": "restock", "change": {}},
            {"text": "members", "voters": [1]},
        ]);
        let page = json!({"data": [{"index": 5, "term": 1, "committed": true, "kind": "mixed", "items": items}]});
        let respond = async move |uri: Uri| {
            assert!(matches!(uri.query(), Some("after=4&limit=1" | "after=3&limit=1")), "{uri}");
            axum::Json(page)
        };
        let routes = Router::new().route("/admin/log", get(respond));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let admin = listener.local_addr().unwrap().to_string();
        tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));

        let file = tempfile::NamedTempFile::new().unwrap();
        let token = format!("[[token]]\nname = 'a'\nhash = '{}'\nscopes = ['read']\naccount = 'alice'", hash("a"));
        std::fs::write(&file, token).unwrap();
        let config = AuthConfig { tokens: file.path().display().to_string(), anonymous_reads: true };
        let headers = HeaderMap::from_iter([(axum::http::header::AUTHORIZATION, "Bearer a".parse().unwrap())]);
        let alice = Auth::load(Some(&config)).unwrap().check(&headers, Permission::Read).unwrap();

        let caller = Caller::new();
        // A busy machine can exceed the per-attempt timeout.
        let seen_by = async |sender| {
            let attempt = async || fetch(&caller, &admin, 5, &sender).await.ok();
            let entry = bazaar_test_support::wait_until("the entry arrives", attempt).await.unwrap();
            Vec::from_iter(entry.items.iter().map(|item| item["text"].as_str().unwrap().to_owned()))
        };
        assert_eq!(seen_by(alice).await, ["alice buys", "alice holds", "restock", "members"]);
        assert_eq!(seen_by(Sender::Anonymous).await, ["restock", "members"]);
        assert_eq!(seen_by(Sender::Unrestricted).await.len(), 9);
        // A replica that has purged the entry responds with the next one that it has.
        let purged = async || {
            let error = fetch(&caller, &admin, 4, &Sender::Unrestricted).await.unwrap_err();
            error.to_string().contains("does not have this entry").then_some(())
        };
        bazaar_test_support::wait_until("the entry is reported as missing", purged).await.unwrap();
    }
}
