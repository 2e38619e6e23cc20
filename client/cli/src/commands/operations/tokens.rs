//! `bazaar tokens`: creates tokens for the token file configured in `[auth]`.

use anyhow::Result;
use bazaar_runtime::security::auth::tokens::{Permission, Tokens, date_in, hash};
use bazaar_shop::{AccountId, KeyScope};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit},
    },
};

/// Every token has this prefix, so that secret scanners can recognize it.
const PREFIX: &str = "bazaar_";

const EXAMPLES: &str = "\
Examples:
  bazaar tokens new till-1 --scope trade             may trade and read
  bazaar tokens new watcher --scope read --days 90   may read, for 90 days
  bazaar tokens new app-17 --scope read --account customer-17
  bazaar tokens new shop --scope trade --scope manage
  bazaar tokens new ops --scope admin --scope trade";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct TokensArgs {
    #[command(subcommand)]
    pub action: TokensAction,
}

#[derive(Debug, Clone, Subcommand)]
pub enum TokensAction {
    /// Create a token and print it with its token file entry.
    #[command(after_help = EXAMPLES)]
    New(NewArgs),
}

#[derive(Debug, Clone, Args)]
pub struct NewArgs {
    /// Name of the token. Tokens with the same name are one client: they share idempotency keys, holds and orders.
    #[arg(value_parser = parse_name)]
    pub name: KeyScope,
    /// Permission: read, trade, manage (change stocks and set prices) or admin. Each includes read. Can be repeated.
    #[arg(long = "scope", required = true)]
    pub scopes: Vec<Permission>,
    /// Restrict the token to reading and trading as this account [default: all accounts].
    #[arg(long, value_name = "ID", value_parser = AccountId::new)]
    pub account: Option<AccountId>,
    /// Days until the token expires [default: never].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
}

/// Parses the name of a token. The name is also the scope of that token's idempotency keys.
fn parse_name(text: &str) -> Result<KeyScope, String> {
    KeyScope::new(text).map_err(|error| error.to_string())
}

/// Runs `bazaar tokens new`. It only prints the token and its entry; the user adds the entry to the tokens file.
pub fn run(context: &Context, args: &TokensArgs) -> Result<()> {
    let TokensAction::New(args) = &args.action;
    let made = made(args);
    // Parse the entry as the servers will, so that an invalid entry is never printed.
    Tokens::parse(&made.entry).map_err(|error| CliError::new(Exit::Usage, error.root_cause().to_string()))?;
    context.printer.print(&made);
    Ok(())
}

/// A new token.
#[derive(Debug, Serialize)]
pub(super) struct NewToken {
    /// The secret that the client sends.
    pub(super) token: String,
    /// The entry for the servers' token file. It contains only a hash of the secret.
    pub(super) entry: String,
}

/// Generates a random token with the name, scopes, account and lifetime in `args`.
pub(super) fn made(args: &NewArgs) -> NewToken {
    let token = format!("{PREFIX}{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
    let scopes: Vec<String> = args.scopes.iter().map(|scope| format!("\"{scope}\"")).collect();
    let mut entry =
        format!("[[token]]\nname = \"{}\"\nhash = \"{}\"\nscopes = [{}]\n", args.name, hash(&token), scopes.join(", "));
    if let Some(account) = &args.account {
        // Quote the account as a JSON string. That is valid TOML too, because both escape visible ASCII in the same
        // way.
        entry += &format!("account = {}\n", serde_json::json!(account));
    }
    if let Some(days) = args.days {
        entry += &format!("expires = {}\n", date_in(days));
    }
    NewToken { token, entry }
}

impl Report for NewToken {
    fn to_text(&self, _colour: bool) -> String {
        format!(
            "{}\n\nSave the token now: it cannot be shown again. Add this to the token file:\n\n{}",
            self.token,
            self.entry.trim_end()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_entry_is_valid_and_tokens_are_unique() {
        let args = NewArgs {
            name: KeyScope::new("till-1").unwrap(),
            scopes: vec![Permission::Trade, Permission::Read],
            account: Some(AccountId::new(r#"a"'\b"#).unwrap()),
            days: Some(30),
        };
        let one = made(&args);
        let other = made(&args);
        Tokens::parse(&one.entry).unwrap();
        assert_ne!(one.token, other.token);
        assert!(!one.entry.contains(&one.token) && one.entry.contains("expires = "), "{}", one.entry);
    }
}
