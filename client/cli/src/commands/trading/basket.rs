//! `bazaar basket`: trades several stocks atomically, or reserves them in a hold until they are paid for.

use std::path::PathBuf;

use anyhow::Result;
use bazaar_protocol::{
    ErrorKind,
    api::baskets::{
        BasketBody, BasketChangeBody, BasketReturn, BasketReturnBody, BasketView, ConfirmBody, LineBody, PricedLineView,
    },
    input::numbers,
};
use bazaar_shop::{
    AccountId, IdempotencyKey, KeyScope, Operation, Reference,
    basket::BasketState,
    limits::HOLD_SECONDS_MAX,
    operation::{BasketAction, ReturnedLine},
    values::InvalidValue,
};
use clap::{ArgGroup, Args, Subcommand};
use futures::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};
use stock_bazaar::{Pages, new_key, types::BasketFilter};

use super::{
    basket_lines::read_lines,
    change::{Change, Changed},
    paged::{self, Ending},
};
use crate::{
    api::frontend::explained,
    context::Context,
    output::{
        Report, counted,
        exit::{CliError, Exit, Failure},
        hint, or_dash, table,
        terminal::{Format, print_note},
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar basket new buy GameStart 3 sell BoarCo 1       both trades or neither
  bazaar basket new buy GameStart 2 --hold-seconds 600  hold units and price
  bazaar basket change 2 --hold-seconds 600             extend hold 2
  bazaar basket confirm 2                               buy the held units";

const NEW_EXAMPLES: &str = "\
Examples:
  bazaar basket new buy GameStart 3 sell BoarCo 1
  bazaar basket new buy GameStart 3@16      reject a price worse than 16
  bazaar basket new buy GameStart 3=12.50   set the price (manage scope)
  bazaar basket new buy GameStart 2 --hold-seconds 600 --account ann
  bazaar basket new --file invoice.txt --key invoice-7   safe to retry

If the command ends without a result, even after Ctrl-C, the error includes the key. Retry with that --key.";

/// `bazaar basket holds --cancel` cancels this many holds in parallel.
const CANCELS_AT_ONCE: usize = 64;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct BasketArgs {
    #[command(subcommand)]
    action: BasketCommand,
}

impl BasketArgs {
    /// Whether the command prints a list, and changes nothing.
    pub(crate) fn is_list(&self) -> bool {
        matches!(self.action, BasketCommand::Holds(HoldsArgs { cancel: false, .. }))
    }
}

#[derive(Debug, Subcommand)]
enum BasketCommand {
    /// Trade or hold up to 2048 lines atomically.
    #[command(after_help = NEW_EXAMPLES)]
    New(NewArgs),
    /// Show a basket.
    #[command(after_help = "Examples:\n  bazaar basket show 5")]
    Show {
        /// ID of the basket.
        id: u64,
    },
    /// Buy what a hold has reserved. Without --version, the hold must be unchanged, and confirming again shows the same
    /// orders.
    #[command(
        after_help = "Examples:\n  bazaar basket confirm 5\n  bazaar basket confirm 5 --version 2 --key payment-17"
    )]
    Confirm {
        #[command(flatten)]
        args: SettleArgs,
        /// Confirm only if the hold is open and has this version. At most one key then succeeds.
        #[arg(long, value_name = "NUMBER")]
        version: Option<u64>,
    },
    /// Release what a hold has reserved.
    #[command(after_help = "Examples:\n  bazaar basket cancel 5")]
    Cancel(SettleArgs),
    /// Change a hold's lines, expiry or both. Units that stay in the hold keep their price.
    #[command(
        override_usage = "bazaar basket change [OPTIONS] <ID> [LINE]...",
        after_help = "Examples:\n  bazaar basket change 5 buy GameStart 1\n  bazaar basket change 5 --hold-seconds 600"
    )]
    Change(ChangeArgs),
    /// Return lines of a confirmed basket atomically.
    #[command(after_help = "Examples:\n  bazaar basket return 5              all that is left of basket 5\n  \
        bazaar basket return 5 0:2 3:1      2 units of its first line, 1 of its fourth")]
    Return(ReturnArgs),
    /// List the open holds, oldest first.
    #[command(
        after_help = "Examples:\n  bazaar basket holds\n  bazaar basket holds --account ann\n  bazaar basket holds --made-by app-17 --cancel"
    )]
    Holds(HoldsArgs),
}

#[derive(Debug, Args)]
struct NewArgs {
    /// Three words for each line: buy|sell NAME QUANTITY[=PRICE][@LIMIT_PRICE].
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(value_name = "LINE", required_unless_present = "file", conflicts_with = "file")]
    words: Vec<String>,
    /// Read the lines from a text file, or '-' for stdin. Names need no quotes there, and numbers have no spaces.
    #[arg(long)]
    file: Option<PathBuf>,
    /// Reserve the quantities and prices for this long, at most a week, instead of buying immediately.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=i64::from(HOLD_SECONDS_MAX)))]
    hold_seconds: Option<u32>,
    /// The account that buys and sells.
    #[arg(long, value_name = "ID")]
    account: Option<AccountId>,
    /// Free-form reference for the basket and its orders, 1 to 64 printable characters.
    #[arg(long, value_name = "TEXT")]
    reference: Option<Reference>,
    /// Idempotency key. Baskets with the same key are applied once [default: a new key].
    #[arg(long, value_parser = Change::parse_key)]
    key: Option<IdempotencyKey>,
}

#[derive(Debug, Args)]
struct SettleArgs {
    /// ID of the basket.
    id: u64,
    /// Idempotency key for this request; must differ from the basket's [default: a new key].
    #[arg(long, value_parser = Change::parse_key)]
    key: Option<IdempotencyKey>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("changes").args(["words", "file", "hold_seconds"]).required(true).multiple(true))]
struct ChangeArgs {
    #[command(flatten)]
    basket: SettleArgs,
    /// The complete new list of lines, as for 'basket new'.
    #[arg(value_name = "LINE", conflicts_with = "file")]
    words: Vec<String>,
    /// Read the lines from a text file, or '-' for stdin.
    #[arg(long)]
    file: Option<PathBuf>,
    /// The new expiry, counted from now.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=i64::from(HOLD_SECONDS_MAX)))]
    hold_seconds: Option<u32>,
}

#[derive(Debug, Args)]
struct ReturnArgs {
    #[command(flatten)]
    basket: SettleArgs,
    /// Zero-based line index and the quantity to return [default: all that is left].
    #[arg(value_name = "INDEX:QUANTITY", value_parser = parse_returned)]
    lines: Vec<ReturnedLine>,
    /// Do not restock the units, for example because they are broken.
    #[arg(long)]
    no_restock: bool,
}

/// Parses an argument of `bazaar basket return`. For example, `0:2` means two units of the basket's first line.
fn parse_returned(text: &str) -> Result<ReturnedLine, String> {
    let form = "expected INDEX:QUANTITY, such as 0:2";
    let (index, quantity) = text.split_once(':').ok_or(form)?;
    let quantity = numbers::trade_quantity(quantity).map_err(|invalid| invalid.0)?;
    Ok(ReturnedLine { index: index.parse().map_err(|_| form)?, quantity })
}

#[derive(Debug, Args)]
struct HoldsArgs {
    /// Show only holds of this account.
    #[arg(long, value_name = "ID")]
    account: Option<AccountId>,
    /// Show only holds made with the named token. Requires the admin scope.
    #[arg(long, value_name = "NAME", value_parser = KeyScope::new)]
    made_by: Option<KeyScope>,
    /// Cancel all these holds instead, for example after the token was revoked.
    #[arg(long, requires = "made_by", conflicts_with = "limit")]
    cancel: bool,
    /// Show holds after this basket.
    #[arg(long, value_name = "ID", default_value_t = 0, overrides_with = "after")]
    after: u64,
    /// Maximum number of holds.
    #[arg(long, value_name = "HOLDS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Show all holds, however many there are.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

/// Runs a subcommand of `bazaar basket`.
pub async fn run(context: &Context, args: BasketArgs) -> Result<()> {
    match args.action {
        BasketCommand::New(args) => create(context, args).await,
        BasketCommand::Confirm { args, version } => confirm(context, args, version).await,
        BasketCommand::Cancel(SettleArgs { id, key }) => {
            let change = Change::new(key);
            let request = context.frontend.cancel_basket(&change.key, id);
            change.print(context, &change.send_to_frontend(context, request).await?)
        }
        BasketCommand::Change(args) => change_hold(context, args).await,
        BasketCommand::Return(args) => return_lines(context, args).await,
        BasketCommand::Holds(args) => holds(context, args).await,
        BasketCommand::Show { id } => {
            let basket = context.wait_for(context.frontend.get_basket(id)).await;
            context.printer.print(&basket.map_err(|failure| explained(&context.frontend, &failure))?.data);
            Ok(())
        }
    }
}

/// Runs `bazaar basket new`: trades the lines immediately, or with `--hold-seconds` reserves them.
async fn create(context: &Context, args: NewArgs) -> Result<()> {
    let NewArgs { words, file, hold_seconds, account, reference, key } = args;
    // `numbers` has the line number of each line in the user's input, for error messages.
    let (numbers, lines) = read_lines(&words, file)?;
    let change = Change::new(key);
    let body = BasketBody { lines, account, reference, hold_seconds };
    Operation::Basket(body.clone().with_key(change.key.clone())).validate().map_err(usage)?;
    let sent = change.send_to_frontend(context, context.frontend.create_basket(&change.key, &body)).await;
    change.print(context, &sent.map_err(|error| name_lines(context, error, &numbers, &body.lines))?)
}

/// Runs `bazaar basket confirm`. If a changed hold needs a version, the error says what the hold costs now, and how to
/// confirm that.
async fn confirm(context: &Context, SettleArgs { id, key }: SettleArgs, version: Option<u64>) -> Result<()> {
    let change = Change::new(key);
    let body = ConfirmBody { version };
    let sent = change.send_to_frontend(context, context.frontend.confirm_basket(&change.key, id, &body)).await;
    match sent {
        Err(error) if error.kind == Some(ErrorKind::BasketChanged) && version.is_none() => {
            let Ok(hold) = context.wait_for(context.frontend.get_basket(id)).await else { return Err(error.into()) };
            let command = hint::command(format!("basket confirm {id} --version {}", hold.version));
            let total = &hold.total;
            let message = format!(
                "nothing was bought: hold {id} has changed, and its total is now {total}; if that is paid, run: {command}"
            );
            Err(error.refused(message).into())
        }
        sent => change.print(context, &sent.map_err(|error| name_lines(context, error, &[], &[]))?),
    }
}

/// Runs `bazaar basket change`: changes a hold's lines, expiry or both.
async fn change_hold(context: &Context, args: ChangeArgs) -> Result<()> {
    let ChangeArgs { basket: SettleArgs { id, key }, words, file, hold_seconds } = args;
    let has_lines = file.is_some() || !words.is_empty();
    // `numbers` has the line number of each line in the user's input, for error messages.
    let (numbers, lines) = read_lines(&words, file)?;
    let change = Change::new(key);
    let body = BasketChangeBody { lines: has_lines.then(|| lines.clone()), hold_seconds };
    BasketAction::from(body.clone()).validate().map_err(usage)?;
    let request = context.frontend.change_basket(&change.key, id, &body);
    let sent = change.send_to_frontend(context, request).await;
    change.print(context, &sent.map_err(|error| name_lines(context, error, &numbers, &lines))?)
}

/// Runs `bazaar basket return`: returns some or all lines of a confirmed basket.
async fn return_lines(context: &Context, args: ReturnArgs) -> Result<()> {
    let ReturnArgs { basket: SettleArgs { id, key }, lines, no_restock } = args;
    // `Change` holds the idempotency key and includes it in the error if the outcome is unknown.
    let change = Change::new(key);
    // A request without `lines` returns all that is left of the basket.
    let lines = Some(lines).filter(|lines| !lines.is_empty());
    BasketAction::Return { lines: lines.clone(), restock: !no_restock }.validate().map_err(usage)?;
    // The server restocks by default. So send `restock: false` with `--no-restock`, and otherwise omit the field.
    let body = BasketReturnBody { lines, restock: no_restock.then_some(false) };
    let request = context.frontend.return_basket(&change.key, id, &body);
    match change.send_to_frontend(context, request).await {
        // The server gives this error for any basket without orders, too.
        Err(error) if error.kind == Some(ErrorKind::ReturnLimit) => {
            let why = match context.wait_for(context.frontend.get_basket(id)).await.map(|basket| basket.state) {
                Ok(BasketState::Confirmed) | Err(_) => return Err(error.into()),
                Ok(BasketState::Held) => {
                    format!("a hold; to release its units, run: {}", hint::command(format!("basket cancel {id}")))
                }
                Ok(ended) => format!("{}, so nothing was bought", ended.as_str()),
            };
            Err(error.refused(format!("nothing was returned: basket {id} is {why}")).into())
        }
        // A return identifies lines only by their index, so there are no line numbers or stock names to add.
        sent => change.print(context, &sent.map_err(|error| name_lines(context, error, &[], &[]))?),
    }
}

/// Converts a validation error into a usage error with the same message.
fn usage(InvalidValue(message): InvalidValue) -> CliError {
    CliError::new(Exit::Usage, message)
}

/// Prints why each rejected basket line failed and adds the stock names to the error.
///
/// The server identifies a line only by its index. `lines` are the lines that the command sent, and `numbers` are their
/// line numbers in the user's input. Both are empty for a command that sends no lines.
fn name_lines(context: &Context, mut error: CliError, numbers: &[usize], lines: &[LineBody]) -> CliError {
    for rejected in error.fields.get_mut("lines").and_then(Value::as_array_mut).into_iter().flatten() {
        let index = rejected["index"].as_u64().unwrap_or(u64::MAX) as usize;
        let mut which = format!("the line with index {index}");
        if let Some(LineBody { side, name, quantity, .. }) = lines.get(index) {
            rejected["name"] = json!(name);
            which = format!("line {} ({side} {name} {quantity})", numbers[index]);
        }
        if context.printer.format == Format::Table {
            let why = if rejected["kind"] == ErrorKind::OrderNotFound.as_str() {
                "the basket has no such line; its first line has index 0"
            } else {
                rejected["message"].as_str().unwrap_or_default()
            };
            print_note(&format!("{which}: {why}"));
        }
    }
    error
}

impl Report for BasketReturn {
    fn to_text(&self, _colour: bool) -> String {
        let orders: Vec<String> = self.orders.iter().map(u64::to_string).collect();
        format!(
            "returned {} (orders {}), total {}",
            counted(orders.len() as u64, "line"),
            orders.join(", "),
            self.total
        )
    }
}

impl Report for Changed<'_, BasketReturn> {
    fn to_text(&self, colour: bool) -> String {
        self.data.to_text(colour) + if self.replayed { " (duplicate key; nothing changed)" } else { "" }
    }
}

impl Report for Changed<'_, BasketView> {
    fn to_text(&self, colour: bool) -> String {
        let note = if self.replayed { " (duplicate key; current state shown)" } else { "" };
        format!("{}, key {}{note}", self.data.to_text(colour), self.key)
    }
}

impl Report for BasketView {
    fn to_text(&self, colour: bool) -> String {
        let mut rows = table(&["ORDER", "NAME", "TYPE", "QUANTITY", "PRICE"], colour);
        for (index, PricedLineView { name, side, quantity, price }) in self.lines.iter().enumerate() {
            let order = or_dash(self.orders.get(index));
            rows.add_row([order, name.to_string(), side.to_string(), quantity.to_string(), price.to_string()]);
        }
        let state = match self.state {
            BasketState::Held => &format!("held until {}, version {}", or_dash(self.expires), self.version),
            ended => ended.as_str(),
        };
        let mut text = format!("{}\nbasket {}: {state}, total {}", rows.trim_fmt(), self.id, self.total);
        text.extend(self.account.iter().map(|account| format!(", account {account}")));
        text.extend(self.reference.iter().map(|reference| format!(", reference {reference}")));
        text
    }
}

/// Runs `bazaar basket holds`: lists the open holds, or with `--cancel` cancels them.
async fn holds(context: &Context, args: HoldsArgs) -> Result<()> {
    if args.cancel {
        return cancel_all(context, &args).await;
    }
    let ending = Ending {
        if_empty: "no open holds",
        fields: &|next_after| json!({"next_after": next_after}),
        advice: &|id| format!("continue with --after {id}"),
    };
    paged::print(context, list_holds(context, &args), (!args.all).then_some(args.limit.into()), ending).await
}

/// The open holds that match the filters in `args`.
fn list_holds(context: &Context, args: &HoldsArgs) -> Pages<BasketView, u64> {
    let filter = BasketFilter { account: args.account.clone(), made_by: args.made_by.clone(), after: Some(args.after) };
    context.frontend.list_baskets(&filter)
}

/// The report of `bazaar basket holds --cancel`: the number of holds that were cancelled.
#[derive(Serialize)]
struct CancelReport {
    cancelled: u64,
}

impl Report for CancelReport {
    fn to_text(&self, _colour: bool) -> String {
        format!("cancelled {}", counted(self.cancelled, "hold"))
    }
}

/// Cancels all open holds that match the filters in `args`, page by page, and prints the count.
async fn cancel_all(context: &Context, args: &HoldsArgs) -> Result<()> {
    let frontend = &context.frontend;
    let mut report = CancelReport { cancelled: 0 };
    let mut pages = list_holds(context, args);
    while let Some(data) =
        context.wait_for(pages.next_page(CANCELS_AT_ONCE)).await.map_err(|why| explained(frontend, &why))?
    {
        let cancels =
            data.iter().map(async |hold| frontend.cancel_basket(&new_key(), hold.id).await.map_err(Failure::from));
        for result in context.wait_for(join_all(cancels)).await {
            match result {
                Ok(_) => report.cancelled += 1,
                // The hold has ended since it was listed, so there is nothing to cancel.
                Err(failure) if failure.status() == Some(409) => {}
                Err(failure) => return Err(explained(frontend, &failure)),
            }
        }
    }
    context.printer.print(&report);
    Ok(())
}
