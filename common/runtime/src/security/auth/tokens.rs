//! The tokens file. It stores only hashes, so reading it reveals no usable token.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    str::FromStr,
    sync::Arc,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use bazaar_protocol::{config::parse_toml, input};
use bazaar_shop::{AccountId, KeyScope};
use serde::{Deserialize, Serialize};
use time::{Date, Duration, OffsetDateTime};
use toml::{Spanned, value::Datetime};
use utoipa::ToSchema;

/// The maximum number of tokens in the file. There is a limit because each process rereads the whole file every few
/// seconds.
const TOKENS_MAX: usize = 1_000;
/// How long before a client's last token expires the operator is warned.
const EXPIRY_WARNING: Duration = Duration::days(14);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Includes [`Self::Read`].
    Trade,
    Read,
    /// Change stocks and members, transfer leadership, and end others' holds or return their orders. Includes
    /// [`Self::Read`].
    Admin,
    /// Change stocks through a frontend, and with [`Self::Trade`], set the prices of trades. Includes [`Self::Read`].
    Manage,
}

impl Permission {
    /// Every permission that a token can have.
    pub const ALL: [Self; 4] = [Self::Read, Self::Trade, Self::Admin, Self::Manage];
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Trade => "trade",
            Self::Read => "read",
            Self::Admin => "admin",
            Self::Manage => "manage",
        })
    }
}

impl FromStr for Permission {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|one| one.to_string() == text)
            .ok_or_else(|| "expected trade, read, manage or admin".into())
    }
}

/// Returns what the tokens file stores for a token: its BLAKE3 hash, in hexadecimal.
pub fn hash(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_hex().to_string()
}

/// An entry in the file: one secret of a client. Entries with the same name are the same client.
#[derive(Debug)]
pub struct Token {
    pub(super) name: KeyScope,
    /// The only account that the token sees and trades as.
    pub(super) account: Option<AccountId>,
    hash: blake3::Hash,
    scopes: Vec<Permission>,
    /// The first day on which the token is invalid.
    expires: Option<Date>,
}

impl Token {
    /// Whether the token's scopes include the permission `wanted`.
    pub(super) fn permits(&self, wanted: Permission) -> bool {
        // Every token has at least one scope, and every scope includes reading.
        wanted == Permission::Read || self.scopes.contains(&wanted)
    }

    /// Whether the token has not expired yet. Days are counted in UTC.
    fn is_valid(&self) -> bool {
        self.expires.is_none_or(|day| today() < day)
    }
}

/// At most 1,000 tokens, keyed by hash.
#[derive(Debug)]
pub struct Tokens(HashMap<blake3::Hash, Arc<Token>>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default, rename = "token")]
    tokens: Vec<Spanned<TokenEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenEntry {
    name: String,
    hash: String,
    scopes: Vec<Permission>,
    account: Option<AccountId>,
    expires: Option<Datetime>,
}

impl Tokens {
    /// Parses a tokens file, and fails on any error. This is for commands that check a file before servers use it.
    pub fn parse(text: &str) -> Result<Self> {
        let File { tokens } = parse_toml(text)?;
        ensure!(tokens.len() <= TOKENS_MAX, "too many tokens: {}, the limit is {TOKENS_MAX}", tokens.len());
        let mut accounts = Accounts::new();
        let checked = |entry: Spanned<TokenEntry>| {
            let before = &text[..entry.span().start];
            let token = token(entry.into_inner()).and_then(|it| check_account(&mut accounts, &it).map(|()| it));
            let token = token.with_context(|| format!("line {}", before.matches('\n').count() + 1))?;
            Ok((token.hash, Arc::new(token)))
        };
        tokens.into_iter().map(checked).collect::<Result<_>>().map(Self)
    }

    /// A canonical encoding of the entries, independent of their order and of comments.
    pub(super) fn canonical(&self) -> Vec<u8> {
        let fields = self.0.values().map(|token| {
            let permitted = Permission::ALL.map(|permission| token.permits(permission));
            (token.hash.as_bytes(), (&token.name, &token.account, permitted, token.expires.map(Date::to_julian_day)))
        });
        bazaar_shop::codec::encode(&fields.collect::<BTreeMap<_, _>>())
    }

    /// Parses a tokens file that may contain errors. Returns the tokens of the valid entries, and an error for each of
    /// the others.
    pub(super) fn parse_entries(text: &str) -> (Self, Vec<anyhow::Error>) {
        let first_error = match Self::parse(text) {
            Ok(tokens) => return (tokens, Vec::new()),
            Err(error) => error,
        };
        // Split the text before each line that starts with '[', so that each entry can be parsed alone. An element of
        // `entries` is the number of an entry's first line, and the entry's text.
        let mut entries = vec![(1, String::new())];
        for (number, line) in (1..).zip(text.split_inclusive('\n')) {
            if line.trim_start().starts_with('[') {
                entries.push((number, String::new()));
            }
            entries.last_mut().expect("there is a first one").1 += line;
        }
        // A header with at most the scopes is left from a deleted entry, and restricts no other.
        entries.retain(|(_, entry)| !code_lines(entry).all(|line| line == "[[token]]" || line.starts_with("scopes")));
        // Any other fragment without `name` or `hash` is joined to the previous entry. Otherwise a stray header could
        // cut `account` or `expires` off that entry, which would then be valid with more privileges.
        entries.dedup_by(|(_, later), (_, first)| {
            let is_stray = !has_line_with(later, &["name", "hash"]);
            if is_stray {
                first.push_str(later);
            }
            is_stray
        });
        let mut tokens = HashMap::new();
        let mut mistakes = Vec::new();
        let mut accounts = Accounts::new();
        for (line, mut entry) in entries {
            // Only the first mistake is shown. Empty lines give it the line number that it has in the file.
            if mistakes.is_empty() && Self::parse(&entry).is_err() {
                entry.insert_str(0, &"\n".repeat(line - 1));
            }
            let fits =
                |valid: Self| valid.0.values().try_for_each(|it| check_account(&mut accounts, it)).map(|()| valid);
            match Self::parse(&entry).and_then(fits) {
                Ok(_) if tokens.len() >= TOKENS_MAX => mistakes.push(anyhow!("more than {TOKENS_MAX} tokens")),
                Ok(Self(valid)) => tokens.extend(valid),
                Err(error) => mistakes.push(error.context(format!("in the entry starting at line {line}"))),
            }
        }
        if mistakes.is_empty() {
            mistakes.push(first_error);
        }
        (Self(tokens), mistakes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `text` is a tokens file in which one of these tokens is missing or commented out. The text need not be
    /// valid, and may have only the last fields of a deleted entry.
    pub(super) fn is_any_deleted_in(&self, text: &str) -> bool {
        let code = code_lines(text).collect::<String>().to_ascii_lowercase();
        let is_leftover =
            !has_line_with(text, &["["]) && has_line_with(text, &["name", "scopes", "account", "expires"]);
        (text.contains("[token") || is_leftover) && self.0.keys().any(|hash| !code.contains(hash.to_hex().as_str()))
    }

    /// Returns a warning if no token is valid, or if the last valid token of a client expires soon. Tokens that are
    /// bound to an account are ignored, because it is normal for customers to come and go.
    pub(super) fn expiry_warning(&self) -> Option<String> {
        if !self.0.values().any(|token| token.is_valid()) {
            return Some("no token is valid, so nobody can trade; add one to the tokens file".into());
        }
        // For each name, find the day its last token expires.
        let mut ends = BTreeMap::new();
        for token in self.0.values().filter(|token| token.is_valid() && token.account.is_none()) {
            let end = ends.entry(token.name.as_str()).or_insert(Date::MIN);
            *end = token.expires.unwrap_or(Date::MAX).max(*end);
        }
        ends.retain(|_, end| *end - today() <= EXPIRY_WARNING);
        let (name, end) = ends.iter().min_by_key(|(_, end)| **end)?;
        let others = if ends.len() > 1 { format!(", and {} more soon after", ends.len() - 1) } else { String::new() };
        Some(format!("the token {name} expires on {end}{others}; add a new one with the same name"))
    }

    /// Finds a valid token by its text.
    pub(super) fn find(&self, text: &[u8]) -> Option<&Arc<Token>> {
        // Lookup time depends only on the hash, so it does not leak how close a guess is to a token. `blake3::Hash`
        // also compares in constant time.
        self.0.get(&blake3::hash(text)).filter(|token| token.is_valid())
    }
}

/// The account of each name.
type Accounts = HashMap<String, Option<AccountId>>;

/// Fails if an earlier token with the same name is bound to another account. Tokens with the same name share
/// idempotency keys, so a trade of one account could be mistaken for a retry of the other's.
fn check_account(accounts: &mut Accounts, Token { name, account, .. }: &Token) -> Result<()> {
    let first = accounts.entry(name.to_string()).or_insert_with(|| account.clone());
    ensure!(
        first == account,
        "token {name}: an earlier token with this name has a different account; choose another name"
    );
    Ok(())
}

/// The lines of `text` that have more than a comment, without the comment and the spaces around them.
fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    input::lines(text).filter_map(|line| line.split('#').next()).map(str::trim).filter(|line| !line.is_empty())
}

/// Whether a line of `text` starts with one of these words.
fn has_line_with(text: &str, starts: &[&str]) -> bool {
    code_lines(text).any(|line| starts.iter().any(|start| line.starts_with(start)))
}

/// Validates one entry of the tokens file, and converts it to a token.
fn token(entry: TokenEntry) -> Result<Token> {
    let name = KeyScope::new(&entry.name)?;
    ensure!(!entry.scopes.is_empty(), "token {name}: scopes: expected at least one of trade, read, manage and admin");
    ensure!(
        entry.account.is_none()
            || !entry.scopes.iter().any(|scope| matches!(scope, Permission::Admin | Permission::Manage)),
        "token {name}: the scopes admin and manage act for all accounts; remove the scope or the account"
    );
    let hash = blake3::Hash::from_hex(&entry.hash)
        .with_context(|| format!("token {name}: hash: expected the output of 'bazaar tokens new'"))?;
    let expires =
        entry.expires.map(|date| date_of(&date).with_context(|| format!("token {name}: expires"))).transpose()?;
    Ok(Token { name, account: entry.account, hash, scopes: entry.scopes, expires })
}

fn today() -> Date {
    OffsetDateTime::now_utc().date()
}

/// Converts a TOML date. Fails if it has a time or an offset.
fn date_of(given: &Datetime) -> Result<Date> {
    match given {
        Datetime { date: Some(date), time: None, offset: None } => {
            Ok(Date::from_calendar_date(date.year.into(), date.month.try_into()?, date.day)?)
        }
        _ => bail!("expected a date such as 2030-01-31, got {given}"),
    }
}

/// Returns the date `days` days from today (UTC), in the format of the field `expires`.
pub fn date_in(days: u32) -> String {
    today().saturating_add(Duration::days(days.into())).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, secret: &str, rest: &str) -> String {
        format!("[[token]]\nname = \"{name}\"\nhash = \"{}\"\nscopes = [\"trade\"]\n{rest}\n", hash(secret))
    }

    #[test]
    fn a_mistake_costs_only_its_own_entry() {
        let good = [entry("shop", "old", ""), entry("shop", "new", "")];
        let mistakes = [
            (entry("a", "x", "scope = 1"), "`scope`"),
            (entry("a", "x", "\"unclosed"), "key with no value"),
            (entry("a b", "x", ""), "token name must be"),
            (entry("a", "x", "[[token]]\naccount = 'b'\n"), "`name`"),
            (entry("a", "x", "[[token]]\n[[token]]\naccount = 'b'\n"), "`name`"),
            ("[[tokn]]\nname = 'a'\n".into(), "`tokn`"),
        ];
        for (mistake, reason) in mistakes {
            let text = format!("{}{mistake}{}", good[0], good[1]);
            let (tokens, mistakes) = Tokens::parse_entries(&text);
            let found = ["old", "new", "x"].map(|secret| tokens.find(secret.as_bytes()).is_some());
            assert_eq!((found, mistakes.len()), ([true, true, false], 1), "{text}");
            assert_eq!(mistakes[0].to_string(), "in the entry starting at line 6");
            assert!(!format!("{:#}", mistakes[0]).contains(": line 1:"), "lines count from the start of the file");
            for error in [&mistakes[0], &Tokens::parse(&text).unwrap_err()] {
                assert!(format!("{error:#}").contains(reason), "{error:#}");
            }
        }
    }

    #[test]
    fn what_is_left_of_a_deleted_entry_is_reported() {
        let (tokens, mistakes) = Tokens::parse_entries(&entry("shop", "old", "[[token]]"));
        assert_eq!((tokens.find(b"old").is_some(), mistakes.len()), (true, 1));
        assert!(format!("{:#}", mistakes[0]).contains("line 5"), "{:#}", mistakes[0]);
    }

    #[test]
    fn a_skipped_entry_is_reported_with_the_line_of_its_mistake() {
        let (_, mistakes) = Tokens::parse_entries(&(entry("shop", "old", "") + &entry("a", "x", "scope = 1")));
        assert!(format!("{:#}", mistakes[0]).contains(": line 10:"), "{:#}", mistakes[0]);
    }

    #[test]
    fn a_permission_is_shown_as_in_the_tokens_file() {
        assert_eq!(Permission::ALL.map(|permission| permission.to_string().parse()), Permission::ALL.map(Ok));
    }

    #[test]
    fn only_the_last_token_of_a_client_warns_of_its_end() {
        let ending = |secret, days| entry("shop", secret, &format!("expires = {}", date_in(days)));
        let warning = |text: String| Tokens::parse(&text).unwrap().expiry_warning();
        assert!(warning(ending("old", 3)).is_some_and(|text| text.contains("shop")));
        assert_eq!(warning(ending("old", 3) + &ending("new", 90)), None);
    }

    #[test]
    fn tokens_expire_on_a_date_without_a_time() {
        let parsed = |text: &str| date_of(&text.parse().unwrap());
        for days in [0, 1, 30, 365, 3_650] {
            assert_eq!(parsed(&date_in(days)).unwrap(), today() + Duration::days(days.into()));
        }
        let error = parsed("2030-01-01T00:00:00Z").unwrap_err().to_string();
        assert_eq!(error, "expected a date such as 2030-01-31, got 2030-01-01T00:00:00Z");
    }

    #[test]
    fn tokens_above_the_limit_are_reported_and_the_others_stay_valid() {
        let file = |count: usize| (0..count).map(|number| entry("shop", &number.to_string(), "")).collect::<String>();
        assert_eq!(Tokens::parse(&file(TOKENS_MAX)).unwrap().0.len(), TOKENS_MAX);
        let too_many = file(TOKENS_MAX + 1);
        let expected = format!("too many tokens: {}, the limit is {TOKENS_MAX}", TOKENS_MAX + 1);
        assert_eq!(Tokens::parse(&too_many).unwrap_err().to_string(), expected);
        let (tokens, mistakes) = Tokens::parse_entries(&too_many);
        let is_valid = |number: &usize| tokens.find(number.to_string().as_bytes()).is_some();
        assert!((0..=TOKENS_MAX).filter(is_valid).eq(0..TOKENS_MAX));
        let mistakes: Vec<_> = mistakes.iter().map(ToString::to_string).collect();
        assert_eq!(mistakes, [format!("more than {TOKENS_MAX} tokens")]);
    }

    #[test]
    fn the_warning_names_the_first_client_that_loses_access_within_two_weeks() {
        let day = today();
        let ending = |name: &str, days| entry(name, &format!("{name}{days}"), &format!("expires = {}", date_in(days)));
        let expires = |name, days, others| {
            Some(format!("the token {name} expires on {}{others}; add a new one with the same name", date_in(days)))
        };
        let nobody = Some("no token is valid, so nobody can trade; add one to the tokens file".to_owned());
        for (text, expected) in [
            (ending("a", 14), expires("a", 14, "")),
            (ending("a", 15), None),
            (ending("a", 5) + &ending("b", 3) + &ending("c", 4), expires("b", 3, ", and 2 more soon after")),
            ((2..12).map(|days| ending("a", days)).collect(), expires("a", 11, "")),
            (ending("a", 0) + &ending("b", 90), None),
            (ending("a", 3) + "account = 'alice'", None),
            (ending("a", 0), nobody.clone()),
            (String::new(), nobody),
        ] {
            let found = Tokens::parse(&text).unwrap().expiry_warning();
            assert!(found == expected || today() != day, "{text}: {found:?}");
        }
    }
}
