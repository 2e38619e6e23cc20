//! `bazaar order` and `bazaar orders`: show one order, list orders or events, or follow new ones.
//!
//! This file shows and lists orders. `events` lists the events, and `follow` reads the frontend's stream.
//!
//! Order numbers are unique only within one cluster: after a restore from a backup, the same number can be issued
//! again. So a position is written as `NUMBER@CLUSTER`. For example, `--follow` ends with `continue with --after
//! 41@CLUSTER`. A later run with that value prints order 42 next, or notices that another cluster responds.

mod events;
mod follow;

use std::ops::Range;

use anyhow::{Result, bail};
use bazaar_protocol::{
    ClusterId, ClusterNumber,
    api::{KeyOutcome, OrderView, events::EventView},
    limits::PAGE_ORDERS_MAX,
};
use bazaar_shop::{AccountId, IdempotencyKey, StockName, Timestamp};
use clap::Args;
use serde_json::json;
use stock_bazaar::{Bazaar, types::OrderFilter};

use super::paged::{self, Ending};
use crate::{
    api::{
        frontend::{explained, newest_order},
        pages::read_ahead,
    },
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit, Failure},
        list::table_of,
    },
};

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
  bazaar orders --all --output csv           export all orders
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
    #[arg(long, value_name = "CURSOR", allow_negative_numbers = true, overrides_with = "after")]
    pub after: Option<ClusterNumber>,
    /// Maximum number of orders [default: 20, or unlimited with --follow or --events].
    #[arg(long, value_name = "ORDERS", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Show all orders, from the first or from --after.
    #[arg(long, conflicts_with = "limit")]
    pub all: bool,
    /// Show only orders of this stock.
    #[arg(long, value_name = "NAME")]
    pub stock: Option<StockName>,
    /// Show only orders of this account.
    #[arg(long, value_name = "ID")]
    pub account: Option<AccountId>,
    /// Keep showing new orders until Ctrl-C, and then exit with 0.
    #[arg(long, short)]
    pub follow: bool,
    /// Show all events, including holds and stock changes. Events are numbered separately and listed from the first.
    #[arg(long)]
    pub events: bool,
    /// Start with the first event at this time, such as 2026-03-01T09:30:00Z.
    #[arg(long, value_name = "TIME", requires = "events", conflicts_with = "follow")]
    pub since: Option<Timestamp>,
}

impl OrdersArgs {
    /// Selects the matching orders between two numbers.
    fn filter(&self, after: Option<u64>, before: Option<u64>) -> OrderFilter {
        OrderFilter { name: self.stock, account: self.account.clone(), after, before, newest_first: false }
    }

    /// Says that no order matches.
    fn no_orders(&self) -> String {
        let account = self.account.as_ref().map_or_else(String::new, |id| format!(" in account {id}"));
        let of = self.stock.map_or_else(String::new, |stock| format!(" of {stock}"));
        let after = self.after.as_ref().map_or_else(String::new, |after| format!(" after order {after}"));
        format!("no orders{of}{account}{after}")
    }
}

impl Report for OrderView {
    fn to_text(&self, _colour: bool) -> String {
        table_of(self)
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
pub async fn run(context: &Context, mut args: OrdersArgs) -> Result<()> {
    if args.follow {
        args.after = args.after.or(args.all.then_some(ClusterNumber { number: 0, cluster: None }));
        return match args.events {
            true => follow::run::<EventView>(context, &args).await,
            false => follow::run::<OrderView>(context, &args).await,
        };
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
    if args.events {
        events::list(context, &args, cluster_id.as_ref()).await
    } else {
        list(context, &args, cluster_id.as_ref()).await
    }
}

/// Prints the orders that match `args`, sorted by number. All requests go to this `cluster`.
async fn list(context: &Context, args: &OrdersArgs, cluster: Option<&ClusterId>) -> Result<()> {
    let frontend = context.frontend.of_cluster(cluster);
    let limit = (!args.all).then(|| args.limit.unwrap_or(LIMIT_DEFAULT));
    let (filter, has_earlier) = match (&args.after, limit) {
        (None, Some(count)) => {
            let newest = context.wait_for(find_newest(context, &frontend, args, count)).await;
            let (numbers, has_earlier) = newest.map_err(|failure| explained(&context.frontend, &failure))?;
            (args.filter(Some(numbers.start - 1), Some(numbers.end)), has_earlier)
        }
        (after, _) => (args.filter(after.as_ref().map(|after| after.number), None), false),
    };
    let ending = Ending {
        if_empty: &args.no_orders(),
        fields: &|next_after| json!({"next_after": next_after, "has_earlier": has_earlier, "cluster_id": cluster}),
        advice: &|number| continue_after(number, cluster),
    };
    // The newest orders are limited by their numbers.
    paged::print(context, frontend.list_orders(&filter), limit.filter(|_| args.after.is_some()), ending).await?;
    if has_earlier {
        context.printer.note(&format!("there are earlier orders; raise --limit, or {}", paged::LIST_ALL));
    }
    Ok(())
}

/// Finds the numbers between which the newest `count` matching orders are, and whether earlier ones match too.
async fn find_newest(
    context: &Context,
    frontend: &Bazaar,
    args: &OrdersArgs,
    count: u64,
) -> Result<(Range<u64>, bool), Failure> {
    // Numbers have no gaps, so only a filtered list must be counted.
    let is_unfiltered = args.stock.is_none() && args.account.is_none();
    if count > PAGE_ORDERS_MAX as u64 && is_unfiltered && context.frontend.sees_all_orders().await? {
        let last = newest_order(frontend).await?.map_or(0, |order| order.number);
        return Ok((last.saturating_sub(count) + 1..last + 1, last > count));
    }
    let backwards = frontend.list_orders(&OrderFilter { newest_first: true, ..args.filter(None, None) });
    let mut pages = read_ahead(backwards, count.checked_add(1));
    let mut numbers = 1..1;
    let mut found = 0;
    while let Some(page) = pages.recv().await {
        for order in page?.0 {
            if found == count {
                return Ok((numbers, true));
            }
            numbers = order.number..numbers.end.max(order.number + 1);
            found += 1;
        }
    }
    Ok((numbers, false))
}

/// Says how to list the orders or events after this one.
fn continue_after(number: u64, cluster: Option<&ClusterId>) -> String {
    format!("continue with --after {}", ClusterNumber { number, cluster: cluster.cloned() })
}
