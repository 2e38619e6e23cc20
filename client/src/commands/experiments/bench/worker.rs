//! A client thread with its own runtime and connections. It reports its results once per second.

use std::{
    cell::RefCell,
    io,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_server::{CallError, connection::Connection};
use http::header::CONNECTION;
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::mpsc,
    task::spawn_local,
    time::{sleep, sleep_until},
};

use super::{
    generator::{Generator, LoadSpec},
    pace::{Pace, Schedule},
    series::ThreadSecond,
    tally::Tally,
    target::Target,
};

/// Wait after an error, so that connections do not busy-loop while the server is down.
const ERROR_PAUSE: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Worker {
    pub target: Arc<Target>,
    pub spec: Arc<LoadSpec>,
    /// Numbers of the connections of this thread.
    pub connections: Vec<u64>,
    /// `None` for a closed loop.
    pub schedule: Option<Schedule>,
    /// When the warm-up ends.
    pub start: Instant,
    pub duration_s: u64,
    pub sender: mpsc::Sender<ThreadSecond>,
}

impl Worker {
    /// Blocks the current thread until the measurement ends.
    pub fn run(self) -> io::Result<()> {
        let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
        // Requests without a response at the end are dropped with the runtime.
        runtime.block_on(self.measure())
    }

    async fn measure(self) -> io::Result<()> {
        let pace = Rc::new(Pace::new(self.schedule)?);
        let tally = Rc::new(RefCell::new(Tally::default()));
        for number in &self.connections {
            let client = Client {
                target: Arc::clone(&self.target),
                generator: Generator::new(Arc::clone(&self.spec), *number),
                pace: Rc::clone(&pace),
                tally: Rc::clone(&tally),
                connection: None,
            };
            spawn_local(client.run());
        }
        tokio::select! {
            () = self.report(&tally) => {}
            // The command was interrupted, and the process cannot exit before this thread ends.
            () = self.sender.closed() => {}
        }
        Ok(())
    }

    async fn report(&self, tally: &RefCell<Tally>) {
        if self.start > Instant::now() {
            sleep_until(self.start.into()).await;
            // Responses during the warm-up do not count. Requests that are still open do, with their whole latency.
            tally.take();
        }
        let mut last = Instant::now();
        for second in 1..=self.duration_s {
            sleep_until((self.start + SECOND * u32::try_from(second).expect("a day has fewer seconds")).into()).await;
            let elapsed = last.elapsed();
            last += elapsed;
            let part = ThreadSecond { second, elapsed, tally: tally.take() };
            let sent = self.sender.send(part).await;
            if sent.is_err() {
                return;
            }
        }
    }
}

/// One connection, which is reopened after errors.
#[derive(Debug)]
struct Client {
    target: Arc<Target>,
    generator: Generator,
    pace: Rc<Pace>,
    tally: Rc<RefCell<Tally>>,
    connection: Option<Connection>,
}

impl Client {
    /// Sends requests until it is dropped.
    async fn run(mut self) {
        loop {
            match self.connection.take() {
                Some(connection) => self.send(connection).await,
                None => self.connect().await,
            }
        }
    }

    async fn connect(&mut self) {
        match self.target.connect().await {
            Ok(connection) => self.connection = Some(connection),
            Err(error) => {
                self.fail(&error);
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    async fn send(&mut self, mut connection: Connection) {
        let start = self.pace.next_start().await;
        let succeeded = match connection.exchange(self.generator.next_request()).await {
            Ok(response) => {
                let latency = start.elapsed();
                let outcome = self.generator.outcome(response.status().as_u16(), response.body());
                let succeeded = outcome.error.is_none();
                let keep_alive = response.headers().get(CONNECTION).is_none_or(|value| value != "close");
                self.tally.borrow_mut().count(outcome, latency);
                if keep_alive {
                    self.connection = Some(connection);
                }
                succeeded
            }
            Err(error) => {
                self.fail(&error);
                false
            }
        };
        if !succeeded && self.pace.pauses_after_errors() {
            sleep(ERROR_PAUSE).await;
        }
    }

    fn fail(&self, error: &CallError) {
        self.tally.borrow_mut().error(error.to_string(), 1);
    }
}
