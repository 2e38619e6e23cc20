//! A client that does not use the cluster. It shows how fast the machine is, which on a shared host can change by a
//! factor of two within seconds.

use std::{
    io,
    os::unix::net,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use anyhow::Result;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    task::JoinSet,
    time::sleep,
};

use super::clients::LOOKUP_PAUSE;

/// Exchanges bytes with a thread that echoes them, at the pace of a client that looks up stocks. Dropping it ends both.
#[derive(Debug)]
pub(super) struct Control {
    rounds: Arc<AtomicU64>,
    _client: JoinSet<io::Result<()>>,
}

impl Control {
    pub(super) fn start() -> Result<Self> {
        let (near, far) = net::UnixStream::pair()?;
        thread::spawn(move || io::copy(&mut &far, &mut &far));
        near.set_nonblocking(true)?;
        let rounds = Arc::default();
        let mut client = JoinSet::new();
        client.spawn(exchange(UnixStream::from_std(near)?, Arc::clone(&rounds)));
        Ok(Self { rounds, _client: client })
    }

    pub(super) fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }
}

async fn exchange(mut stream: UnixStream, rounds: Arc<AtomicU64>) -> io::Result<()> {
    loop {
        // Twice, because an HTTP request also passes through the task of its connection.
        for _ in 0..2 {
            stream.write_u8(0).await?;
            stream.read_u8().await?;
        }
        rounds.fetch_add(1, Ordering::Relaxed);
        sleep(LOOKUP_PAUSE).await;
    }
}
