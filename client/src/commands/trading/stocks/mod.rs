//! `bazaar stocks`: lists the stocks, and changes them through the catalog.

mod import;

use anyhow::Result;
use bazaar_domain::{
    Cents, IdempotencyKey, Listing, ListingChange, Position, Sellers, StockName,
    api::{StockView, stock_list::StockPage},
    config::stocks_file::{FIELDS, parse_maximum},
    limits::{PAGE_STOCKS_MAX, STOCK_QUANTITY_MAX},
    operation::{QuantityChange, Update},
};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;

use crate::{
    api::{
        admin::change_stock,
        frontend::{Frontend, explained, sentence},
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
  bazaar stocks lower NewCo 3
  bazaar stocks set NewCo --sellers owners --max-per-account 2
  bazaar stocks remove NewCo
  bazaar stocks import stocks.csv

Changes go to the catalog, at its address in the configuration. With TLS they need the operator's certificate, and if
tokens are required, one with the scope admin. A name that begins with '-' goes last, after '--'.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct StocksArgs {
    #[command(subcommand)]
    command: Option<StocksCommand>,
}

#[derive(Debug, Subcommand)]
enum StocksCommand {
    /// List all stocks. This is the default.
    #[command(after_help = "Examples:\n  bazaar stocks list\n  bazaar stocks list --prefix Game")]
    List {
        /// Only stocks whose names begin with this text. Case matters.
        #[arg(long)]
        prefix: Option<String>,
    },
    /// Add a stock.
    #[command(after_help = "Examples:\n  bazaar stocks add NewCo --price 9.99 --quantity 500\n  \
                            bazaar stocks add Concert --price 49 --quantity 500 --sellers owners --max-per-account 2")]
    Add {
        /// Name of the stock: 1 to 64 letters, digits, inner spaces or any of . _ - ^ / $ + = : @ &
        #[arg(value_parser = |text: &str| StockName::new(text).and_then(|name| name.check_listable().map(|()| name)))]
        name: StockName,
        /// Price per unit, with at most two decimals.
        #[arg(long, allow_negative_numbers = true)]
        price: Cents,
        /// Quantity that clients can buy.
        #[arg(long, value_parser = clap::value_parser!(u64).range(..=STOCK_QUANTITY_MAX))]
        quantity: u64,
        #[command(flatten)]
        rules: RuleArgs,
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
    /// Subtract from the quantity of a stock. Held units stay reserved.
    #[command(after_help = "Examples:\n  bazaar stocks lower NewCo 3")]
    Lower {
        /// Name of the stock.
        name: StockName,
        /// Quantity to subtract.
        #[arg(value_parser = clap::value_parser!(u64).range(1..=STOCK_QUANTITY_MAX), allow_negative_numbers = true)]
        quantity: u64,
        #[command(flatten)]
        update: UpdateArgs,
    },
    /// Set the price, the quantity or the rules of a stock, in one step.
    #[command(after_help = "Examples:\n  bazaar stocks set NewCo --quantity 80 --if-version 12\n  \
                            bazaar stocks set NewCo --sellers nobody --max-per-account none")]
    #[command(group = ArgGroup::new("values").args(&FIELDS[1..]).required(true).multiple(true))]
    Set {
        /// Name of the stock.
        name: StockName,
        /// Price per unit, with at most two decimals.
        #[arg(long, allow_negative_numbers = true)]
        price: Option<Cents>,
        /// Quantity that clients can buy now, without held units.
        #[arg(long, value_parser = clap::value_parser!(u64).range(..=STOCK_QUANTITY_MAX), allow_negative_numbers = true)]
        quantity: Option<u64>,
        #[command(flatten)]
        rules: RuleArgs,
        #[command(flatten)]
        update: UpdateArgs,
    },
    /// Remove a stock that has no open holds. Its orders stay, and it can be added again.
    #[command(after_help = "Examples:\n  bazaar stocks remove NewCo")]
    Remove {
        /// Name of the stock.
        name: StockName,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Add all stocks of a file that do not exist yet, and with --update change the others.
    #[command(after_help = import::EXAMPLES)]
    Import(import::ImportArgs),
}

/// Without this alias, clap would take `Option<Option<u64>>` for a flag whose value can be left out.
type Maximum = Option<u64>;

#[derive(Debug, Args)]
struct RuleArgs {
    /// Limit of the quantity and the held units together, or 'none'. Sells beyond it are rejected.
    #[arg(long, value_name = "QUANTITY", value_parser = parse_maximum)]
    max_quantity: Option<Maximum>,
    /// Who may sell: 'anyone' (the default of a new stock), 'owners' or 'nobody'.
    #[arg(long)]
    sellers: Option<Sellers>,
    /// The most that one account may own and hold together, or 'none'.
    #[arg(long, value_name = "QUANTITY", value_parser = parse_maximum)]
    max_per_account: Option<Maximum>,
}

#[derive(Debug, Args)]
struct UpdateArgs {
    /// Change nothing unless the stock still has this version. A restored cluster needs VERSION@CLUSTER.
    #[arg(long, value_name = "VERSION")]
    if_version: Option<Position>,
    #[command(flatten)]
    key: KeyArgs,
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
    let mut rows = table(&["NAME", "PRICE", "QUANTITY", "VOLUME", "VERSION", "HELD", "RULES"], colour);
    for stock in stocks {
        let numbers = [stock.quantity, stock.trade_volume, stock.version, stock.held].map(|number| number.to_string());
        let rules = [
            (stock.sellers != Sellers::Anyone).then(|| format!("sellers={}", stock.sellers)),
            stock.max_per_account.map(|max| format!("max_per_account={max}")),
            stock.max_quantity.map(|max| format!("max_quantity={max}")),
        ];
        let rules = rules.into_iter().flatten().collect::<Vec<_>>().join(" ");
        rows.add_row([stock.name.to_string(), stock.price.to_string()].into_iter().chain(numbers).chain([rules]));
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
    let mut cluster = None;
    let mut conditional = |name, values, UpdateArgs { if_version, key }| {
        let version = if_version.as_ref().map(|version| version.number);
        cluster = if_version.and_then(|version| version.cluster);
        (name, ListingChange::Update(Update { version, ..values }), key)
    };
    let (name, change, KeyArgs { key }) = match args.command {
        None => return list(context, None).await,
        Some(StocksCommand::List { prefix }) => return list(context, prefix).await,
        Some(StocksCommand::Import(args)) => return import::run(context, &args).await,
        Some(StocksCommand::Add { name, price, quantity, rules, key }) => {
            let max_quantity = rules.max_quantity.flatten();
            let sellers = rules.sellers.unwrap_or_default();
            let max_per_account = rules.max_per_account.flatten();
            (name, ListingChange::List { price, quantity, max_quantity, sellers, max_per_account }, key)
        }
        Some(StocksCommand::Lower { name, quantity, update }) => {
            conditional(name, Update { quantity: Some(QuantityChange::Lower(quantity)), ..Update::default() }, update)
        }
        Some(StocksCommand::Set { name, price, quantity, rules, update }) => {
            let RuleArgs { max_quantity, sellers, max_per_account } = rules;
            let quantity = quantity.map(QuantityChange::Set);
            conditional(name, Update { price, quantity, max_quantity, sellers, max_per_account, version: None }, update)
        }
        Some(StocksCommand::Reprice { name, price, key }) => (name, ListingChange::Reprice { price }, key),
        Some(StocksCommand::Restock { name, quantity, key }) => (name, ListingChange::Restock { quantity }, key),
        Some(StocksCommand::Remove { name, key }) => (name, ListingChange::Remove, key),
    };
    let keyed = Change::new(key);
    let listing = Listing { key: keyed.key.clone(), name, change };
    let caller = context.frontend.caller();
    let catalog = context.cluster()?.catalog.service;
    let url = caller.url(&catalog, "");
    let request = change_stock(caller, &catalog, &listing, cluster.as_deref());
    let explain = |url: &str, failure: &Failure| catalog_error(url, failure).to_string();
    let changed = keyed.send(context.printer, &mut Signals::handle()?, &url, request, explain).await?;
    let done = match listing.change {
        ListingChange::List { price, quantity, .. } => {
            format!("added {name}: {quantity} at {price}")
        }
        ListingChange::Reprice { price } => format!("repriced {name} to {price}"),
        ListingChange::Restock { quantity } => format!("restocked {name} with {quantity}"),
        ListingChange::Remove => format!("removed {name}"),
        ListingChange::Update(Update { quantity: Some(QuantityChange::Lower(by)), .. }) => {
            format!("lowered {name} by {by}")
        }
        ListingChange::Update(_) => format!("updated {name} to version {}", changed.stock_version),
    };
    let stock_version = changed.stock_version;
    let replayed = changed.replayed;
    context.printer.print(&ChangeReport { done, name, stock_version, key: listing.key, replayed });
    keyed.check_printed()
}

async fn list(context: &Context, prefix: Option<String>) -> Result<()> {
    let stocks = context.wait_for(read_stocks(&context.frontend, prefix)).await;
    let stocks = stocks.map_err(|failure| explained(&context.frontend, &failure))?;
    context.printer.print(&StocksReport { stocks });
    Ok(())
}

async fn read_stocks(frontend: &Frontend, prefix: Option<String>) -> Result<Vec<StockView>, Failure> {
    let Some(prefix) = prefix else { return frontend.stocks().await };
    let page = StockPage { after: None, limit: PAGE_STOCKS_MAX, prefix };
    let first = frontend.stock_page(&page).await?;
    if first.next_after.flatten().is_none() {
        return Ok(first.data);
    }
    // Several pages have different log indexes, so together they could show half a basket.
    Ok(frontend.stocks().await?.into_iter().filter(|stock| stock.name.as_str().starts_with(&page.prefix)).collect())
}

/// The error of a request to the catalog.
fn catalog_error(url: &str, failure: &Failure) -> CliError {
    let message = match failure {
        Failure::Refused => format!("cannot connect to the catalog at {url}; see 'bazaar status', or check --config"),
        _ => sentence(url, failure),
    };
    CliError::caused_by(failure, message)
}
