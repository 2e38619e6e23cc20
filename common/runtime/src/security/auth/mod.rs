//! Token authentication and authorization.
//!
//! A client sends its token in the `Authorization: Bearer TOKEN` header. [`Auth`] looks it up in the file of
//! [`tokens`], which is reloaded while the process runs, and checks that the token has the scope that the route needs.
//! The result is a [`Sender`], which handlers ask about accounts. Without `[auth]` in the configuration, no request
//! needs a token.
//!
//! Two rules isolate clients from each other:
//!
//! - A token can be bound to an account. It then trades only as that account, and sees only the orders and baskets of
//!   that account. A request without a token sees no order or basket at all, so omitting the token gains nothing.
//! - Idempotency keys are scoped by token name. Two clients that happen to choose the same key do not get each other's
//!   results.
//!
//! For example, take a token with the `trade` scope that is bound to the account `alice`. Its trade without an account
//! is made for `alice`, its trade for `bob` is forbidden, and `bob`'s order is not found.
//!
//! Start with [`Auth::check`].

pub mod tokens;

use std::sync::Arc;

use anyhow::{Context, Result};
use axum::http::{HeaderMap, header};
use bazaar_protocol::{ApiError, ErrorKind, config::AuthConfig, internal::Shared};
use bazaar_shop::{AccountId, KeyScope, filter::AccountFilter};

use self::tokens::{Permission, Token, Tokens};
use crate::{
    security::{
        agreement,
        reload::{self, Reloaded},
    },
    telemetry::{
        metrics::AUTH_REFUSALS,
        warnings::{self, Topic},
    },
    text_file,
};

const MISSING_TOKEN: &str = "missing token (expected one header 'Authorization: Bearer TOKEN')";

/// Who sent a request. Cheap to clone.
#[derive(Debug, Clone)]
pub enum Sender {
    /// Tokens are disabled. The sender may do everything except manage stocks, which is then possible only on the
    /// catalog's port.
    Unrestricted,
    /// Tokens are enabled, but this request was allowed without one.
    Anonymous,
    Token(Arc<Token>),
}

impl Sender {
    /// The sender of a request that has passed [`Auth::admit`].
    ///
    /// # Errors
    /// `forbidden` if no check has run. That is a routing bug, so this fails closed.
    pub fn of(extensions: &axum::http::Extensions) -> Result<Self, ApiError> {
        let unchecked =
            || ApiError::new(ErrorKind::Forbidden, "this route has no authorization check; report this bug");
        extensions.get().cloned().ok_or_else(unchecked)
    }

    /// The name of the sender's token, if it has one. Idempotency keys are stored under this name, so that the keys of
    /// two clients never collide.
    pub fn scope(&self) -> Option<&KeyScope> {
        if let Self::Token(token) = self { Some(&token.name) } else { None }
    }

    /// The account to which the token is bound.
    pub fn account(&self) -> Option<&AccountId> {
        if let Self::Token(token) = self { token.account.as_ref() } else { None }
    }

    /// Whether the sender has the permission `wanted`.
    pub fn permits(&self, wanted: Permission) -> bool {
        match self {
            Self::Unrestricted => wanted != Permission::Manage,
            Self::Anonymous => false,
            Self::Token(token) => token.permits(wanted),
        }
    }

    /// Checks that the sender has a token with the `manage` scope.
    ///
    /// # Errors
    /// `forbidden`, with a message saying that `what` requires the scope.
    pub fn require_manager(&self, what: &str) -> Result<(), ApiError> {
        if self.permits(Permission::Manage) {
            return Ok(());
        }
        let mut message = format!("{what} needs a token with the scope 'manage'");
        if matches!(self, Self::Unrestricted) {
            message += "; this cluster has no tokens, so change the stock with 'bazaar stocks'";
        }
        Err(ApiError::new(ErrorKind::Forbidden, message))
    }

    /// Whether the sender may see the data of all accounts.
    pub fn sees_all(&self) -> bool {
        !matches!(self, Self::Anonymous) && self.account().is_none()
    }

    /// Whether the sender may see an order or a basket of this account.
    pub fn sees(&self, account: Option<&AccountId>) -> bool {
        self.sees_all() || self.account().is_some_and(|own| account == Some(own))
    }

    /// Returns the filter for a list of orders, baskets or events. `named` is the requested account. Without one, the
    /// list includes everything that the sender may see.
    ///
    /// # Errors
    /// As [`Self::choose_account`].
    pub fn account_filter(&self, named: Option<AccountId>) -> Result<AccountFilter, ApiError> {
        self.choose_account(named).map(AccountFilter::from)
    }

    /// Checks the `account` of a request like [`Self::choose_account`], and fills in the token's account if the request
    /// specifies none. Returns whether it was filled in.
    pub fn imply_account(&self, account: &mut Option<AccountId>) -> Result<bool, ApiError> {
        let was_missing = account.is_none();
        *account = self.choose_account(account.take())?;
        Ok(was_missing && account.is_some())
    }

    /// The account the request specifies, or else the one its token is bound to.
    ///
    /// # Errors
    /// `forbidden` if the token is bound to another account; `unauthenticated` for an anonymous request.
    pub fn choose_account(&self, named: Option<AccountId>) -> Result<Option<AccountId>, ApiError> {
        match (named, self.account()) {
            (named, _) if self.sees(named.as_ref()) => Ok(named),
            (None, Some(own)) => Ok(Some(own.clone())),
            (Some(named), Some(own)) => {
                let message = format!("the token is bound to account '{own}'; use another token for account '{named}'");
                Err(ApiError::new(ErrorKind::Forbidden, message))
            }
            (_, None) => Err(ApiError::new(ErrorKind::Unauthenticated, MISSING_TOKEN)),
        }
    }
}

/// The tokens of a process. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Auth(Option<Arc<TokensFile>>);

/// The tokens file and its current content, which is reloaded when the file changes.
#[derive(Debug)]
struct TokensFile {
    file: String,
    anonymous_reads: bool,
    tokens: Reloaded<String, Arc<Tokens>>,
}

impl Auth {
    /// Loads the tokens file, and keeps reloading it until the result is dropped. Without a `config`, tokens are
    /// disabled.
    ///
    /// Invalid entries are skipped with a warning, as in a reload. If startup were stricter than a reload, an edit that
    /// seemed to work would keep the process down after its next restart.
    pub fn load(config: Option<&AuthConfig>) -> Result<Self> {
        let Some(AuthConfig { tokens: file, anonymous_reads }) = config else { return Ok(Self::default()) };
        let content = read(file)?;
        let tokens = parse(file, &content, None)?;
        warnings::set(Topic::Token, file, tokens.expiry_warning());
        let tokens = Reloaded::new(content, tokens);
        let file = Arc::new(TokensFile { file: file.clone(), anonymous_reads: *anonymous_reads, tokens });
        reload::keep_fresh(&file, TokensFile::reload);
        Ok(Self(Some(file)))
    }

    /// Reloads the tokens file now if it has changed, and skips its invalid entries. If the file cannot be read as a
    /// whole, the previous tokens stay valid.
    pub fn reload(&self) {
        if let Some(file) = &self.0 {
            file.reload();
        }
    }

    /// Whether requests need a token.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// The permission that a lookup of stocks needs. With `anonymous_reads` it needs none, but a token that the request
    /// has must still be valid.
    pub fn lookup_permission(&self, headers: &HeaderMap) -> Option<Permission> {
        let is_open = self.0.as_ref().is_some_and(|file| file.anonymous_reads);
        (!is_open || headers.contains_key(header::AUTHORIZATION)).then_some(Permission::Read)
    }

    /// Returns a function that lets a long-lived response, such as a stream, recheck the sender's read permission. The
    /// function returns `false` once the token expires, is removed, or is bound to another account.
    pub fn still_permits(&self, headers: &HeaderMap, sender: Sender) -> impl Fn() -> bool + Send + Sync + use<> {
        let mut copy = HeaderMap::new();
        for value in headers.get_all(header::AUTHORIZATION) {
            copy.append(header::AUTHORIZATION, value.clone());
        }
        let auth = self.clone();
        move || auth.check(&copy, Permission::Read).is_ok_and(|now| now.account() == sender.account())
    }

    /// Checks the token of a new request like [`Self::check`], and counts a rejection in the metrics. `wanted` is
    /// `None` for a route that needs no token.
    pub fn admit(&self, headers: &HeaderMap, wanted: Option<Permission>) -> Result<Sender, ApiError> {
        let Some(wanted) = wanted else {
            return Ok(if self.is_on() { Sender::Anonymous } else { Sender::Unrestricted });
        };
        let checked = self.check(headers, wanted);
        checked.inspect_err(|error| AUTH_REFUSALS.counter_of(&[error.kind.as_str()]).increment(1))
    }

    /// Checks a request's token.
    ///
    /// # Errors
    /// `unauthenticated` if the token is missing, unknown or expired; `forbidden` if it lacks the permission.
    pub fn check(&self, headers: &HeaderMap, wanted: Permission) -> Result<Sender, ApiError> {
        let Some(file) = &self.0 else { return Ok(Sender::Unrestricted) };
        let mut values = headers.get_all(header::AUTHORIZATION).iter();
        let token = match (values.next(), values.next()) {
            (Some(header), None) => bearer(header.as_bytes()),
            // Reject a missing or duplicate header: a proxy could have checked the other token.
            _ => None,
        };
        let unauthenticated = |text: &str| ApiError::new(ErrorKind::Unauthenticated, text);
        let token = token.ok_or_else(|| unauthenticated(MISSING_TOKEN))?;
        let tokens = file.tokens.current();
        let found = tokens.find(token).ok_or_else(|| unauthenticated("the token is invalid or has expired"))?;
        if !found.permits(wanted) {
            let message = format!("the token '{}' lacks the scope '{wanted}'", found.name);
            return Err(ApiError::new(ErrorKind::Forbidden, message));
        }
        Ok(Sender::Token(Arc::clone(found)))
    }
}

/// Parses `Bearer TOKEN` (RFC 6750, section 2.1). The scheme is case-insensitive (RFC 9110, section 11.1).
fn bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked("bearer ".len())?;
    if scheme.eq_ignore_ascii_case(b"bearer ") { Some(token.trim_ascii()) } else { None }
}

/// Reads the tokens file.
fn read(file: &str) -> Result<String> {
    text_file::read(file, text_file::SETTINGS).context("cannot load the tokens")
}

/// Parses the content of the tokens file. Invalid entries are skipped with a warning.
///
/// Fails if no entry is valid, so that the `previous` tokens stay: a file that an editor has ruined would lock out every
/// client. A file from which a token was deleted always counts, because a typo must not keep a leaked token valid.
fn parse(file: &str, content: &str, previous: Option<&Tokens>) -> Result<Arc<Tokens>> {
    let (tokens, mut mistakes) = Tokens::parse_entries(content);
    if tokens.is_empty()
        && !mistakes.is_empty()
        && previous.is_some_and(|previous| !previous.is_any_deleted_in(content))
    {
        return Err(mistakes.swap_remove(0).context("no entry is valid"));
    }
    reload::warn_of_skipped(file, &mistakes);
    agreement::note(Shared::Tokens, &tokens.canonical());
    Ok(Arc::new(tokens))
}

/// Checks the tokens file for `bazaar config check`, and fails on any error. Servers skip invalid entries instead.
pub fn check_file(AuthConfig { tokens: file, .. }: &AuthConfig) -> Result<()> {
    Tokens::parse(&read(file)?).map(drop).with_context(|| file.clone())
}

impl TokensFile {
    /// Rereads the tokens file, applies any changes and updates the token expiry warning.
    fn reload(&self) {
        let file = self.file.as_str();
        self.tokens.reload("tokens", file, || read(file), |content| parse(file, content, Some(&self.tokens.current())));
        warnings::set(Topic::Token, file, self.tokens.current().expiry_warning());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_whose_sender_nobody_has_checked_is_refused() {
        assert_eq!(Sender::of(&axum::http::Extensions::new()).unwrap_err().kind, ErrorKind::Forbidden);
    }
}
