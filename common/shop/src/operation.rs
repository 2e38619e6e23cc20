//! The operations in the Raft log, as clients requested them. `CONTRIBUTING.md` shows how to add one.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    limits::{BASKET_LINES_MAX, BASKET_LINES_USUAL, HOLD_SECONDS_MAX},
    values::{AccountId, Cents, IdempotencyKey, InvalidValue, Quantity, Reference, Side, StockName, Timestamp},
    version::{self, ClusterVersion},
};

/// The content of one log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The entry raises the cluster to this version if necessary.
    pub version: ClusterVersion,
    /// When the leader received the operations.
    pub time: Timestamp,
    /// The operations, which are decided in order and independently. A command without operations is a *sweep*: it ends
    /// expired holds.
    pub operations: Vec<Operation>,
}

impl Command {
    /// Creates a command with the newest cluster version and timestamp 0, for tests and examples.
    pub fn new(operations: Vec<impl Into<Operation>>) -> Self {
        let operations = operations.into_iter().map(Into::into).collect();
        Self { version: version::NEWEST, time: Timestamp::from_millis(0), operations }
    }
}

/// A change to the replicated state. Add new variants at the end, because their position is their tag in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Trade(Trade),
    Listing(Listing),
    Basket(NewBasket),
    OnBasket(BasketRequest),
    Return(Return),
}

impl Operation {
    /// The idempotency key of this operation. All kinds of operations share one key space, so a key that was used for a
    /// trade cannot be used for a basket.
    pub fn key(&self) -> &IdempotencyKey {
        match self {
            Self::Trade(trade) => &trade.key,
            Self::Listing(listing) => &listing.key,
            Self::Basket(basket) => &basket.key,
            Self::OnBasket(request) => &request.key,
            Self::Return(request) => &request.key,
        }
    }

    /// A hash of the request, which distinguishes a retry from a different request with the same key. It covers what
    /// the client sent, and nothing that the service added. It is stored, so it must never change for a given request.
    #[cfg(feature = "internal")]
    pub fn fingerprint(&self) -> u64 {
        match self {
            // The numbers 1 to 4 below (and 0 for a trade) provide domain separation between operation kinds.
            Self::Trade(trade) => trade.fingerprint(),
            Self::Listing(Listing { key: _, name, change, reference }) => fingerprint(1, &(name, change, reference)),
            Self::Basket(NewBasket { key: _, lines, account, is_account_implied, reference, hold_seconds }) => {
                let sent_account = if *is_account_implied { &None } else { account };
                fingerprint(2, &(lines, sent_account, reference, hold_seconds))
            }
            // Fields added by the frontend, such as `actor`, are excluded because they can differ in a retry.
            Self::OnBasket(BasketRequest { id, action, .. }) => fingerprint(3, &(id, action)),
            Self::Return(Return { number, quantity, restock, .. }) => fingerprint(4, &(number, quantity, restock)),
        }
    }

    /// The minimum cluster version for this operation. Below it, the operation fails with `upgrading`.
    pub fn min_version(&self) -> ClusterVersion {
        // No wildcards: whoever adds a variant must choose its version.
        match self {
            Self::Trade(_) | Self::Listing(_) | Self::Basket(_) | Self::OnBasket(_) | Self::Return(_) => 1,
        }
    }

    /// Checks the limits that the types cannot express. Apply relies on them, so the leader proposes only operations
    /// that pass this check.
    ///
    /// # Errors
    /// If a line count or a duration is out of range, or a hold contains a sell.
    pub fn validate(&self) -> Result<(), InvalidValue> {
        match self {
            Self::Basket(basket) => match basket.hold_seconds {
                Some(_) => validate_held(&basket.lines).and(validate_seconds(basket.hold_seconds)),
                None => validate_count(basket.lines.len()),
            },
            Self::OnBasket(request) => request.action.validate(),
            Self::Trade(_) | Self::Listing(_) | Self::Return(_) => Ok(()),
        }
    }

    /// Estimates the cost of applying this operation, where a single trade counts as 1. Queues and log entries limit
    /// the sum of these weights.
    pub fn weight(&self) -> usize {
        match self {
            Self::Trade(_) | Self::Listing(_) | Self::Return(_) => 1,
            Self::Basket(basket) => basket.lines.len().max(1),
            Self::OnBasket(request) => usize::from(request.lines_max()) + request.action.line_count(),
        }
    }
}

impl From<Trade> for Operation {
    fn from(trade: Trade) -> Self {
        Self::Trade(trade)
    }
}

impl From<Listing> for Operation {
    fn from(listing: Listing) -> Self {
        Self::Listing(listing)
    }
}

/// A request to buy or sell units of one stock, with its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trade {
    pub key: IdempotencyKey,
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// A buy at a higher price, or a sell at a lower one, is rejected.
    pub limit_price: Option<Cents>,
    /// A unit price set by a manager, overriding the stock's price.
    pub price: Option<Cents>,
    /// If set, the trade is rejected unless the stock has this version.
    pub stock_version: Option<u64>,
    pub reference: Option<Reference>,
    pub account: Option<AccountId>,
    /// Whether the frontend took `account` from the client's token because the request omitted it.
    pub is_account_implied: bool,
    /// See [`crate::Order::legacy_side`].
    pub legacy_side: Option<Box<str>>,
}

impl Trade {
    /// Creates a trade without a price limit, an account or a reference.
    pub fn new(key: IdempotencyKey, name: StockName, side: Side, quantity: Quantity) -> Self {
        Self {
            key,
            name,
            side,
            quantity,
            limit_price: None,
            price: None,
            stock_version: None,
            reference: None,
            account: None,
            is_account_implied: false,
            legacy_side: None,
        }
    }

    /// This trade as a basket line, so that trades and baskets can share their rules.
    pub fn line(&self) -> Line {
        Line {
            name: self.name,
            side: self.side,
            quantity: self.quantity,
            limit_price: self.limit_price,
            price: self.price,
        }
    }

    /// A hash of what the client sent, which distinguishes a retry from a different request. See
    /// [`Operation::fingerprint`].
    #[cfg(feature = "internal")]
    pub fn fingerprint(&self) -> u64 {
        let Self {
            key: _,
            name,
            side,
            quantity,
            limit_price,
            price,
            stock_version,
            reference,
            account,
            is_account_implied,
            legacy_side: _,
        } = self;
        // Exclude an account taken from the client's token. The token may be bound to another account before
        // a retry, and the retry must still have the same hash.
        let account = if *is_account_implied { &None } else { account };
        fingerprint(0, &(name, side, quantity, limit_price, price, stock_version, reference, account))
    }
}

/// A buy or a sell in a basket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// A buy at a higher price, or a sell at a lower one, is rejected.
    pub limit_price: Option<Cents>,
    /// The price per unit, overriding the stock's price.
    pub price: Option<Cents>,
}

/// Trades that execute atomically: all or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBasket {
    pub key: IdempotencyKey,
    pub lines: Vec<Line>,
    pub account: Option<AccountId>,
    /// Whether the frontend took `account` from the client's token because the request omitted it.
    pub is_account_implied: bool,
    pub reference: Option<Reference>,
    /// Reserves quantities and prices for this long, instead of creating orders immediately.
    pub hold_seconds: Option<u32>,
}

/// Checks that a request has 1 to `BASKET_LINES_MAX` lines.
fn validate_count(count: usize) -> Result<(), InvalidValue> {
    if (1..=BASKET_LINES_MAX).contains(&count) {
        return Ok(());
    }
    Err(InvalidValue(format!("lines: expected 1 to {BASKET_LINES_MAX} lines, got {count}")))
}

/// Checks a hold's line count, and that all lines are buys.
fn validate_held(lines: &[Line]) -> Result<(), InvalidValue> {
    validate_count(lines.len())?;
    match lines.iter().position(|line| line.side == Side::Sell) {
        Some(index) => Err(InvalidValue(format!("lines[{index}]: only buys can be held; sell in another basket"))),
        None => Ok(()),
    }
}

/// Checks that the duration of a hold, if one is given, is 1 to `HOLD_SECONDS_MAX` seconds.
fn validate_seconds(hold_seconds: Option<u32>) -> Result<(), InvalidValue> {
    match hold_seconds.filter(|seconds| !(1..=HOLD_SECONDS_MAX).contains(seconds)) {
        Some(seconds) => Err(InvalidValue(format!("hold_seconds: expected 1 to {HOLD_SECONDS_MAX}, got {seconds}"))),
        None => Ok(()),
    }
}

/// A request about an existing basket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BasketRequest {
    pub key: IdempotencyKey,
    /// The basket id.
    pub id: u64,
    pub action: BasketAction,
    pub actor: Actor,
    /// The basket's line count, if an earlier attempt found it unusually large.
    pub lines: Option<u16>,
}

impl BasketRequest {
    /// The number of lines that this request counts as in queues and log entries. If the basket has more, apply does
    /// not execute the request, and asks for a retry with the real number.
    pub fn lines_max(&self) -> u16 {
        self.lines.unwrap_or(0).max(BASKET_LINES_USUAL)
    }
}

/// What a [`BasketRequest`] does with its basket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BasketAction {
    /// Turns a hold into orders. With a `version`, this is a compare-and-set: the hold must be open and have that
    /// version, so at most one key ever succeeds. Without one, the hold must be unchanged.
    Confirm {
        version: Option<u64>,
    },
    Cancel,
    /// Replaces a hold's lines, its deadline (relative to now), or both.
    Change {
        lines: Option<Vec<Line>>,
        hold_seconds: Option<u32>,
    },
    /// Returns these lines of a confirmed basket, all or none. Without `lines`, it returns all bought units that have
    /// not been returned yet.
    Return {
        lines: Option<Vec<ReturnedLine>>,
        restock: bool,
    },
}

/// Units of one line of a basket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ReturnedLine {
    /// The zero-based index in the basket's `lines`.
    #[cfg_attr(feature = "internal", schema(maximum = 2047))]
    pub index: usize,
    pub quantity: Quantity,
}

impl ReturnedLine {
    /// Selects `quantity` units of the line with this index.
    pub fn new(index: usize, quantity: Quantity) -> Self {
        Self { index, quantity }
    }
}

impl BasketAction {
    /// The name of this action on the command line, such as `confirm`.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Confirm { .. } => "confirm",
            Self::Cancel => "cancel",
            Self::Change { .. } => "change",
            Self::Return { .. } => "return",
        }
    }

    /// The number of lines in the request.
    pub fn line_count(&self) -> usize {
        match self {
            Self::Confirm { .. } | Self::Cancel => 0,
            Self::Change { lines, .. } => lines.as_ref().map_or(0, Vec::len),
            Self::Return { lines, .. } => lines.as_ref().map_or(0, Vec::len),
        }
    }

    /// Checks the line count and the duration. Also rejects a change that is empty or has a sell, and a return that
    /// lists a line twice.
    pub fn validate(&self) -> Result<(), InvalidValue> {
        match self {
            Self::Confirm { .. } | Self::Cancel | Self::Return { lines: None, .. } => Ok(()),
            Self::Change { lines: None, hold_seconds: None } => {
                Err(InvalidValue("send lines, hold_seconds or both".into()))
            }
            Self::Change { lines, hold_seconds } => {
                lines.iter().try_for_each(|lines| validate_held(lines)).and(validate_seconds(*hold_seconds))
            }
            Self::Return { lines: Some(lines), .. } => {
                validate_count(lines.len())?;
                let mut seen = BTreeSet::new();
                match lines.iter().find(|line| !seen.insert(line.index)) {
                    Some(line) => Err(InvalidValue(format!("lines: the index {} appears twice", line.index))),
                    None => Ok(()),
                }
            }
        }
    }
}

/// A request to sell units of a buy back at its price.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Return {
    pub key: IdempotencyKey,
    /// The order number.
    pub number: u64,
    /// `None` returns all that is left of the order.
    pub quantity: Option<Quantity>,
    /// Whether the units can be sold again.
    pub restock: bool,
    pub actor: Actor,
}

/// Which baskets and orders the sender of a request may change. The scope of the request's key identifies its token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Actor {
    /// The sender may change any basket or order. In a cluster without tokens, every sender is an administrator.
    Admin,
    /// The sender may change the baskets and orders created with the same token.
    Token,
    /// Like [`Self::Token`], for a token that is bound to this account. Baskets and orders of other accounts are
    /// reported as not found.
    Bound(AccountId),
}

/// Who may sell a stock: `anyone`, only accounts that own it (`owners`), or `nobody`, the default for a new stock.
/// `nobody` still allows returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Sellers {
    Anyone,
    Owners,
    #[default]
    Nobody,
}

impl fmt::Display for Sellers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A formatter is a serde serializer, so this writes the same lower-case name as in JSON.
        self.serialize(f)
    }
}

impl FromStr for Sellers {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let found = [Self::Anyone, Self::Owners, Self::Nobody].into_iter().find(|one| one.to_string() == text);
        found.ok_or_else(|| InvalidValue("sellers must be 'anyone', 'owners' or 'nobody'".into()))
    }
}

/// A request to list, change or remove a stock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Ensures that the change happens at most once. Listings and trades share one key space.
    pub key: IdempotencyKey,
    pub name: StockName,
    pub change: ListingChange,
    /// Free-form text from the manager, for the feed.
    pub reference: Option<Reference>,
}

/// What a [`Listing`] does with its stock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListingChange {
    /// Puts a new or removed stock on the market.
    List {
        price: Cents,
        quantity: u64,
        /// A sell that would raise the units on hand above this number is rejected.
        max_quantity: Option<u64>,
        sellers: Sellers,
        max_per_account: Option<u64>,
    },
    Reprice {
        price: Cents,
    },
    /// Adds to the units on hand.
    Restock {
        quantity: u64,
    },
    /// Takes the remaining quantity off the market. The stock is not found until it is listed again.
    Remove,
    Update(Update),
}

impl ListingChange {
    /// Lists a stock that anyone may buy and sell, without limits.
    pub fn list(price: Cents, quantity: u64) -> Self {
        Self::List { price, quantity, max_quantity: None, sellers: Sellers::Anyone, max_per_account: None }
    }
}

/// Updates several stock fields atomically. `None` keeps a field, and `Some(None)` removes a maximum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub price: Option<Cents>,
    pub quantity: Option<QuantityChange>,
    pub max_quantity: Option<Option<u64>>,
    pub sellers: Option<Sellers>,
    pub max_per_account: Option<Option<u64>>,
    pub open: Option<bool>,
    /// The update is rejected unless the stock has this version.
    pub version: Option<u64>,
}

/// A change to the units on hand. It can leave fewer than are held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuantityChange {
    /// Sets the units available to buy, excluding held units.
    Available(u64),
    /// Sets the units on hand to the result of a count. With `since`, the count was taken at an earlier version of the
    /// stock, and the sales and returns after that version are applied to it.
    Count { on_hand: u64, since: Option<Since> },
    /// Removes this many units. It is rejected if fewer are on hand.
    Lower(u64),
}

/// The stock's state when it was counted. Later sales and returns still apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Since {
    /// The change is rejected if a manager changed the units after this version.
    #[cfg_attr(feature = "internal", schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64))]
    pub version: u64,
    #[cfg_attr(feature = "internal", schema(maximum = 1_000_000_000_000_000_u64))]
    pub on_hand: u64,
}

impl Listing {
    /// A change without a reference.
    pub fn new(key: IdempotencyKey, name: StockName, change: ListingChange) -> Self {
        Self { key, name, change, reference: None }
    }
}

/// Hashes the fields of a request to the first eight bytes of BLAKE3. Each kind of operation passes its own `kind`, so
/// that different operations with equal fields get different hashes.
#[cfg(feature = "internal")]
fn fingerprint(kind: u8, fields: &impl Serialize) -> u64 {
    let hash = blake3::hash(&crate::codec::encode(&(kind, fields)));
    u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}
