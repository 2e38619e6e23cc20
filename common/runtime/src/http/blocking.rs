//! Lets blocking code read an HTTP body, such as a backup.

use std::{io, time::Duration};

use bytes::Bytes;
use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use tokio::{task::spawn_blocking, time::timeout};
use tokio_util::{
    io::{StreamReader, SyncIoBridge},
    sync::CancellationToken,
};

use bazaar_protocol::connection::root_cause;

/// Only a stall times out. The whole body may take much longer.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The bytes of a body. A read fails if the connection breaks or stalls.
pub type BodyReader = SyncIoBridge<StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>>;

/// Runs `work` on another thread, with `body` as its input. If this future is dropped, that input ends.
pub async fn consume<T: Send + 'static, E: std::error::Error + 'static>(
    body: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
    work: impl FnOnce(BodyReader) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let dropped = CancellationToken::new();
    let _guard = dropped.drop_guard_ref();
    let chunks = stream::unfold(Box::pin(body), |mut body| async move {
        let chunk = match timeout(SILENCE_MAX, body.next()).await {
            Ok(chunk) => chunk?.map_err(|error| format!("connection lost: {}", root_cause(&error))),
            Err(_) => Err(format!("received nothing for {} s", SILENCE_MAX.as_secs())),
        };
        Some((chunk.map_err(io::Error::other), body))
    });
    let reader = SyncIoBridge::new(StreamReader::new(chunks.take_until(dropped.clone().cancelled_owned()).boxed()));
    // Not `offload`, whose few threads a slow sender could occupy for hours.
    spawn_blocking(move || work(reader)).await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(cancelled) => Err(cancelled.into()),
    })
}
