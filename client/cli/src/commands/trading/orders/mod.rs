//! `bazaar order` and `bazaar orders`: show one order, list orders or events, or follow new ones.
//!
//! This file shows and lists orders. `events` lists the events, and `follow` reads the frontend's stream.
//!
//! Order numbers are unique only within one cluster: after a restore from a backup, the same number can be issued
//! again. So a position is written as `NUMBER@CLUSTER`. For example, `--follow` ends with `continue with --after
//! 41@CLUSTER`. A later run with that value prints order 42 next, or notices that another cluster responds.

mod events;
mod follow;

use anyhow::{Result, bail};
use bazaar_protocol::{
    ClusterId, ClusterNumber,
    api::{KeyOutcome, OrderView},
};
use bazaar_shop::{AccountId, IdempotencyKey, StockName, Timestamp};
use clap::Args;
use serde::Serialize;

use crate::{
    api::frontend::{explained, find_orders},
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit, Failure},
        or_dash, table,
    },
};

/// Upper bound of `--limit`.
const ORDERS_MAX: u64 = 1_000_000;
const LIMIT_DEFAULT: u64 = 20;

const ORDER_EXAMPLES: &str = "\
Examples:
  bazaar order 1
  bazaar order --key my-sale-7   find an order or basket by idempotency key
  bazaar order 1 --output json";

const EXAMPLES: &str = "\
Examples:
  bazaar orders                              list the newest 20 orders
  bazaar orders --after 0 --limit 100        list the first 100 orders
  bazaar orders --stock GameStart            list the newest 20 for a stock
  bazaar orders --account ann                list the newest 20 for an account
  bazaar orders --follow                     show new orders until Ctrl-C
  bazaar orders --follow --after 0 --output json
  bazaar orders --events --stock GameStart   explain the quantity of a stock

--follow reconnects automatically and never skips or repeats an order. To resume in a later run, pass the last \
cursor to --after. The cursor has the form NUMBER@CLUSTER, so a restore from backup is detected. --follow prints it \
on exit, or with each order in JSON output.";

#[derive(Debug, Args)]
#[command(after_help = ORDER_EXAMPLES)]
pub struct OrderArgs {
    /// Order number. With NUMBER@CLUSTER, the command fails in any other cluster.
    #[arg(required_unless_present = "key", conflicts_with = "key", allow_negative_numbers = true)]
    pub number: Option<ClusterNumber>,
    /// Idempotency key of the trade, return or basket.
    // The default variable name would collide with a replica setting.
    #[arg(long, env = "BAZAAR_KEY")]
    pub key: Option<IdempotencyKey>,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct OrdersArgs {
    /// Show orders after this NUMBER or NUMBER@CLUSTER [default: the newest orders, or with --follow only new ones].
    #[arg(long, value_name = "CURSOR", allow_negative_numbers = true)]
    pub after: Option<ClusterNumber>,
    /// Maximum number of orders [default: 20, or unlimited with --follow or --events].
    #[arg(long, value_name = "ORDERS", value_parser = clap::value_parser!(u64).range(1..=ORDERS_MAX))]
    pub limit: Option<u64>,
    /// Show only orders of this stock.
    #[arg(long, value_name = "NAME")]
    pub stock: Option<StockName>,
    /// Show only orders of this account.
    #[arg(long, value_name = "ID")]
    pub account: Option<AccountId>,
    /// Keep showing new orders until Ctrl-C.
    #[arg(long, short)]
    pub follow: bool,
    /// Show all events, including holds and stock changes. Events are numbered separately and listed from the first,
    /// in one table or JSON document per 100,000.
    #[arg(long)]
    pub events: bool,
    /// Start with the first event at this time, such as 2026-03-01T09:30:00Z.
    #[arg(long, value_name = "TIME", requires = "events", conflicts_with = "follow")]
    pub since: Option<Timestamp>,
}

impl Report for OrderView {
    fn to_text(&self, colour: bool) -> String {
        orders_table(std::slice::from_ref(self), colour)
    }
}

/// The names and values of an order's optional fields.
fn details(order: &OrderView) -> [(&'static str, Option<String>); 4] {
    [
        ("account", order.account.as_ref().map(ToString::to_string)),
        ("basket", order.basket.map(|id| id.to_string())),
        ("returns", order.returns.map(|number| number.to_string())),
        ("returned", order.returned.filter(|units| *units > 0).map(|units| units.to_string())),
    ]
}

/// Formats orders as a table. The columns for accounts, baskets and returns appear only if some order needs them.
fn orders_table(orders: &[OrderView], colour: bool) -> String {
    let mut header = vec!["ORDER", "TIME", "NAME", "TYPE", "QUANTITY", "PRICE", "STOCK VERSION", "KEY"];
    let has_details = orders.iter().flat_map(details).any(|(_, value)| value.is_some());
    if has_details {
        header.extend(["ACCOUNT", "BASKET", "RETURN OF", "RETURNED"]);
    }
    header.push("REFERENCE");
    let mut rows = table(&header, colour);
    for order in orders {
        let OrderView { number, time, name, side, quantity, price, stock_version, key, reference, .. } = order;
        let mut row = vec![
            number.to_string(),
            time.to_string(),
            name.to_string(),
            side.to_string(),
            quantity.to_string(),
            price.to_string(),
            stock_version.to_string(),
            key.to_string(),
        ];
        if has_details {
            row.extend(details(order).map(|(_, value)| or_dash(value)));
        }
        row.push(reference.as_ref().map_or_else(String::new, ToString::to_string));
        rows.add_row(row);
    }
    rows.trim_fmt()
}

/// The report of `bazaar orders`. It keeps the arguments to show the filters if no order matches.
#[derive(Debug, Serialize)]
struct OrdersReport {
    orders: Vec<OrderView>,
    cluster_id: Option<ClusterId>,
    #[serde(skip)]
    args: OrdersArgs,
}

impl Report for OrdersReport {
    fn to_text(&self, colour: bool) -> String {
        if !self.orders.is_empty() {
            return orders_table(&self.orders, colour);
        }
        let account = self.args.account.as_ref().map_or_else(String::new, |id| format!(" in account {id}"));
        let of = self.args.stock.map_or_else(String::new, |stock| format!(" of {stock}"));
        let after = self.args.after.as_ref().map_or_else(String::new, |after| format!(" after order {after}"));
        format!("no orders{of}{account}{after}")
    }
}

/// Runs `bazaar order`: shows the order with a given number, or the outcome of the request with a given key.
pub async fn show(context: &Context, args: OrderArgs) -> Result<()> {
    let frontend = &context.frontend;
    let response = match (&args.key, args.number) {
        (Some(key), _) => context.wait_for(frontend.get_order_by_key(key)).await.map(|reply| reply.data),
        (None, number) => {
            let ClusterNumber { number, cluster } = number.expect("the number is required without --key");
            let order = context.wait_for(frontend.of_cluster(cluster.as_ref()).get_order(number)).await;
            order.map(|reply| KeyOutcome::Order(reply.data))
        }
    };
    let refused = |why: &str| CliError::new(Exit::Refused, why);
    match response.map_err(|failure| explained(frontend, &failure))? {
        KeyOutcome::Order(order) => context.printer.print(&order),
        KeyOutcome::Basket { basket } => context.printer.print(&basket),
        KeyOutcome::Returned(returned) => context.printer.print(&returned),
        KeyOutcome::Rejected { rejection } => {
            bail!(refused(&format!("the trade with this key was rejected: {}", rejection.message)))
        }
        KeyOutcome::Listed { .. } => bail!(refused("this key belongs to a stock change, not to an order")),
    }
    Ok(())
}

/// Runs `bazaar orders`: lists orders or events, or follows new ones.
pub async fn run(context: &Context, args: OrdersArgs) -> Result<()> {
    if args.follow {
        return follow::run(context, &args).await;
    }
    // Pin all requests to one cluster so that the pages cannot straddle a restore.
    let cluster_id = match args.after.as_ref().and_then(|after| after.cluster.as_ref()) {
        Some(named) => Some(named.to_owned()),
        None => match context.wait_for(context.frontend.get_leader()).await.map_err(Failure::from) {
            // The frontend hangs, and the next request would wait just as long.
            Err(failure @ Failure::Timeout) => return Err(explained(&context.frontend, &failure)),
            leader => leader.ok().and_then(|leader| leader.data.cluster_id),
        },
    };
    let frontend = context.frontend.of_cluster(cluster_id.as_ref());
    if args.events {
        return events::list(context, &frontend, &args, cluster_id).await;
    }
    let after = args.after.as_ref().map(|after| after.number);
    let limit = args.limit.unwrap_or(LIMIT_DEFAULT) as usize;
    let orders = context.wait_for(find_orders(&frontend, args.stock, args.account.clone(), after, limit)).await;
    let orders = orders.map_err(|failure| explained(&context.frontend, &failure))?;
    context.printer.print(&OrdersReport { orders, cluster_id, args });
    Ok(())
}
