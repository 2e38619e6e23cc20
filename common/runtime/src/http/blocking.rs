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

#[cfg(test)]
mod tests {
    use std::io::Read;

    use tokio::sync::oneshot;

    use super::*;

    /// Sends one chunk, and then stays open.
    fn unfinished() -> impl Stream<Item = io::Result<Bytes>> {
        stream::iter([Ok(Bytes::from("start"))]).chain(stream::pending())
    }

    #[tokio::test]
    async fn the_input_ends_when_its_caller_is_dropped() {
        let (started, has_started) = oneshot::channel();
        let (ended, rest) = oneshot::channel();
        let caller = tokio::spawn(consume(unfinished(), move |mut input| {
            input.read_exact(&mut [0; 2])?;
            started.send(()).unwrap();
            ended.send(io::read_to_string(input)).unwrap();
            Ok(())
        }));
        has_started.await.unwrap();
        caller.abort();
        assert_eq!(rest.await.unwrap().unwrap(), "art");
    }

    #[tokio::test]
    async fn a_panic_of_the_work_reaches_the_caller() {
        let work = |_| -> anyhow::Result<()> { panic!("for the test") };
        let panic = tokio::spawn(consume(unfinished(), work)).await.unwrap_err().into_panic();
        assert_eq!(panic.downcast_ref(), Some(&"for the test"));
    }
}
