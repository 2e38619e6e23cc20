//! `bazaar orders --follow`. Resumes the frontend's stream when the connection is lost.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bazaar_protocol::{
    ClusterNumber,
    api::{OrderView, events::EventView},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{OrdersArgs, details, events};
use crate::{
    api::{
        frontend::{Frontend, explained},
        retry::is_retryable,
        sse::{Parser, SseMessage},
    },
    context::Context,
    output::{
        Printer, advice,
        exit::Failure,
        terminal::{Format, print_hint, print_line, print_note, until_interrupted},
    },
};

/// The command reconnects if it receives nothing for this long. A healthy server sends keep-alive comments more often.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Wait before the first attempt to reconnect. Doubles with every failure.
const WAIT_FIRST: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(5);

/// How a stream ended.
enum End {
    /// The connection was lost, for this reason.
    Disconnected(String),
    /// Standard output was closed, or `--limit` is reached.
    Done,
}

/// Prints orders or events as they happen, until standard output is closed, `--limit` is reached, or a signal arrives.
pub(super) async fn run(context: &Context, args: &OrdersArgs) -> Result<()> {
    let frontend = &context.frontend;
    let cursor = match args.after.clone() {
        Some(after) => after,
        None if args.events => end_of_feed(frontend).await.map_err(|failure| explained(frontend, &failure))?,
        None => {
            let number = frontend.newest_order().await.map_err(|failure| explained(frontend, &failure))?;
            // Ask for the cluster's id only now. The read above waits for a leader, whereas this request would return
            // no id during an election.
            ClusterNumber { number, cluster: frontend.cluster_id().await.map(Into::into) }
        }
    };
    let sees_all = frontend.sees_all_orders().await.map_err(|failure| explained(frontend, &failure))?;
    let has_gaps = !sees_all || args.account.is_some();
    print_hint(&format!("waiting for {}s after {}; press Ctrl-C to stop", noun(args), cursor.number));
    let mut stream =
        StreamPrinter { args, printer: context.printer, cursor, has_gaps, count: 0, is_output_closed: false };
    let result = until_interrupted(follow(frontend, &mut stream)).await;
    // If standard output was closed, we cannot know which order its reader saw last, so we suggest no cursor.
    if result.is_ok() && context.printer.format == Format::Table && !stream.is_output_closed {
        print_note(&format!("continue with --after {}", stream.cursor));
    }
    result
}

/// The word for the items of the stream, for messages and URLs.
fn noun(args: &OrdersArgs) -> &'static str {
    if args.events { "event" } else { "order" }
}

/// Finds the number of the newest event. A stream without a cursor first says where it starts, so this opens one and
/// reads only that position.
async fn end_of_feed(frontend: &Frontend) -> Result<ClusterNumber, Failure> {
    // Open the stream without a cursor and without a filter by account.
    let mut response = frontend.stream("events", None, None).await?;
    let mut parser = Parser::default();
    while let Some(chunk) = timeout(SILENCE_MAX, response.chunk()).await.map_err(|_| Failure::Timeout)?? {
        let events = parser.take(&chunk).map_err(|error| Failure::Broken(error.to_string()))?;
        if let Some(cursor) = events.iter().find_map(|event| event.id.as_deref()?.parse().ok()) {
            return Ok(cursor);
        }
    }
    Err(Failure::Broken("the stream ended before it began".into()))
}

/// Reads the stream, and reconnects with growing pauses whenever the connection is lost. If the very first connection
/// fails, the command fails, because the URL may be wrong.
async fn follow(frontend: &Frontend, stream: &mut StreamPrinter<'_>) -> Result<()> {
    let mut wait = WAIT_FIRST;
    let mut was_connected = false;
    loop {
        let before = stream.cursor.number;
        let why = match one_stream(frontend, stream, &mut was_connected).await {
            Ok(End::Done) => return Ok(()),
            Ok(End::Disconnected(why)) => why,
            Err(Problem::Request(failure)) if was_connected && is_retryable(&failure) => failure.to_string(),
            Err(Problem::Request(failure)) => return Err(explained(frontend, &failure)),
            Err(Problem::Stream(error)) => bail!("{error:#}; verify the data with: {}", advice::command("check")),
        };
        // Go back to the shortest pause if this connection has delivered something. Otherwise double the pause.
        wait = if stream.cursor.number > before { WAIT_FIRST } else { (wait * 2).min(WAIT_MAX) };
        print_note(&format!(
            "disconnected after {} {} ({why}); reconnecting in {} ms",
            noun(stream.args),
            stream.cursor.number,
            wait.as_millis()
        ));
        sleep(wait).await;
    }
}

/// Why a stream could not be read.
enum Problem {
    /// The request that opens the stream has failed.
    Request(Failure),
    /// The server sent invalid events.
    Stream(anyhow::Error),
}

/// Opens the stream at the current cursor, and prints its items until the connection ends or the command is done. Sets
/// `was_connected` as soon as the stream is open.
async fn one_stream(
    frontend: &Frontend,
    stream: &mut StreamPrinter<'_>,
    was_connected: &mut bool,
) -> Result<End, Problem> {
    let items = format!("{}s", noun(stream.args));
    let response = frontend.stream(&items, Some(&stream.cursor.to_string()), stream.args.account.as_ref()).await;
    let mut response = response.map_err(Problem::Request)?;
    *was_connected = true;
    let mut parser = Parser::default();
    loop {
        // The outer result says whether the timeout has passed, and the inner one whether the connection has failed. A
        // chunk of `None` is the end of the response.
        let chunk = match timeout(SILENCE_MAX, response.chunk()).await {
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None)) => return Ok(End::Disconnected("closed by the server".into())),
            Ok(Err(error)) => return Ok(End::Disconnected(Failure::from(error).to_string())),
            Err(_) => {
                return Ok(End::Disconnected(format!("received nothing for {} s", SILENCE_MAX.as_secs())));
            }
        };
        for event in parser.take(&chunk).map_err(Problem::Stream)? {
            let is_last = stream.take(&event).map_err(Problem::Stream)?;
            if is_last {
                return Ok(End::Done);
            }
        }
    }
}

/// The event `reset`: the frontend now belongs to another cluster.
#[derive(Deserialize)]
struct Reset {
    message: String,
}

/// An order or an event in JSON output.
#[derive(Serialize)]
struct Followed<'a, T> {
    #[serde(flatten)]
    item: &'a T,
    /// The value to pass to `--after` in order to continue after this item.
    cursor: String,
}

/// Prints the items of a stream, and remembers how far it has come, so that a new connection can continue there.
struct StreamPrinter<'a> {
    args: &'a OrdersArgs,
    printer: Printer,
    /// The last order or event that was received. A new connection continues after it.
    cursor: ClusterNumber,
    /// Whether numbers may be missing, because the frontend leaves out the orders of other accounts.
    has_gaps: bool,
    is_output_closed: bool,
    /// The number of orders or events printed so far.
    count: u64,
}

impl StreamPrinter<'_> {
    /// Handles one message of the stream, and prints its order or event if that matches the filter. Returns `true` if
    /// the command is done.
    fn take(&mut self, event: &SseMessage) -> Result<bool> {
        // If the id of the message names a cluster, remember that cluster for the next connection.
        if let Some(Ok(ClusterNumber { cluster: Some(cluster), .. })) = event.id.as_deref().map(str::parse) {
            self.cursor.cluster = Some(cluster);
        }
        if event.kind == "reset" {
            let reset: Reset = serde_json::from_str(&event.data).context("invalid reset event")?;
            print_note(&format!("starting again from {} 1: {}", noun(self.args), reset.message));
            self.cursor.number = 0;
        }
        let invalid = |error| anyhow!("invalid {} in the stream: {error}", noun(self.args));
        let stock = self.args.stock;
        match event.kind.as_str() {
            "start" | "reset" => Ok(false),
            _ if self.args.events => {
                let event: EventView = serde_json::from_str(&event.data).map_err(invalid)?;
                let is_wanted = stock.is_none_or(|stock| event.changes.iter().any(|change| change.name == stock));
                self.advance(event.number, is_wanted.then_some(&event), events::line)
            }
            "order" => {
                let order: OrderView = serde_json::from_str(&event.data).map_err(invalid)?;
                self.advance(order.number, Some(&order).filter(|_| stock.is_none_or(|stock| stock == order.name)), line)
            }
            _ => Ok(false),
        }
    }

    /// Moves the cursor to `number`, and prints `wanted` unless the filter has made it `None`. Fails if the stream has
    /// repeated or skipped a number. Returns `true` if `--limit` is reached or standard output is closed.
    fn advance<T: Serialize>(&mut self, number: u64, wanted: Option<&T>, line: fn(&T) -> String) -> Result<bool> {
        let last = self.cursor.number;
        if number <= last || (!self.has_gaps && number != last + 1) {
            let noun = noun(self.args);
            bail!("the stream skipped from {noun} {last} to {noun} {number}");
        }
        self.cursor.number = number;
        let Some(item) = wanted else { return Ok(false) };
        self.count += 1;
        let followed = Followed { item, cursor: self.cursor.to_string() };
        self.is_output_closed = !print_line(self.printer.line(&followed, || line(item)));
        Ok(self.is_output_closed || Some(self.count) == self.args.limit)
    }
}

/// Formats an order as one line of `bazaar orders --follow`.
fn line(order: &OrderView) -> String {
    let OrderView { number, name, side, quantity, price, stock_version, key, .. } = order;
    let details: String =
        details(order).into_iter().filter_map(|(field, value)| Some(format!("  {field} {}", value?))).collect();
    format!(
        "{number:>9}  {side:<4}  {quantity:>10}  {name:<16}  {price:>10}  version {stock_version}  {key}{details}",
        side = side.as_str(),
        quantity = quantity.get(),
        name = name.as_str(),
        price = price.to_string()
    )
}
