//! `bazaar orders --follow`: prints a client library feed and checks it for gaps.

use std::time::Duration;

use anyhow::{Result, bail};
use bazaar_protocol::api::{OrderView, events::EventView};
use serde::{Serialize, de::DeserializeOwned};
use stock_bazaar::{Error, Feed, Start};
use tokio::{sync::watch, time::sleep};

use super::{OrdersArgs, details, events};
use crate::{
    api::frontend::explained,
    commands::operations::status::explain_outage,
    context::Context,
    output::{
        exit::Failure,
        hint,
        terminal::{Format, print_hint, print_line, print_note, until_interrupted},
    },
};

/// The feed tries to reconnect far more often than the user needs to be told how to end an outage.
const EXPLAIN_EVERY: Duration = Duration::from_secs(30);

/// An order or an event in JSON output.
#[derive(Serialize)]
struct Followed<'a, T> {
    #[serde(flatten)]
    item: &'a T,
    /// The `--after` value that resumes after this item.
    cursor: String,
}

/// Prints orders or events as they happen, until stdout is closed, `--limit` is reached, or a signal arrives.
pub(super) async fn run(context: &Context, args: &OrdersArgs) -> Result<()> {
    let frontend = &context.frontend;
    let start = args.after.clone().map_or(Start::Now, Start::After);
    let account = args.account.as_ref();
    let matches = |name| args.stock.is_none_or(|stock| stock == name);
    if args.events {
        let is_wanted =
            |event: &EventView| args.stock.is_none() || event.changes.iter().any(|change| matches(change.name));
        follow(context, args, frontend.stream_events(start, account), is_wanted, events::line).await
    } else {
        follow(context, args, frontend.stream_orders(start, account), |order| matches(order.name), line).await
    }
}

/// Opens a feed and prints the matching items with `line`. Fails if the feed repeats or skips a number.
async fn follow<T: Serialize + DeserializeOwned + Send + 'static>(
    context: &Context,
    args: &OrdersArgs,
    open: impl Future<Output = Result<Feed<T>, Error>>,
    is_wanted: impl Fn(&T) -> bool,
    line: fn(&T) -> String,
) -> Result<()> {
    let explain = |failure: Failure| explained(&context.frontend, &failure);
    let noun = if args.events { "event" } else { "order" };
    // Gaps are expected if the frontend filters out other accounts' orders.
    let has_gaps =
        !context.wait_for(context.frontend.sees_all_orders()).await.map_err(explain)? || args.account.is_some();
    let mut feed = context.wait_for(open).await.map_err(|error| explain(error.into()))?;
    let (disconnected, disconnections) = watch::channel(());
    feed.on_disconnect(move |cursor, why, wait| {
        disconnected.send_replace(());
        let wait_ms = wait.as_millis();
        print_note(&format!("disconnected after {noun} {} ({why}); reconnecting in {wait_ms} ms", cursor.number));
    });
    print_hint(&format!("waiting for {noun}s after {}; press Ctrl-C to stop", feed.cursor().number));
    let mut is_output_closed = false;
    let print = async {
        let mut printed = 0;
        while !is_output_closed && Some(printed) != args.limit {
            let last = feed.cursor().number;
            let item = match feed.next().await {
                Ok(item) => item,
                Err(Error::FeedReset(message)) => {
                    print_note(&format!("starting again from {noun} 1: {message}"));
                    continue;
                }
                Err(error) => return Err(explain(error.into())),
            };
            let number = feed.cursor().number;
            if number <= last || (!has_gaps && number != last + 1) {
                let next = hint::command("check");
                bail!("the stream skipped from {noun} {last} to {noun} {number}; verify the data with: {next}");
            }
            if is_wanted(&item) {
                printed += 1;
                let followed = Followed { item: &item, cursor: feed.cursor().to_string() };
                is_output_closed = !print_line(context.printer.line(&followed, || line(&item)));
            }
        }
        Ok(())
    };
    tokio::select! {
        printed = until_interrupted(print) => printed?,
        () = explain_outages(context, disconnections) => {}
    };
    // If stdout was closed, we cannot know which order its reader saw last, so we suggest no cursor.
    if context.printer.format == Format::Table && !is_output_closed {
        print_note(&format!("continue with --after {}", feed.cursor()));
    }
    Ok(())
}

/// Says how to bring the cluster back, while the feed reports disconnections. Runs as long as the feed exists.
async fn explain_outages(context: &Context, mut disconnections: watch::Receiver<()>) {
    while disconnections.changed().await.is_ok() {
        explain_outage(context).await;
        sleep(EXPLAIN_EVERY).await;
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
