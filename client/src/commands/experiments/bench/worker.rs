//! The threads that send the requests of a benchmark.

use std::{
    cell::RefCell,
    io,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_server::connection::Connection;
use http::header::CONNECTION;
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::mpsc,
    task::spawn_local,
    time::{sleep, sleep_until},
};

use super::{
    generator::{Generator, LoadSpec},
    series::ThreadSecond,
    target::Target,
};
use crate::load::{
    client::{Client, run_client},
    pace::{FAILURE_PAUSE, Pace, Schedule},
    stats::RequestStats,
};

/// One thread of a benchmark. It runs one client per connection on a runtime of its own, and reports their results once
/// per second.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) target: Arc<Target>,
    pub(super) spec: Arc<LoadSpec>,
    /// The numbers of the connections that this thread opens. No two threads have the same number.
    pub(super) connections: Vec<u64>,
    /// When the requests of this thread are due. With `None`, each connection sends a request as soon as it has the
    /// response to the previous one.
    pub(super) schedule: Option<Schedule>,
    /// When the warm-up ends and the measurement begins.
    pub(super) start: Instant,
    pub(super) duration_s: u64,
    pub(super) sender: mpsc::Sender<ThreadSecond>,
}

impl Worker {
    /// Sends requests, and blocks the current thread until the measurement ends or the receiver of the results is
    /// dropped.
    pub(super) fn run(self) -> io::Result<()> {
        let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
        // The clients never end by themselves. They are dropped with the runtime, and so are their requests in flight.
        runtime.block_on(self.measure())
    }

    /// Starts one client task per connection, and reports their results until the measurement ends or is interrupted.
    async fn measure(self) -> io::Result<()> {
        let pace = Rc::new(Pace::new(self.schedule)?);
        let stats = Rc::new(RefCell::new(RequestStats::default()));
        for number in &self.connections {
            let mut client = BenchClient {
                target: Arc::clone(&self.target),
                generator: Generator::new(Arc::clone(&self.spec), *number),
                stats: Rc::clone(&stats),
                connection: None,
            };
            let pace = Rc::clone(&pace);
            spawn_local(async move { run_client(&mut client, &pace).await });
        }
        tokio::select! {
            () = self.report(&stats) => {}
            // The main thread has dropped the receiver, because the command was interrupted. Stop at once, since the
            // process cannot exit before this thread ends.
            () = self.sender.closed() => {}
        }
        Ok(())
    }

    /// Waits for the end of the warm-up. Then sends the results of each second to the main thread, and resets `stats`.
    async fn report(&self, stats: &RefCell<RequestStats>) {
        if self.start > Instant::now() {
            sleep_until(self.start.into()).await;
            // Discard the results of the warm-up. A request that is in flight now will count, with its whole latency.
            stats.take();
        }
        let mut last = Instant::now();
        for second in 1..=self.duration_s {
            sleep_until((self.start + Duration::from_secs(second)).into()).await;
            let elapsed = last.elapsed();
            last += elapsed;
            let part = ThreadSecond { second, elapsed, stats: stats.take() };
            if self.sender.send(part).await.is_err() {
                return;
            }
        }
    }
}

/// A client that sends one request in each turn, over a connection of its own. The client never runs out of turns.
#[derive(Debug)]
struct BenchClient {
    target: Arc<Target>,
    generator: Generator,
    /// The results of the current second, which all clients of the thread share.
    stats: Rc<RefCell<RequestStats>>,
    /// `None` at the start, and after the connection has broken or the server has closed it.
    connection: Option<Connection>,
}

impl Client for BenchClient {
    /// Opens a connection if the client has none, and counts each failed attempt as an error. Always returns true,
    /// because a benchmark client never runs out of turns.
    async fn get_ready(&mut self) -> bool {
        while self.connection.is_none() {
            match self.target.connect().await {
                Ok(connection) => self.connection = Some(connection),
                Err(error) => {
                    self.stats.borrow_mut().fail(error.to_string(), 1);
                    sleep(FAILURE_PAUSE).await;
                }
            }
        }
        true
    }

    /// Sends one request, and records its latency from the time `due`. Returns whether the request fully succeeded.
    async fn take_turn(&mut self, due: Instant) -> bool {
        let mut connection = self.connection.take().expect("get_ready has opened a connection");
        let result = connection.exchange(self.generator.next_request()).await;
        let latency = due.elapsed();
        let mut stats = self.stats.borrow_mut();
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                stats.fail(error.to_string(), 1);
                return false;
            }
        };
        // Keep the connection for the next turn, unless the server has announced that it closes the connection.
        if response.headers().get(CONNECTION).is_none_or(|value| value != "close") {
            self.connection = Some(connection);
        }
        let outcome = self.generator.outcome(response.status().as_u16(), response.body());
        stats.record(latency);
        stats.operations += outcome.operations;
        let Some((kind, count)) = outcome.error else { return true };
        stats.fail(kind, count);
        false
    }
}
