//! `GET /ui/events`: server-sent events that update an open dashboard.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    extract::State,
    http::HeaderMap,
    response::{
        IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
};
use bazaar_protocol::ErrorKind;
use bazaar_runtime::{
    ApiFailure,
    http::fair::{Client, Share},
    security::auth::Sender,
};
use futures::{Stream, StreamExt, stream};
use serde::Serialize;
use tokio::sync::watch;

use super::{Ui, parts::Parts};

/// The default limit for concurrently open dashboards.
pub(crate) const WATCHERS_MAX: usize = 64;
/// An idle stream sends a comment this often, so that both sides notice a broken connection.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Handles `GET /ui/events`: opens a stream in which each event has the new HTML for one part of the page.
pub(super) async fn events(State(ui): State<Arc<Ui>>, sender: Sender, headers: HeaderMap) -> Response {
    let may_read = ui.auth.still_permits(&headers, sender);
    let shutdown = ui.shutdown.clone();
    let Some(watcher) = ui.watchers.try_take_one(&Client::current()) else {
        return ApiFailure::new(ErrorKind::Overloaded, "too many open dashboards; close one").into_response();
    };
    ui.register_visit();
    // End the stream on shutdown, which an open stream would otherwise delay.
    let events = updates(ui.parts.subscribe(), watcher, may_read).take_until(async move { shutdown.cancelled().await });
    Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
}

/// All parts of the dashboard, then those that change. A slow client skips intermediate states, so nothing is queued for it.
/// Ends when the client's token was revoked or has expired.
fn updates(
    mut parts: watch::Receiver<Parts>,
    watcher: Share,
    may_read: impl Fn() -> bool + Send,
) -> impl Stream<Item = Result<Event, Infallible>> + Send {
    // Mark the value as new, so that the first event does not wait for the next update.
    parts.mark_changed();
    // `seen` is the number of the last update that this browser has received. `watcher` is only carried along, so that
    // the stream keeps its dashboard slot.
    stream::unfold((watcher, parts, may_read, 0), async |(watcher, mut parts, may_read, seen)| {
        parts.changed().await.ok()?;
        if !may_read() {
            return None;
        }
        let (events, newest) = {
            let now = parts.borrow_and_update();
            (now.changed_after(seen).map(event).collect::<Vec<_>>(), now.updates)
        };
        Some((stream::iter(events), (watcher, parts, may_read, newest)))
    })
    .flatten()
}

/// Wraps `message` as JSON in a server-sent event. The `Result` is the item type that axum expects of a stream.
fn event(message: &impl Serialize) -> Result<Event, Infallible> {
    Ok(Event::default().data(serde_json::to_string(message).expect("a message can be serialized")))
}

#[cfg(test)]
mod tests {
    use bazaar_runtime::http::fair::Pool;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_browser_gets_all_parts_at_once_and_then_only_those_that_change() {
        let parts = watch::Sender::<Parts>::default();
        let update =
            |log: &str| parts.send_modify(|parts| parts.update(vec![("state", "a".into()), ("log", log.into())]));
        update("a");
        let watcher = Pool::new(WATCHERS_MAX).try_take_one(&Client::current()).unwrap();
        let mut events = Box::pin(updates(parts.subscribe(), watcher, || true));
        let mut ready = || std::iter::from_fn(|| events.next().now_or_never().flatten()).count();
        assert_eq!(ready(), 2);
        update("b");
        assert_eq!(ready(), 1);
    }
}
