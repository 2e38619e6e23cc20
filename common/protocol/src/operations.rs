//! Operations as text: as the log shows them, and as commands that a user can paste.

use std::fmt::Display;

use bazaar_shop::{
    Listing, ListingChange, Operation, Sellers, Trade,
    operation::{BasketRequest, Line, NewBasket, QuantityChange, Return, Update},
};

use crate::text::shell_word;

/// The `bazaar log` label for an entry with this kind of operation, such as `trades`.
pub fn kind(operation: &Operation) -> &'static str {
    match operation {
        Operation::Trade(_) => "trades",
        Operation::Listing(_) => "listings",
        Operation::Basket(_) | Operation::OnBasket(_) => "baskets",
        Operation::Return(_) => "returns",
    }
}

/// Describes an operation in a few words for `bazaar log`, such as `buy 3 GameStart`.
pub fn describe(operation: &Operation) -> String {
    match operation {
        Operation::Trade(Trade { side, quantity, name, .. }) => format!("{side} {quantity} {name}"),
        Operation::Listing(Listing { name, change, .. }) => match change {
            ListingChange::List { price, quantity, max_quantity, .. } => {
                let max = max_quantity.map(|max| format!(", at most {max}")).unwrap_or_default();
                format!("list {name}: {quantity} at {price}{max}")
            }
            ListingChange::Reprice { price } => format!("reprice {name} to {price}"),
            ListingChange::Restock { quantity } => format!("restock {name} by {quantity}"),
            ListingChange::Remove => format!("remove {name}"),
            ListingChange::Update(update) => format!("{} {name}{}", verb(update), arguments(update)),
        },
        Operation::Basket(NewBasket { lines, hold_seconds, .. }) => {
            let verb = if hold_seconds.is_some() { "hold" } else { "basket" };
            match &lines[..] {
                [Line { side, quantity, name, .. }] => format!("{verb}: {side} {quantity} {name}"),
                lines => format!("{verb}: {} lines", lines.len()),
            }
        }
        Operation::OnBasket(BasketRequest { id, action, .. }) => format!("{} basket {id}", action.verb()),
        Operation::Return(Return { number, quantity: Some(quantity), .. }) => {
            format!("return {quantity} of order {number}")
        }
        Operation::Return(Return { number, quantity: None, .. }) => format!("return order {number}"),
    }
}

/// The `bazaar stocks` command that makes this change, quoted so that a user can paste it into a shell.
pub fn command_line(listing: &Listing) -> String {
    let (words, arguments) = command_parts(listing);
    format!("bazaar {words}{arguments}")
}

/// Returns the command that makes this change, without the binary name, split where more flags can be inserted. The
/// second part is empty or starts with a space.
pub fn command_parts(listing: &Listing) -> (String, String) {
    let (verb, values, flags) = match listing.change {
        ListingChange::List { price, quantity, max_quantity, sellers, max_per_account } => {
            let flags = format!(" --price {price} --quantity {quantity}")
                + &flag("sellers", Some(sellers).filter(|sellers| *sellers != Sellers::default()))
                + &flag("max-quantity", max_quantity)
                + &flag("max-per-account", max_per_account);
            ("add", None, flags)
        }
        ListingChange::Reprice { price } => ("reprice", Some(format!(" {price}")), String::new()),
        ListingChange::Restock { quantity } => ("restock", Some(format!(" {quantity}")), String::new()),
        ListingChange::Remove => ("remove", None, String::new()),
        ListingChange::Update(update @ Update { quantity: Some(QuantityChange::Lower(by)), .. }) => {
            ("lower", Some(format!(" {by}")), flag("if-version", update.version))
        }
        ListingChange::Update(update) => ("set", None, arguments(&update)),
    };
    let words = shell_word(listing.name.as_str()) + &values.unwrap_or_default();
    // A name that starts with `-` would be parsed as a flag, so it goes last, after `--`.
    if listing.name.as_str().starts_with('-') {
        (format!("stocks {verb}"), format!("{flags} -- {words}"))
    } else {
        (format!("stocks {verb} {words}"), flags)
    }
}

/// The subcommand of `bazaar stocks` that makes this update: `lower` or `set`.
fn verb(update: &Update) -> &'static str {
    if matches!(update.quantity, Some(QuantityChange::Lower(_))) { "lower" } else { "set" }
}

/// The arguments that follow the stock's name in the `bazaar stocks` command for this update.
fn arguments(update: &Update) -> String {
    let maximum = |max: Option<u64>| max.map_or_else(|| "none".into(), |max| max.to_string());
    let quantity = match update.quantity {
        Some(QuantityChange::Lower(quantity)) => format!(" {quantity}"),
        Some(QuantityChange::Available(quantity)) => format!(" --quantity {quantity}"),
        Some(QuantityChange::Count { on_hand, since: Some(since) }) => {
            format!(" --on-hand {on_hand} (counted at version {})", since.version)
        }
        Some(QuantityChange::Count { on_hand, since: None }) => format!(" --on-hand {on_hand}"),
        None => String::new(),
    };
    quantity
        + &flag("price", update.price)
        + &flag("max-quantity", update.max_quantity.map(maximum))
        + &flag("sellers", update.sellers)
        + &flag("max-per-account", update.max_per_account.map(maximum))
        + &flag("open", update.open)
        + &flag("if-version", update.version)
}

/// Formats ` --name value` with its leading space, or nothing if there is no value.
fn flag(name: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!(" --{name} {value}")).unwrap_or_default()
}
