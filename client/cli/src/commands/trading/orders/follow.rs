//! `bazaar orders --follow`: prints a client library feed and checks it for gaps.
//!
//! A long backlog is read in pages first. That is faster, and the leader's index then skips the other stocks.

use std::time::Duration;

use anyhow::{Result, bail};
use bazaar_bulk::format::{Item, Json};
use bazaar_protocol::{
    ClusterNumber,
    api::{OrderView, cluster_number::is_own},
    limits::PAGE_ORDERS_MAX,
};
use bazaar_shop::{AccountId, StockName};
use futures::FutureExt;
use serde::de::DeserializeOwned;
use stock_bazaar::{Bazaar, Error, Feed, Pages, Start};
use tokio::{sync::watch, time::sleep};

use super::OrdersArgs;
use crate::{
    api::{frontend::explained, pages::read_ahead},
    commands::operations::status::explain_outage,
    context::Context,
    output::{
        exit::Failure,
        hint,
        list::List,
        terminal::{print_hint, print_note, until_interrupted},
    },
};

/// The feed tries to reconnect far more often than the user needs to be told how to end an outage.
const EXPLAIN_EVERY: Duration = Duration::from_secs(30);
/// Once it has started, the command outlasts any outage.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);
/// The output is flushed whenever the feed has to wait, and after this many items.
const FLUSH_EVERY: u64 = 256;

/// An order or an event.
pub(super) trait Followed: Item + DeserializeOwned + Send + 'static {
    /// Opens the feed.
    async fn feed(bazaar: &Bazaar, start: Start, account: Option<&AccountId>) -> Result<Feed<Self>, Error>;

    /// Lists the items that match `args` and follow the number `after`.
    fn pages(bazaar: &Bazaar, args: &OrdersArgs, after: u64) -> Pages<Self, u64>;

    /// Removes from an item of a page what the feed does not have.
    fn into_streamed(self) -> Self {
        self
    }

    fn number(&self) -> u64;

    /// Whether the item changes this stock.
    fn concerns(&self, stock: StockName) -> bool;

    /// The item as one line of text.
    fn line(&self) -> String;
}

/// The state of the command.
struct Follower<'a, T> {
    context: &'a Context,
    args: &'a OrdersArgs,
    list: List<T>,
    /// All matching items up to this one have been printed.
    cursor: ClusterNumber,
    printed: u64,
    /// Whether the frontend leaves out the items of other accounts.
    has_gaps: bool,
    is_output_closed: bool,
    disconnected: watch::Sender<()>,
}

/// Prints orders or events as they happen, until stdout is closed, `--limit` is reached, or a signal arrives.
pub(super) async fn run<T: Followed>(context: &Context, args: &OrdersArgs) -> Result<()> {
    let explain = |failure: Failure| explained(&context.frontend, &failure);
    let has_gaps =
        !context.wait_for(context.frontend.sees_all_orders()).await.map_err(explain)? || args.account.is_some();
    let new = context.wait_for(T::feed(&context.frontend, Start::Now, args.account.as_ref())).await;
    let new = new.map_err(|error| explain(error.into()))?;
    let end = new.cursor().clone();
    let cursor = args.after.clone().unwrap_or_else(|| end.clone());
    let new = args.after.is_none().then_some(new);
    print_hint(&format!("waiting for {}s after {}; press Ctrl-C to stop", T::NOUN, cursor.number));
    let (disconnected, disconnections) = watch::channel(());
    let list = List::new(context.printer);
    let mut follower =
        Follower { context, args, list, cursor, printed: 0, has_gaps, is_output_closed: false, disconnected };
    let print = async {
        follower.catch_up(end).await?;
        follower.stream(new).await
    };
    let result = tokio::select! {
        result = until_interrupted(print) => result,
        () = explain_outages(context, disconnections) => Ok(()),
    };
    follower.flush();
    // If stdout was closed, we cannot know which order its reader saw last, so we suggest no cursor.
    if result.is_ok() && !follower.is_output_closed {
        context.printer.note(&format!("continue with --after {}", follower.cursor));
    }
    result
}

impl<T: Followed> Follower<'_, T> {
    /// If the cursor is far before the `end` of the feed, prints the items up to there from pages. Leaves all trouble to
    /// the feed, which reconnects and notices a restore.
    async fn catch_up(&mut self, end: ClusterNumber) -> Result<()> {
        let ClusterNumber { number: after, cluster: named } = &self.cursor;
        let is_same_history = (*after == 0 && named.is_none()) || is_own(named.as_ref(), end.cluster.as_ref());
        if !is_same_history || end.number.saturating_sub(*after) <= PAGE_ORDERS_MAX as u64 {
            return Ok(());
        }
        let frontend = self.context.frontend.of_cluster(end.cluster.as_ref());
        let mut pages = read_ahead(T::pages(&frontend, self.args, *after), self.args.limit);
        self.cursor.cluster = end.cluster;
        while !self.is_done()
            && let Some(page) = pages.recv().await
        {
            let (items, next) = match page {
                Ok(page) => page,
                Err(why) => {
                    report_disconnect::<T>(&self.disconnected, &self.cursor, &why, Duration::ZERO);
                    break;
                }
            };
            for item in items {
                self.advance(item.number(), self.has_gaps || self.args.stock.is_some())?;
                self.print(&item.into_streamed());
            }
            self.flush();
            // A page also covers the items that its filter has left out.
            self.cursor.number = self.cursor.number.max(next.unwrap_or(end.number));
        }
        Ok(())
    }

    /// Prints the items of `feed`, or else of a new feed that starts at the cursor.
    async fn stream(&mut self, feed: Option<Feed<T>>) -> Result<()> {
        if self.is_done() {
            return Ok(());
        }
        let frontend = &self.context.frontend;
        let mut feed = match feed {
            Some(feed) => feed,
            None => {
                T::feed(&frontend.retry_for(FOREVER), Start::After(self.cursor.clone()), self.args.account.as_ref())
                    .await
                    .map_err(|error| explained(frontend, &error))?
            }
        };
        let disconnected = self.disconnected.clone();
        feed.on_disconnect(move |cursor, why, wait| report_disconnect::<T>(&disconnected, cursor, why, wait));
        while !self.is_done() {
            let next = match feed.next().now_or_never() {
                Some(next) => next,
                None if self.flush() => feed.next().await,
                None => break,
            };
            match next {
                Ok(item) => {
                    self.advance(feed.cursor().number, self.has_gaps)?;
                    self.cursor.cluster.clone_from(&feed.cursor().cluster);
                    if self.args.stock.is_none_or(|stock| item.concerns(stock)) {
                        self.print(&item);
                    }
                }
                Err(Error::FeedReset(message)) => {
                    self.flush();
                    self.cursor = feed.cursor().clone();
                    print_note(&format!("starting again from {} 1: {message}", T::NOUN));
                }
                Err(error) => return Err(explained(frontend, &error)),
            }
        }
        Ok(())
    }

    /// Moves the cursor to the next item. Fails if that repeats a number, or skips one although it may not.
    fn advance(&mut self, number: u64, may_skip: bool) -> Result<()> {
        let last = self.cursor.number;
        if number <= last || (!may_skip && number != last + 1) {
            let noun = T::NOUN;
            let next = hint::command("check");
            bail!("the stream skipped from {noun} {last} to {noun} {number}; verify the data with: {next}");
        }
        self.cursor.number = number;
        Ok(())
    }

    /// Prints the item at the cursor.
    fn print(&mut self, item: &T) {
        self.list.add_line(item, |out| item.json(Json::WithCursor(out, &self.cursor)), || item.line());
        self.printed += 1;
        if self.printed.is_multiple_of(FLUSH_EVERY) {
            self.flush();
        }
    }

    /// Returns `false` if stdout is closed.
    fn flush(&mut self) -> bool {
        self.is_output_closed = self.is_output_closed || !self.list.flush();
        !self.is_output_closed
    }

    fn is_done(&self) -> bool {
        self.is_output_closed || Some(self.printed) == self.args.limit
    }
}

/// Tells the user and [`explain_outages`] that the connection is lost.
fn report_disconnect<T: Item>(disconnected: &watch::Sender<()>, cursor: &ClusterNumber, why: &Failure, wait: Duration) {
    disconnected.send_replace(());
    let noun = T::NOUN;
    let wait_ms = wait.as_millis();
    print_note(&format!("disconnected after {noun} {} ({why}); reconnecting in {wait_ms} ms", cursor.number));
}

/// Says how to bring the cluster back, while the feed reports disconnections. Runs as long as the feed exists.
async fn explain_outages(context: &Context, mut disconnections: watch::Receiver<()>) {
    while disconnections.changed().await.is_ok() {
        explain_outage(context).await;
        sleep(EXPLAIN_EVERY).await;
    }
}

impl Followed for OrderView {
    async fn feed(bazaar: &Bazaar, start: Start, account: Option<&AccountId>) -> Result<Feed<Self>, Error> {
        bazaar.stream_orders(start, account).await
    }

    fn pages(bazaar: &Bazaar, args: &OrdersArgs, after: u64) -> Pages<Self, u64> {
        bazaar.list_orders(&args.filter(Some(after), None))
    }

    fn into_streamed(self) -> Self {
        Self { returned: None, ..self }
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn concerns(&self, stock: StockName) -> bool {
        self.name == stock
    }

    fn line(&self) -> String {
        let Self { number, name, side, quantity, price, stock_version, key, account, basket, returns, .. } = self;
        let mut line = format!(
            "{number:>9}  {side:<4}  {quantity:>10}  {name:<16}  {price:>10}  version {stock_version}  {key}",
            side = side.as_str(),
            quantity = quantity.get(),
            name = name.as_str(),
            price = price.to_string()
        );
        line.extend(account.iter().flat_map(|id| ["  account ", id.as_str()]));
        line.extend(basket.map(|id| format!("  basket {id}")));
        line.extend(returns.map(|number| format!("  returns {number}")));
        line
    }
}
