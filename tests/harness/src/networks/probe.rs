//! One client that repeats requests and records when they succeed.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::Mutex;
use reqwest::RequestBuilder;
use serde_json::json;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::{Cluster, wait_until};

const PAUSE: Duration = Duration::from_millis(2);

/// A trade at frontend 1. It has no key, so each repetition is a new trade.
pub(super) fn trade(cluster: &Cluster) -> RequestBuilder {
    let body = json!({ "name": "S0", "type": "buy", "quantity": 1 });
    cluster.client().post(format!("{}/orders", cluster.url())).json(&body)
}

/// Fails unless the response is a success.
pub(super) async fn send(request: RequestBuilder) -> Result<()> {
    request.send().await?.error_for_status()?.bytes().await?;
    Ok(())
}

/// Dropping it stops the client.
pub(super) struct Probe {
    /// When each successful request ended, and how long it took.
    successes: Arc<Mutex<Vec<(Instant, Duration)>>>,
    _client: AbortOnDropHandle<()>,
}

impl Probe {
    pub(super) fn start(request: RequestBuilder) -> Self {
        let successes = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&successes);
        let client = tokio::spawn(async move {
            loop {
                let sent = Instant::now();
                if send(request.try_clone().expect("the body is not a stream")).await.is_ok() {
                    recorded.lock().push((Instant::now(), sent.elapsed()));
                }
                sleep(PAUSE).await;
            }
        });
        Self { successes, _client: AbortOnDropHandle::new(client) }
    }

    /// Waits for this many new successes.
    pub(super) async fn wait(&self, more: usize) -> Result<()> {
        let wanted = self.successes.lock().len() + more;
        wait_until("requests succeed", || async { (self.successes.lock().len() >= wanted).then_some(()) }).await
    }

    /// The median latency of the successes since then, if there were any.
    pub(super) fn latency(&self, since: Instant) -> Option<Duration> {
        let successes = self.successes.lock();
        let mut times: Vec<_> = successes.iter().filter(|(ended, _)| *ended > since).map(|(_, took)| *took).collect();
        times.sort();
        times.get(times.len() / 2).copied()
    }

    /// The intervals into which the successes divide the time since then.
    pub(super) fn gaps(&self, since: Instant) -> Vec<Duration> {
        let mut times = vec![since];
        times.extend(self.successes.lock().iter().map(|(ended, _)| *ended).filter(|ended| *ended > since));
        times.push(Instant::now());
        times.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    pub(super) fn longest_gap(&self, since: Instant) -> Duration {
        self.gaps(since).into_iter().max().unwrap_or_default()
    }
}
