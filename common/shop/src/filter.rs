//! Selects orders, events and holds by their owner.

use serde::{Deserialize, Serialize};

use crate::values::AccountId;

/// Filters orders, events or holds by account.
///
/// The leader filters before paginating. If a frontend filtered afterwards, the page cursor would reveal the hidden
/// items.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountFilter {
    #[default]
    Any,
    /// Only those that belong to no account.
    NoAccount,
    Account(AccountId),
}

impl AccountFilter {
    /// Whether an item that belongs to `account`, or to no account, passes this filter.
    pub fn matches(&self, account: Option<&AccountId>) -> bool {
        *self == Self::Any || self.named() == account
    }

    /// The account that this filter selects, if it selects exactly one.
    pub fn named(&self) -> Option<&AccountId> {
        if let Self::Account(account) = self { Some(account) } else { None }
    }
}

impl From<Option<AccountId>> for AccountFilter {
    /// Selects the named account. `None` selects everything, not just the items without an account.
    fn from(named: Option<AccountId>) -> Self {
        named.map_or(Self::Any, Self::Account)
    }
}

/// A query for up to `limit` open holds with ids above `after`. A page ends early when its baskets have many lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenHolds {
    /// Selects the holds created with the named token. If set, `account` is ignored.
    pub token: Option<String>,
    pub account: AccountFilter,
    pub after: u64,
    pub limit: usize,
}
