//! Lets blocking code read an HTTP body.

use std::{
    io::{self, Read},
    pin::pin,
    time::Duration,
};

use anyhow::{Context, Result};
use bazaar_runtime::offload;
use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use tokio::{sync::mpsc, time::timeout};

/// Only a stall times out. The whole body may take much longer.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNKS_WAITING_MAX: usize = 16;

/// Runs `work` on another thread, and feeds it the chunks of `body`. If this future is dropped, `work` sees the end of
/// its input.
pub(crate) async fn consume<E: std::error::Error + Send + Sync + 'static>(
    body: impl Stream<Item = Result<Bytes, E>>,
    work: impl FnOnce(ChunkReader) -> Result<()> + Send + 'static,
) -> Result<()> {
    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
    let receiving = async move {
        let mut body = pin!(body);
        while let Some(chunk) = timeout(CHUNK_TIMEOUT, body.next()).await.context("the transfer has stalled")? {
            let is_wanted = sender.send(chunk?).await.is_ok();
            if !is_wanted {
                break;
            }
        }
        anyhow::Ok(())
    };
    let working = offload(move || work(ChunkReader { receiver, rest: Bytes::new() }));
    let (received, worked) = tokio::join!(receiving, working);
    // A broken transfer also makes the work fail, so report the transfer's error first.
    received.and(worked)
}

/// The bytes of a body, whose chunks an async task passes through a channel.
pub(crate) struct ChunkReader {
    receiver: mpsc::Receiver<Bytes>,
    /// The unread part of the current chunk.
    rest: Bytes,
}

impl Read for ChunkReader {
    /// Blocks until data is available. Returns 0 (EOF) once the channel has closed.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(chunk) = self.receiver.blocking_recv() else { return Ok(0) };
            self.rest = chunk;
        }
        (&mut self.rest).reader().read(buffer)
    }
}
