//! `bazaar query`, also called `bazaar lookup`.

use anyhow::Result;
use bazaar_protocol::api::StockView;
use bazaar_shop::StockName;
use clap::Args;
use serde::Serialize;
use stock_bazaar::Reply;

use crate::{
    api::frontend::{CacheCounts, explained},
    context::Context,
    load::latency::{Latencies, REPEATS_MAX, Repeated, timed, with_repeats},
    output::{
        Report,
        exit::{CliError, Failure},
        list::table_of,
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar query GameStart
  bazaar query GameStart -n 1000        repeat the lookup and show latencies
  bazaar query GameStart --stale        accept a stale value while leaderless
  bazaar query GameStart --output json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct QueryArgs {
    /// Name of the stock.
    pub name: StockName,
    /// Number of sequential lookups.
    #[arg(short = 'n', long, value_name = "TIMES", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=REPEATS_MAX))]
    pub repeat: u64,
    /// Accept a possibly stale value if no current one is available.
    #[arg(long)]
    pub stale: bool,
}

/// The report of `bazaar query`: the stock from the last lookup, and statistics over all lookups.
#[derive(Debug, Serialize)]
struct QueryReport {
    stock: StockView,
    cache: CacheCounts,
    /// Whether the values in the last response may be stale.
    stale: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    repeated: Option<Repeated>,
}

impl Report for QueryReport {
    fn to_text(&self, colour: bool) -> String {
        let note = if self.stale { "\nthese values may be stale" } else { "" };
        let text = with_repeats(table_of(&self.stock) + note, self.repeated.as_ref(), colour);
        match &self.repeated {
            Some(Repeated { count, .. }) => {
                format!("{text}\n{} of {count} responses came from the cache", self.cache.hit)
            }
            None => text,
        }
    }
}

/// Runs `bazaar query`: looks up a stock once or repeatedly, and prints the last response.
pub async fn run(context: &Context, args: QueryArgs) -> Result<()> {
    let mut latencies = Latencies::default();
    let mut cache = CacheCounts::default();
    let mut newest = None;
    let frontend = if args.stale { &context.frontend.accept_stale() } else { &*context.frontend };
    for _ in 0..args.repeat {
        let response = timed(&mut latencies, context.wait_for(frontend.get_stock(args.name))).await;
        let lookup = response.map_err(Failure::from).map_err(|failure| match &failure {
            Failure::Api(error) if error.stale_available => {
                let message = "no current value is available; add --stale to accept an old one";
                CliError::caused_by(&failure, message).into()
            }
            _ => explained(&context.frontend, &failure),
        })?;
        cache.count(lookup.cache);
        newest = Some(lookup);
    }
    let Reply { data: stock, stale, .. } = newest.expect("at least one lookup was made");
    context.printer.print(&QueryReport { stock, cache, stale, repeated: Repeated::of(&latencies) });
    Ok(())
}
