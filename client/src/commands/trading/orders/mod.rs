//! `bazaar order` and `bazaar orders`.

mod follow;

use std::collections::VecDeque;

use anyhow::{Result, bail};
use bazaar_domain::{
    IdempotencyKey, Position, StockName,
    api::{KeyOutcome, OrderView},
    limits::PAGE_ORDERS_MAX,
};
use clap::Args;
use serde::Serialize;

use crate::{
    api::frontend::{Frontend, explained},
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit, Failure},
        table, table_text,
    },
};

/// Upper bound of `--limit`.
const ORDERS_MAX: u64 = 1_000_000;
const LIMIT_DEFAULT: u64 = 20;

const ORDER_EXAMPLES: &str = "\
Examples:
  bazaar order 1
  bazaar order --key my-sale-7        find the order of a trade by its idempotency key
  bazaar order 1 --output json";

const EXAMPLES: &str = "\
Examples:
  bazaar orders                              list the newest 20 orders
  bazaar orders --after 0 --limit 100        list the first 100 orders
  bazaar orders --stock GameStart            list the newest 20 orders of one stock (reads all orders)
  bazaar orders --follow                     show new orders until Ctrl-C
  bazaar orders --follow --after 0 --output json

--follow reconnects after a lost connection, and never skips or repeats an order. To continue in a later run, pass the
last position to --after. It has the form NUMBER@CLUSTER, so that a restore from a backup is noticed. --follow prints it
when it ends, or with JSON output in each order.";

#[derive(Debug, Args)]
#[command(after_help = ORDER_EXAMPLES)]
pub struct OrderArgs {
    /// Number of the order. With NUMBER@CLUSTER, the command fails in any other cluster.
    #[arg(required_unless_present = "key", conflicts_with = "key", allow_negative_numbers = true)]
    pub number: Option<Position>,
    /// Idempotency key of the trade that made the order.
    // The usual name of its variable would configure a replica.
    #[arg(long, env = "BAZAAR_KEY")]
    pub key: Option<IdempotencyKey>,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct OrdersArgs {
    /// Show orders after this NUMBER or NUMBER@CLUSTER [default: the newest orders, or with --follow only new ones].
    #[arg(long, value_name = "POSITION", allow_negative_numbers = true)]
    pub after: Option<Position>,
    /// Maximum number of orders [default: 20, or unlimited with --follow].
    #[arg(long, value_name = "ORDERS", value_parser = clap::value_parser!(u64).range(1..=ORDERS_MAX))]
    pub limit: Option<u64>,
    /// Show only orders of this stock.
    #[arg(long, value_name = "NAME")]
    pub stock: Option<StockName>,
    /// Keep showing new orders until Ctrl-C.
    #[arg(long, short)]
    pub follow: bool,
}

impl OrdersArgs {
    fn wants(&self, order: &OrderView) -> bool {
        self.stock.is_none_or(|stock| stock == order.name)
    }
}

impl Report for OrderView {
    fn to_text(&self, colour: bool) -> String {
        orders_table([self], colour)
    }
}

fn orders_table<'a>(orders: impl IntoIterator<Item = &'a OrderView>, colour: bool) -> String {
    let mut rows =
        table(&["ORDER", "TIME", "NAME", "TYPE", "QUANTITY", "PRICE", "STOCK VERSION", "KEY", "REFERENCE"], colour);
    for order in orders {
        let OrderView { number, time, name, side, quantity, price, stock_version, key, reference, .. } = order;
        rows.add_row([
            number.to_string(),
            time.map_or_else(String::new, |time| time.to_string()),
            name.to_string(),
            side.to_string(),
            quantity.to_string(),
            price.to_string(),
            stock_version.to_string(),
            key.to_string(),
            reference.as_ref().map_or_else(String::new, ToString::to_string),
        ]);
    }
    table_text(&rows)
}

#[derive(Debug, Serialize)]
struct OrdersReport {
    orders: Vec<OrderView>,
    cluster_id: Option<String>,
    #[serde(skip)]
    stock: Option<StockName>,
    #[serde(skip)]
    after: Option<Position>,
}

impl Report for OrdersReport {
    fn to_text(&self, colour: bool) -> String {
        if !self.orders.is_empty() {
            return orders_table(&self.orders, colour);
        }
        let of = self.stock.map_or_else(String::new, |stock| format!(" of {stock}"));
        let after = self.after.as_ref().map_or_else(String::new, |after| format!(" after order {after}"));
        format!("no orders{of}{after}")
    }
}

/// `bazaar order`.
pub async fn show(context: &Context, args: OrderArgs) -> Result<()> {
    let frontend = &context.frontend;
    let response = match (&args.key, args.number) {
        (Some(key), _) => context.wait_for(frontend.by_key(key)).await,
        (None, number) => {
            let Position { number, cluster } = number.expect("the number is required without --key");
            context.wait_for(frontend.of_cluster(cluster).order(number)).await.map(KeyOutcome::Order)
        }
    };
    let no_order = match response.map_err(|failure| explained(frontend, &failure))? {
        KeyOutcome::Order(order) => {
            context.printer.print(&order);
            return Ok(());
        }
        KeyOutcome::Rejected { rejection } => format!("the trade with this key was rejected: {}", rejection.message),
        KeyOutcome::Basket { basket } => format!("this key belongs to basket {}", basket.id),
        KeyOutcome::Listed { .. } => "this key belongs to a change of a stock, not to an order".to_owned(),
    };
    bail!(CliError::new(Exit::Refused, no_order))
}

/// `bazaar orders`.
pub async fn run(context: &Context, args: OrdersArgs) -> Result<()> {
    if args.follow {
        return follow::run(context, &args).await;
    }
    let cluster_id = match args.after.as_ref().and_then(|after| after.cluster.as_deref()) {
        Some(named) => Some(named.to_owned()),
        None => context.frontend.cluster_id().await,
    };
    let orders = read(&context.frontend.of_cluster(cluster_id.as_deref().map(Into::into)), &args).await;
    let orders = orders.map_err(|failure| explained(&context.frontend, &failure))?;
    context.printer.print(&OrdersReport { orders, cluster_id, stock: args.stock, after: args.after });
    Ok(())
}

/// Reads the orders to list.
async fn read(frontend: &Frontend, args: &OrdersArgs) -> Result<Vec<OrderView>, Failure> {
    let limit = usize::try_from(args.limit.unwrap_or(LIMIT_DEFAULT)).unwrap_or(usize::MAX);
    let start = match (&args.after, args.stock) {
        (Some(after), _) => after.number,
        // Order numbers have no gaps, so there is no need to read the earlier orders.
        (None, None) => frontend.newest_order().await?.saturating_sub(limit as u64),
        (None, Some(_)) => 0,
    };
    let (mut found, mut position) = (VecDeque::new(), start);
    loop {
        let page = match args.stock {
            Some(stock) => frontend.orders_of(stock, position, PAGE_ORDERS_MAX).await?,
            None => frontend.orders(position, PAGE_ORDERS_MAX).await?,
        };
        for order in page.data.into_iter().filter(|order| args.wants(order)) {
            found.push_back(order);
            if args.after.is_some() && found.len() == limit {
                return Ok(found.into());
            }
            if found.len() > limit {
                found.pop_front();
            }
        }
        let Some(next) = page.next_after else { return Ok(found.into()) };
        position = next;
    }
}
