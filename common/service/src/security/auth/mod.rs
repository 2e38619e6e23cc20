//! Authentication and authorization with tokens. Without `[auth]` in the configuration, all requests are allowed.

mod guard;
pub mod tokens;

use std::sync::Arc;

use anyhow::{Context, Result};
use axum::http::{HeaderMap, header};
use bazaar_domain::{ErrorKind, KeyScope, config::AuthConfig};

pub use self::guard::Sender;
use self::tokens::{Permission, Tokens};
use crate::{
    ApiFailure,
    security::{reload, reload::Reloaded},
};

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Auth(Option<Arc<TokensFile>>);

/// Reloaded when the file changes.
#[derive(Debug)]
struct TokensFile {
    file: String,
    anonymous_reads: bool,
    tokens: Reloaded<String, Arc<Tokens>>,
}

impl Auth {
    /// Loads the tokens and reloads them when their file changes, until the result is dropped.
    pub fn load(config: Option<&AuthConfig>) -> Result<Self> {
        let Some(AuthConfig { tokens: file, anonymous_reads }) = config else { return Ok(Self::default()) };
        let content = read(file)?;
        let tokens = parse(file, &content)?;
        let tokens = Reloaded::new(content, tokens);
        let file = Arc::new(TokensFile { file: file.clone(), anonymous_reads: *anonymous_reads, tokens });
        reload::keep_fresh(&file, TokensFile::reload).context("cannot install the handler for SIGHUP")?;
        Ok(Self(Some(file)))
    }

    /// Reloads a changed file now. If it is invalid, logs the error and keeps the previous tokens.
    pub fn reload(&self) {
        if let Some(file) = &self.0 {
            file.reload();
        }
    }

    /// Whether requests need a token.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// A later check of the same request, for long-running responses: the token can expire or be removed.
    pub fn still_permits(&self, headers: &HeaderMap, wanted: Permission) -> impl Fn() -> bool + Send + Sync + use<> {
        let mut copy = HeaderMap::new();
        for value in headers.get_all(header::AUTHORIZATION) {
            copy.append(header::AUTHORIZATION, value.clone());
        }
        let auth = self.clone();
        move || auth.check(&copy, wanted).is_ok()
    }

    /// Checks the token of a request and returns its name, or `None` if the request needs no token.
    pub fn check(&self, headers: &HeaderMap, wanted: Permission) -> Result<Option<KeyScope>, ApiFailure> {
        let Some(file) = &self.0 else { return Ok(None) };
        let mut values = headers.get_all(header::AUTHORIZATION).iter();
        let token = match (values.next(), values.next()) {
            (None, _) if wanted == Permission::Read && file.anonymous_reads => return Ok(None),
            (Some(header), None) => header.to_str().ok().and_then(bearer),
            _ => None,
        };
        let unauthenticated = |text: &str| ApiFailure::new(ErrorKind::Unauthenticated, text);
        let token = token
            .ok_or_else(|| unauthenticated("missing token; send the header 'Authorization: Bearer TOKEN' once"))?;
        let tokens = file.tokens.current();
        let found = tokens.find(token).ok_or_else(|| unauthenticated("the token is invalid or has expired"))?;
        if !found.permits(wanted) {
            let message = format!("the token '{}' lacks the scope '{wanted}'", found.name());
            return Err(ApiFailure::new(ErrorKind::Forbidden, message));
        }
        Ok(Some(found.name().clone()))
    }
}

/// Parses `Bearer TOKEN` (RFC 6750, section 2.1). The scheme is case-insensitive (RFC 9110, section 11.1).
fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn read(file: &str) -> Result<String> {
    std::fs::read_to_string(file).with_context(|| format!("cannot read the tokens file {file}"))
}

fn parse(file: &str, content: &str) -> Result<Arc<Tokens>> {
    Tokens::parse(content).map(Arc::new).with_context(|| file.to_owned())
}

impl TokensFile {
    fn reload(&self) {
        let file = self.file.as_str();
        self.tokens.reload("tokens", file, || read(file), |content| parse(file, content));
    }
}
