//! `bazaar stocks`: lists the stocks, and changes them through the catalog.

mod import;

use std::path::PathBuf;

use anyhow::Result;
use bazaar_domain::{
    Cents, IdempotencyKey, Listing, ListingChange, StockName, api::StockView, limits::STOCK_QUANTITY_MAX,
};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    api::{
        admin::change_stock,
        frontend::{explained, sentence},
    },
    commands::trading::change::Change,
    context::Context,
    output::{
        Report,
        exit::{CliError, Failure},
        table, table_text,
        terminal::Signals,
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar stocks
  bazaar stocks add NewCo --price 9.99 --quantity 500
  bazaar stocks reprice NewCo 10.49
  bazaar stocks restock NewCo 100
  bazaar stocks remove NewCo
  bazaar stocks import stocks.csv

Changes go to the catalog, at its address in the configuration. With TLS they need the operator's certificate, and if
tokens are required, one with the scope admin.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct StocksArgs {
    #[command(subcommand)]
    command: Option<StocksCommand>,
}

#[derive(Debug, Subcommand)]
enum StocksCommand {
    /// List all stocks. This is the default.
    #[command(after_help = "Examples:\n  bazaar stocks list")]
    List,
    /// Add a stock.
    #[command(after_help = "Examples:\n  bazaar stocks add NewCo --price 9.99 --quantity 500\n  \
                            bazaar stocks add NewCo --price 9.99 --quantity 500 --max-quantity 1000")]
    Add {
        /// Name of the stock: 1 to 32 letters, digits, '.', '_' or '-'.
        name: StockName,
        /// Price per unit, with at most two decimals.
        #[arg(long, allow_negative_numbers = true)]
        price: Cents,
        /// Quantity that clients can buy.
        #[arg(long, value_parser = clap::value_parser!(u64).range(..=STOCK_QUANTITY_MAX))]
        quantity: u64,
        /// Sells that would raise the quantity above this are rejected [default: no maximum].
        #[arg(long, value_name = "QUANTITY", value_parser = clap::value_parser!(u64).range(1..=STOCK_QUANTITY_MAX))]
        max_quantity: Option<u64>,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Change the price of a stock.
    #[command(after_help = "Examples:\n  bazaar stocks reprice NewCo 10.49")]
    Reprice {
        /// Name of the stock.
        name: StockName,
        /// New price per unit, with at most two decimals.
        #[arg(allow_negative_numbers = true)]
        price: Cents,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Add to the quantity of a stock.
    #[command(after_help = "Examples:\n  bazaar stocks restock NewCo 100\n  \
                            bazaar stocks restock NewCo 100 --key delivery-7      safe to run again: it adds only once")]
    Restock {
        /// Name of the stock.
        name: StockName,
        /// Quantity to add.
        #[arg(value_parser = clap::value_parser!(u64).range(1..=STOCK_QUANTITY_MAX), allow_negative_numbers = true)]
        quantity: u64,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Remove a stock. Its orders stay, and it can be added again.
    #[command(after_help = "Examples:\n  bazaar stocks remove NewCo")]
    Remove {
        /// Name of the stock.
        name: StockName,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Add all stocks of a file that do not exist yet. The others stay as they are.
    #[command(after_help = import::EXAMPLES)]
    Import {
        /// TOML file like config/stocks.toml, or CSV with a header; '-' for standard input.
        file: PathBuf,
        /// Read a field from a CSV column with another name. Can be repeated.
        #[arg(long, value_name = "FIELD=COLUMN", value_parser = import::parse_column)]
        column: Vec<(String, String)>,
    },
}

#[derive(Debug, Args)]
struct KeyArgs {
    /// Idempotency key, 1 to 255 printable ASCII characters. A change with the same key happens once [default: a new key].
    #[arg(long)]
    key: Option<IdempotencyKey>,
}

#[derive(Debug, Serialize)]
struct StocksReport {
    stocks: Vec<StockView>,
}

impl Report for StocksReport {
    fn to_text(&self, colour: bool) -> String {
        stocks_table(&self.stocks, colour)
    }
}

pub(super) fn stocks_table<'a>(stocks: impl IntoIterator<Item = &'a StockView>, colour: bool) -> String {
    let mut rows = table(&["NAME", "PRICE", "QUANTITY", "VOLUME", "VERSION"], colour);
    for StockView { name, price, quantity, trade_volume, version, .. } in stocks {
        let numbers = [*quantity, *trade_volume, *version].map(|number| number.to_string());
        rows.add_row([name.to_string(), price.to_string()].into_iter().chain(numbers));
    }
    table_text(&rows)
}

#[derive(Debug, Serialize)]
struct ChangeReport {
    done: String,
    name: StockName,
    stock_version: u64,
    key: IdempotencyKey,
    replayed: bool,
}

impl Report for ChangeReport {
    fn to_text(&self, _colour: bool) -> String {
        let note = if self.replayed { " (this key was used before; nothing changed now)" } else { "" };
        format!("{}{note}", self.done)
    }
}

pub async fn run(context: &Context, args: StocksArgs) -> Result<()> {
    let (name, change, KeyArgs { key }) = match args.command {
        None | Some(StocksCommand::List) => return list(context).await,
        Some(StocksCommand::Import { file, column }) => return import::run(context, &file, &column).await,
        Some(StocksCommand::Add { name, price, quantity, max_quantity, key }) => {
            (name, ListingChange::List { price, quantity, max_quantity }, key)
        }
        Some(StocksCommand::Reprice { name, price, key }) => (name, ListingChange::Reprice { price }, key),
        Some(StocksCommand::Restock { name, quantity, key }) => (name, ListingChange::Restock { quantity }, key),
        Some(StocksCommand::Remove { name, key }) => (name, ListingChange::Remove, key),
    };
    let keyed = Change::new(key);
    let listing = Listing { key: keyed.key.clone(), name, change };
    let (caller, catalog) = (context.frontend.caller(), context.cluster()?.catalog.service);
    let url = caller.url(&catalog, "");
    let request = change_stock(caller, &catalog, &listing);
    let explain = |url: &str, failure: &Failure| catalog_error(url, failure).to_string();
    let changed = keyed.send(context.printer, &mut Signals::handle()?, &url, request, explain).await?;
    let done = match listing.change {
        ListingChange::List { price, quantity, .. } => format!("added {name}: {quantity} at {price}"),
        ListingChange::Reprice { price } => format!("repriced {name} to {price}"),
        ListingChange::Restock { quantity } => format!("restocked {name} with {quantity}"),
        ListingChange::ListWithRules { .. } | ListingChange::Update(_) => unreachable!("no command makes these"),
        ListingChange::Remove => format!("removed {name}"),
    };
    let (stock_version, replayed) = (changed.stock_version, changed.replayed);
    context.printer.print(&ChangeReport { done, name, stock_version, key: listing.key, replayed });
    keyed.check_printed()
}

async fn list(context: &Context) -> Result<()> {
    let stocks = context.wait_for(context.frontend.stocks()).await;
    let stocks = stocks.map_err(|failure| explained(&context.frontend, &failure))?;
    context.printer.print(&StocksReport { stocks });
    Ok(())
}

/// The error of a request to the catalog.
fn catalog_error(url: &str, failure: &Failure) -> CliError {
    let message = match failure {
        Failure::Refused => format!("cannot connect to the catalog at {url}; see 'bazaar status', or check --config"),
        _ => sentence(url, failure),
    };
    CliError::caused_by(failure, message)
}
