//! `bazaar buy`, `bazaar sell`, `bazaar trade` and `bazaar return`.

use anyhow::Result;
use bazaar_protocol::{
    ClusterId, ClusterNumber, ErrorKind,
    api::{OrderView, TradeBody, baskets::ReturnBody},
    input::numbers,
    text::shell_word,
};
use bazaar_shop::{AccountId, Cents, IdempotencyKey, Quantity, Reference, Side, StockName};
use clap::Args;
use serde::Serialize;
use stock_bazaar::Reply;

use super::change::Changed;
use crate::{
    api::frontend::sentence,
    commands::trading::change::Change,
    context::Context,
    load::latency::{Latencies, REPEATS_MAX, Repeated, timed, with_repeats},
    output::{
        Report,
        exit::CliError,
        hint,
        terminal::{Format, Signals, print_line},
    },
};

/// The examples at the end of a trade command's help. `command` is what the user types between `bazaar` and the stock's
/// name, such as `buy` or `trade buy`.
pub fn examples(command: &str) -> String {
    format!(
        "\
Examples:
  bazaar {command} GameStart 3
  bazaar {command} GameStart 3 --limit-price 16   reject a worse price
  bazaar {command} GameStart 3 --key my-trade-7   safe to retry: trades once
  bazaar {command} GameStart 3 --account ann      trade for this account
  bazaar {command} GameStart 1 -n 100 --output json

If the command ends without a trade's result, even after Ctrl-C, the error includes the key. Retry with that \
--key and without -n: the trade happens at most once."
    )
}

#[derive(Debug, Args)]
pub struct TradeArgs {
    /// Name of the stock.
    pub name: StockName,
    /// Quantity, from 1 to 1000000000.
    #[arg(value_parser = numbers::trade_quantity, allow_negative_numbers = true)]
    pub quantity: Quantity,
    /// Number of sequential trades.
    #[arg(short = 'n', long, value_name = "TIMES", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=REPEATS_MAX))]
    pub repeat: u64,
    /// Idempotency key, 1 to 255 printable ASCII characters. Trades with the same key are applied once [default: a new
    /// key for each trade].
    #[arg(long, value_parser = Change::parse_key)]
    pub key: Option<IdempotencyKey>,
    /// Reject a buy at a higher price, or a sell at a lower one.
    #[arg(long, value_name = "PRICE", value_parser = numbers::price, allow_negative_numbers = true)]
    pub limit_price: Option<Cents>,
    /// Price per unit, overriding the stock's price. Requires a token with the manage scope.
    #[arg(long, value_parser = numbers::price, allow_negative_numbers = true)]
    pub price: Option<Cents>,
    /// Free-form reference for the order, 1 to 64 printable characters.
    #[arg(long, value_name = "TEXT")]
    pub reference: Option<Reference>,
    /// The account that buys or sells. Some stocks require one.
    #[arg(long, value_name = "ID")]
    pub account: Option<AccountId>,
}

const RETURN_EXAMPLES: &str = "\
Examples:
  bazaar return 7                      return all that is left of order 7
  bazaar return 7 --no-restock         refund it without restocking
  bazaar return 7 1 --key refund-12    safe to retry: returns one unit once";

#[derive(Debug, Args)]
#[command(after_help = RETURN_EXAMPLES)]
pub struct ReturnArgs {
    /// Order number. With NUMBER@CLUSTER, the command fails in any other cluster. A restored cluster needs that form.
    #[arg(allow_negative_numbers = true)]
    number: ClusterNumber,
    /// Quantity to return [default: all that has not been returned yet].
    #[arg(value_parser = numbers::trade_quantity, allow_negative_numbers = true)]
    quantity: Option<Quantity>,
    /// Do not restock the units, for example because they are broken.
    #[arg(long)]
    no_restock: bool,
    /// Idempotency key. Returns with the same key are applied once [default: a new key].
    #[arg(long, value_parser = Change::parse_key)]
    key: Option<IdempotencyKey>,
}

/// The result of one or more trades.
#[derive(Debug, Serialize)]
struct TradeReport {
    /// The last order. Its fields are at the top level of the JSON output, where scripts read the key and the price.
    #[serde(flatten)]
    order: OrderView,
    /// The cluster that issued the last order number.
    cluster_id: Option<ClusterId>,
    first: OrderView,
    last: OrderView,
    /// The number of trades that created a new order.
    accepted: u64,
    /// The number of trades that returned an existing order, because their key had been used before.
    replayed: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    repeated: Option<Repeated>,
}

impl Report for TradeReport {
    fn to_text(&self, colour: bool) -> String {
        with_repeats(line(&self.last, self.replayed > 0), self.repeated.as_ref(), colour)
    }
}

/// Describes an order in one line, such as `order 7: bought 3 GameStart at 15.99, key K`. `is_replay` notes that an
/// earlier request created this order.
fn line(order: &OrderView, is_replay: bool) -> String {
    let OrderView { number, name, side, quantity, price, key, .. } = order;
    let done = match side {
        Side::Buy => "bought",
        Side::Sell if order.returns.is_some() => "returned",
        Side::Sell => "sold",
    };
    let note = if is_replay { " (duplicate key; original order shown)" } else { "" };
    let of = order.returns.map_or_else(String::new, |number| format!(" from order {number}"));
    let account = order.account.as_ref().map_or_else(String::new, |account| format!(", account {account}"));
    let restock = if order.restock == Some(false) { ", not restocked" } else { "" };
    format!("order {number}: {done} {quantity} {name}{of} at {price}{restock}{account}, key {key}{note}")
}

/// Runs `bazaar buy`, `sell` or `trade`: makes the trade once or repeatedly, and stops at the first failure.
pub async fn run(context: &Context, side: Side, args: TradeArgs) -> Result<()> {
    let mut latencies = Latencies::default();
    let mut accepted = 0;
    let mut replayed = 0;
    let mut first = None;
    let mut last = None;
    let TradeArgs { name, quantity, repeat, key, limit_price, price, reference, account } = args;
    let body = TradeBody { name, side, quantity, limit_price, price, reference, account };
    let mut signals = Signals::handle()?;
    for left in (0..repeat).rev() {
        let change = Change::new(key.clone());
        let url = context.frontend.choose().await;
        let request = context.frontend.create_order(&change.key, &body);
        let sent = change.send(context.printer, &mut signals, url, request, sentence);
        let Reply { data: order, replayed: was_replay, cluster_id, .. } = match timed(&mut latencies, sent).await {
            Ok(response) => response,
            Err(error) if accepted == 0 => return Err(error.into()),
            Err(error) => return Err(anyhow::Error::new(error).context(format!("after {accepted} accepted trades"))),
        };
        replayed += u64::from(was_replay);
        accepted += u64::from(!was_replay);
        // Print each trade as it happens, except the last one, which the report below prints.
        if left > 0 && context.printer.format == Format::Table {
            print_line(line(&order, was_replay));
        }
        first.get_or_insert_with(|| order.clone());
        last = Some((order, cluster_id, change));
    }
    let (first, (last, cluster_id, change)) = first.zip(last).expect("at least one trade was made");
    let repeated = Repeated::of(&latencies);
    context.printer.print(&TradeReport { order: last.clone(), cluster_id, first, last, accepted, replayed, repeated });
    change.check_printed()
}

impl Report for Changed<'_, OrderView> {
    fn to_text(&self, _colour: bool) -> String {
        line(self.data, self.replayed)
    }
}

/// Runs `bazaar return`: returns all or part of a buy.
pub async fn return_order(context: &Context, args: ReturnArgs) -> Result<()> {
    let change = Change::new(args.key.clone());
    let frontend = context.frontend.of_cluster(args.number.cluster.as_ref());
    // The server restocks by default. So send `restock: false` with `--no-restock`, and otherwise omit the field.
    let body = ReturnBody { quantity: args.quantity, restock: args.no_restock.then_some(false) };
    let request = frontend.return_order(&change.key, args.number.number, &body);
    match change.send_to_frontend(context, request).await {
        Err(error) if error.kind == Some(ErrorKind::WrongCluster) && args.number.cluster.is_none() => {
            Err(ambiguous_number(context, &args, error).await.into())
        }
        sent => change.print(context, &sent?),
    }
}

/// Explains why a restored cluster has refused the bare order number of a return. It shows the order that has this number
/// now, so that the user can tell whether it is the right one.
async fn ambiguous_number(context: &Context, args: &ReturnArgs, refusal: CliError) -> CliError {
    let number = args.number.number;
    let mut message = "nothing was returned: the cluster was restored, and reuses order numbers; ".to_owned();
    match context.wait_for(context.frontend.get_order(number)).await {
        Ok(Reply { data: order, cluster_id: cluster @ Some(_), .. }) => {
            let mut words = format!("return {}", ClusterNumber { number, cluster });
            words.extend(args.quantity.map(|quantity| format!(" {quantity}")));
            words.extend(args.no_restock.then_some(" --no-restock"));
            words.extend(args.key.as_ref().map(|key| format!(" --key={}", shell_word(key.as_str()))));
            let order = line(&order, false);
            message += &format!("this is now {order}; if you mean that order, run: {}", hint::command(words));
        }
        _ => message += &format!("find the order with {}, and return it as NUMBER@CLUSTER", hint::quoted("orders")),
    }
    refusal.refused(message)
}
