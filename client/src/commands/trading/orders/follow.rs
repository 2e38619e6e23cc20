//! `bazaar orders --follow`. Resumes the frontend's stream when the connection is lost.

use std::time::Duration;

use anyhow::{Result, bail};
use bazaar_domain::{Position, api::OrderView};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{OrdersArgs, details};
use crate::{
    api::{
        frontend::{Frontend, explained},
        retry::is_retryable,
        sse::{Event, Parser},
    },
    context::Context,
    output::{
        Printer,
        exit::Failure,
        terminal::{Format, print_hint, print_line, print_note, until_interrupted},
    },
};

/// Reconnects if the stream is silent for this long. The server sends comments more often.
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

/// Runs until standard output is closed, `--limit` is reached, or a signal arrives.
pub(super) async fn run(context: &Context, args: &OrdersArgs) -> Result<()> {
    let frontend = &context.frontend;
    let position = match args.after.clone() {
        Some(after) => after,
        None => {
            let number = frontend.newest_order().await.map_err(|failure| explained(frontend, &failure))?;
            // After the reads, because they wait for a leader and this request does not.
            Position { number, cluster: frontend.cluster_id().await.map(Into::into) }
        }
    };
    let sees_all = frontend.sees_all_orders().await.map_err(|failure| explained(frontend, &failure))?;
    let has_gaps = !sees_all || args.account.is_some();
    print_hint(&format!("waiting for orders after {}; press Ctrl-C to stop", position.number));
    let mut cursor = Cursor { args, printer: context.printer, position, has_gaps, count: 0, is_output_closed: false };
    let result = until_interrupted(follow(frontend, &mut cursor)).await;
    // If the output is closed, nobody knows which order was the last one that its reader has seen.
    if result.is_ok() && context.printer.format == Format::Table && !cursor.is_output_closed {
        print_note(&format!("continue with --after {}", cursor.position));
    }
    result
}

async fn follow(frontend: &Frontend, cursor: &mut Cursor<'_>) -> Result<()> {
    let mut wait = WAIT_FIRST;
    let mut was_connected = false;
    loop {
        let before = cursor.position.number;
        let why = match one_stream(frontend, cursor, &mut was_connected).await {
            Ok(End::Done) => return Ok(()),
            Ok(End::Disconnected(why)) => why,
            Err(Problem::Request(failure)) if was_connected && is_retryable(&failure) => failure.to_string(),
            Err(Problem::Request(failure)) => return Err(explained(frontend, &failure)),
            Err(Problem::Stream(text)) => bail!("{text}; verify the data with: bazaar check"),
        };
        wait = if cursor.position.number > before { WAIT_FIRST } else { (wait * 2).min(WAIT_MAX) };
        print_note(&format!(
            "disconnected after order {} ({why}); reconnecting in {} ms",
            cursor.position.number,
            wait.as_millis()
        ));
        sleep(wait).await;
    }
}

enum Problem {
    Request(Failure),
    /// The server sent invalid events.
    Stream(String),
}

/// Reads one connection to its end.
async fn one_stream(frontend: &Frontend, cursor: &mut Cursor<'_>, was_connected: &mut bool) -> Result<End, Problem> {
    let response = frontend.order_stream(&cursor.position.to_string(), cursor.args.account.as_ref()).await;
    let mut response = response.map_err(Problem::Request)?;
    *was_connected = true;
    let mut parser = Parser::default();
    loop {
        let chunk = match timeout(SILENCE_MAX, response.chunk()).await {
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None)) => return Ok(End::Disconnected("closed by the server".into())),
            Ok(Err(error)) => return Ok(End::Disconnected(Failure::from(error).to_string())),
            Err(_) => {
                return Ok(End::Disconnected(format!("received nothing for {} s", SILENCE_MAX.as_secs())));
            }
        };
        for event in parser.take(&chunk).map_err(Problem::Stream)? {
            let is_new = cursor.take(&event).map_err(Problem::Stream)?;
            if is_new {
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

/// An order in JSON output.
#[derive(Serialize)]
struct OrderLine<'a> {
    #[serde(flatten)]
    order: &'a OrderView,
    /// The value for `--after` that continues after this order.
    position: String,
}

struct Cursor<'a> {
    args: &'a OrdersArgs,
    printer: Printer,
    /// The last order in the stream, after which it is resumed.
    position: Position,
    /// Whether the frontend leaves out the orders of other accounts.
    has_gaps: bool,
    is_output_closed: bool,
    /// The number of printed orders.
    count: u64,
}

impl Cursor<'_> {
    /// Prints the order of an event. Returns whether that was the last one to print.
    fn take(&mut self, event: &Event) -> Result<bool, String> {
        if let Some(Ok(Position { cluster: Some(cluster), .. })) = event.id.as_deref().map(str::parse) {
            self.position.cluster = Some(cluster);
        }
        if event.kind == "reset" {
            let reset: Reset =
                serde_json::from_str(&event.data).map_err(|error| format!("invalid reset event: {error}"))?;
            print_note(&format!("starting again from order 1: {}", reset.message));
            self.position.number = 0;
        }
        if event.kind != "order" {
            return Ok(false);
        }
        let order: OrderView =
            serde_json::from_str(&event.data).map_err(|error| format!("invalid order in the stream: {error}"))?;
        if order.number <= self.position.number || (!self.has_gaps && order.number != self.position.number + 1) {
            return Err(format!("the stream skipped from order {} to order {}", self.position.number, order.number));
        }
        self.position.number = order.number;
        if self.args.stock.is_some_and(|stock| stock != order.name) {
            return Ok(false);
        }
        self.count += 1;
        let followed = OrderLine { order: &order, position: self.position.to_string() };
        self.is_output_closed = !print_line(self.printer.line(&followed, || line(&order)));
        Ok(self.is_output_closed || Some(self.count) == self.args.limit)
    }
}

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
