//! The page of one log entry.

use axum::Extension;
use bazaar_runtime::{Auth, security::auth::Sender};
use bazaar_test_support::wait_until;

use super::*;
use crate::dashboard::{Ui, routes};

#[tokio::test]
async fn an_entry_comes_from_the_replica_in_the_path_and_shows_only_what_its_reader_may_see() {
    let (_cluster, collector) = Cluster::start(false).await;
    let (ui, _task) = Ui::start(collector, Auth::default(), Caller::new(), 8, None, CancellationToken::new());
    let caller = Caller::new();
    for (sender, replica, index, sees_trade) in [(Sender::Unrestricted, 3, 0, true), (Sender::Anonymous, 5, 9, false)] {
        let address = serve(routes(Arc::clone(&ui)).layer(Extension(sender))).await;
        // A busy machine can exceed the timeout for the replica.
        let attempt = async || {
            let response =
                caller.http().get(format!("http://{address}/ui/log/{replica}/{index}")).send().await.unwrap();
            response.error_for_status().ok()?.text().await.ok()
        };
        let page = wait_until("the entry arrives", attempt).await.unwrap();
        assert!(page.contains(&format!("a listing at {replica}")), "{page}");
        assert_eq!(page.contains("a private buy"), sees_trade, "{page}");
    }
}
