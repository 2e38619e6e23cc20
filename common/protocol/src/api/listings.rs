//! `POST /admin/stocks` and its batch, which the catalog and the frontends both serve. This module parses a change, and
//! turns the leader's decision into a result. The change goes through the order log like a trade.

use bazaar_shop::{
    Cents, IdempotencyKey, Listing, ListingChange, Reference, Rejection, Sellers, StockName,
    limits::STOCK_QUANTITY_MAX,
    operation::{QuantityChange, Since, Update},
    order::{Decision, Outcome},
    values::RequestedPrice,
};
use serde::Serialize;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{KnownFormat, ObjectBuilder, OneOfBuilder, RefOr, Schema, SchemaFormat, Type},
};

use super::{
    admin::{ListingAction as Action, ListingBody, ListingReceipt},
    cluster_number::{NO_VERSION, is_own},
};
use crate::{ApiError, Attempt, ClusterId, ErrorKind};

/// The reasons why the leader rejects a change.
pub const LISTING_ERRORS: [ErrorKind; 8] = [
    ErrorKind::StockNotFound,
    ErrorKind::QuantityLimit,
    ErrorKind::AlreadyListed,
    ErrorKind::TooManyStocks,
    ErrorKind::KeyReused,
    ErrorKind::InsufficientQuantity,
    ErrorKind::StockChanged,
    ErrorKind::StockHeld,
];

/// How a process reaches the order leader. The catalog and the frontend each have an implementation.
pub trait Leader: Sync {
    /// Returns the id of the cluster that this process belongs to.
    fn cluster(&self) -> impl Future<Output = Result<ClusterId, ApiError>> + Send;

    /// Sends stock changes to the leader and returns one decision for each.
    fn submit(&self, listings: &[Listing]) -> impl Future<Output = Result<Vec<Decision>, ApiError>> + Send;
}

/// A batch of stock changes.
// Schema only. The code reads and writes a `ListingBatchBody`.
#[derive(Debug, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = StockBatchBody)]
pub struct ListingBatchRequest {
    /// Give each change its own `key`, or a retry applies it again.
    #[schema(min_items = 1, max_items = 1000)]
    changes: Vec<ListingRequest>,
}

/// A stock change.
// Schema only: documents each action's fields. The code reads and writes a `ListingBody`.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "action", rename_all = "lowercase")]
#[schema(as = StockChangeBody)]
pub enum ListingRequest {
    List {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
        #[schema(value_type = RequestedPrice)]
        price: Cents,
        #[schema(maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64, nullable = false)]
        max_quantity: Option<u64>,
        #[schema(nullable = false)]
        sellers: Option<Sellers>,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64, nullable = false)]
        max_per_account: Option<u64>,
    },
    Reprice {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
        #[schema(value_type = RequestedPrice)]
        price: Cents,
    },
    Restock {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
    },
    Remove {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
    },
    /// Subtracts from the units on hand, even below the held quantity.
    Lower {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
        /// The change is rejected unless the stock has this version. The `X-Cluster-Id` header identifies its cluster.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64, nullable = false)]
        version: Option<u64>,
    },
    /// Updates the given fields atomically and leaves the others unchanged.
    Set {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
        #[schema(value_type = Option<RequestedPrice>)]
        price: Option<Cents>,
        /// The unsold units in stock: includes held units, but not sold units awaiting shipment.
        /// It can be less than the held quantity. A count that could overwrite a sale needs `since` or `version`.
        #[schema(maximum = 1_000_000_000_000_000_u64)]
        on_hand: Option<u64>,
        /// With `on_hand`: the stock as it was when it was counted.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(nullable = false)]
        since: Option<Since>,
        /// False closes the stock.
        open: Option<bool>,
        /// An alternative to `on_hand`: the available quantity, excluding held units. If it could overwrite a sale or a
        /// hold, it needs `version`.
        #[schema(maximum = 1_000_000_000_000_000_u64)]
        quantity: Option<u64>,
        #[schema(nullable = false)]
        max_quantity: Option<Maximum>,
        #[schema(nullable = false)]
        sellers: Option<Sellers>,
        #[schema(nullable = false)]
        max_per_account: Option<Maximum>,
        /// The change is rejected unless the stock has this version. The `X-Cluster-Id` header identifies its cluster.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64, nullable = false)]
        version: Option<u64>,
    },
}

/// The schema of a maximum in the action `set`.
#[derive(Debug, Serialize)]
pub struct Maximum;

impl ToSchema for Maximum {}

impl PartialSchema for Maximum {
    fn schema() -> RefOr<Schema> {
        let number = ObjectBuilder::new()
            .schema_type(Type::Integer)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)))
            .minimum(Some(1))
            .maximum(Some(STOCK_QUANTITY_MAX));
        let none = ObjectBuilder::new().schema_type(Type::String).enum_values(Some(["none"]));
        let description = "A new maximum, or `none` to remove it.";
        OneOfBuilder::new().item(number).item(none).description(Some(description)).into()
    }
}

impl From<&Listing> for ListingBody {
    /// Builds the request body for this change. The key goes into a header.
    fn from(listing: &Listing) -> Self {
        let new = |action| Self { reference: listing.reference.clone(), ..Self::new(listing.name, action) };
        match listing.change {
            ListingChange::List { price, quantity, max_quantity, sellers, max_per_account } => Self {
                price: Some(price),
                quantity: Some(quantity),
                max_quantity: max_quantity.map(Some),
                sellers: Some(sellers),
                max_per_account: max_per_account.map(Some),
                ..new(Action::List)
            },
            ListingChange::Reprice { price } => Self { price: Some(price), ..new(Action::Reprice) },
            ListingChange::Restock { quantity } => Self { quantity: Some(quantity), ..new(Action::Restock) },
            ListingChange::Remove => new(Action::Remove),
            ListingChange::Update(update) => {
                let Update { price, quantity, max_quantity, sellers, max_per_account, open, version } = update;
                let set = Self { price, max_quantity, sellers, max_per_account, open, version, ..new(Action::Set) };
                match quantity {
                    None => set,
                    Some(QuantityChange::Available(quantity)) => Self { quantity: Some(quantity), ..set },
                    Some(QuantityChange::Count { on_hand, since }) => Self { on_hand: Some(on_hand), since, ..set },
                    Some(QuantityChange::Lower(by)) => Self { quantity: Some(by), version, ..new(Action::Lower) },
                }
            }
        }
    }
}

impl ListingBody {
    /// Converts the body to the requested change.
    ///
    /// # Errors
    /// `invalid_request` if the fields do not match the action.
    pub fn change(&self) -> Result<ListingChange, ApiError> {
        let Self {
            action, price, quantity, max_quantity, sellers, max_per_account, version, on_hand, since, open, ..
        } = *self;
        if action != Action::Set && (on_hand.is_some() || open.is_some()) {
            return Err(ApiError::invalid("only the action 'set' takes on_hand and open"));
        }
        // The maximums that were given as numbers; a missing field and "none" both become `None`.
        let max = max_quantity.flatten();
        let max_each = max_per_account.flatten();
        if [max, max_each].into_iter().flatten().any(|max| !(1..=STOCK_QUANTITY_MAX).contains(&max)) {
            let message =
                format!("max_quantity and max_per_account must be from 1 to {STOCK_QUANTITY_MAX}, or \"none\"");
            return Err(ApiError::invalid(message));
        }
        let has_rules = max_quantity.is_some() || max_per_account.is_some() || sellers.is_some();
        let set = match (quantity, on_hand) {
            (Some(_), Some(_)) => return Err(ApiError::invalid("send on_hand or quantity, not both")),
            // Only the difference is applied, so the stock's own limit would not catch these.
            (None, Some(on_hand)) if since.is_some_and(|since| on_hand.max(since.on_hand) > STOCK_QUANTITY_MAX) => {
                return Err(ApiError::invalid(format!("on_hand must be at most {STOCK_QUANTITY_MAX}")));
            }
            (None, Some(on_hand)) => Some(QuantityChange::Count { on_hand, since }),
            _ if since.is_some() => return Err(ApiError::invalid("since needs on_hand")),
            (quantity, None) => quantity.map(QuantityChange::Available),
        };
        let values = Update { price, quantity: set, max_quantity, sellers, max_per_account, open, version: None };
        // Each arm accepts one action with exactly the fields that it takes. The last arm explains any other body.
        match (action, price, quantity, version) {
            (Action::List, Some(price), Some(quantity), None) => {
                self.name.check_listable()?;
                let sellers = sellers.unwrap_or_default();
                Ok(ListingChange::List { price, quantity, max_quantity: max, sellers, max_per_account: max_each })
            }
            (Action::Reprice, Some(price), None, None) if !has_rules => Ok(ListingChange::Reprice { price }),
            (Action::Restock, None, Some(quantity @ 1..), None) if !has_rules => {
                Ok(ListingChange::Restock { quantity })
            }
            (Action::Remove, None, None, None) if !has_rules => Ok(ListingChange::Remove),
            (Action::Lower, None, Some(by @ 1..), _) if !has_rules => Ok(ListingChange::Update(Update {
                quantity: Some(QuantityChange::Lower(by)),
                version,
                ..Update::default()
            })),
            (Action::Set, ..) if values != Update::default() => Ok(ListingChange::Update(Update { version, ..values })),
            _ => Err(ApiError::invalid(match action {
                Action::List => "the action 'list' needs price and quantity, and accepts no version",
                Action::Reprice => "the action 'reprice' needs price and no other value",
                Action::Restock => "the action 'restock' needs a quantity of at least 1 and no other value",
                Action::Remove => "the action 'remove' needs no other value",
                Action::Lower => "the action 'lower' needs a quantity of at least 1 and no other value but version",
                Action::Set => {
                    "the action 'set' needs price, on_hand, quantity, open, max_quantity, sellers or max_per_account"
                }
            })),
        }
    }
}

/// The leader's decision on a stock change.
#[derive(Debug)]
pub struct Decided {
    pub result: Result<ListingReceipt, ApiError>,
    /// Whether the result is replayed from an earlier request with the same key.
    pub is_replay: bool,
}

/// Submits stock changes to the leader and returns one result for each.
///
/// A change can require a stock version, and `named` is the cluster that issued that version.
/// After a restore, the same version can mean another state (ADR 0016). So a version from another cluster is replaced
/// by [`NO_VERSION`], which makes the leader reject the change.
pub async fn execute(
    leader: &impl Leader,
    listings: &[Listing],
    named: Option<&ClusterId>,
) -> Result<Vec<Decided>, ApiError> {
    if listings.iter().all(|listing| with_void_version(listing).is_none()) {
        return decide(leader, listings).await;
    }
    let current = leader.cluster().await?;
    if is_own(named, Some(&current)) {
        return decide(leader, listings).await;
    }
    let voided: Vec<_> = listings.iter().map(|it| with_void_version(it).unwrap_or_else(|| it.clone())).collect();
    let mut results = decide(leader, &voided).await?;
    for (index, listing) in listings.iter().enumerate().filter(|(_, it)| with_void_version(it).is_some()) {
        match &mut results[index].result {
            // The key already has an outcome, and the altered request does not match it. This may be the retry of a
            // change from before the backup, so send the original request to get its first result. That is safe,
            // because a used key is never executed again.
            Err(error) if error.kind == ErrorKind::KeyReused => {
                results[index] = decide(leader, std::slice::from_ref(listing)).await?.remove(0);
            }
            // Replace the usual message. It reports the current version, which may equal the number that the client sent.
            Err(error) if error.kind == ErrorKind::StockChanged => {
                error.message = format!(
                    "the stock may have changed: the cluster was restored or replaced; look the stock up again, and \
                     specify the cluster in X-Cluster-Id or with --if-version VERSION@{current}"
                );
            }
            _ => {}
        }
    }
    Ok(results)
}

/// Submits the changes as they are, and returns one result for each.
async fn decide(leader: &impl Leader, listings: &[Listing]) -> Result<Vec<Decided>, ApiError> {
    let decisions = leader.submit(listings).await?;
    if decisions.len() != listings.len() {
        let error = ApiError::new(ErrorKind::Internal, "the leader's response lacks a result");
        return Err(error.undecided(Attempt::MaybeRetry));
    }
    Ok(listings.iter().zip(decisions).map(|(listing, decision)| listing_response(listing, decision)).collect())
}

/// The change with [`NO_VERSION`] as its condition. `None` unless it specifies a version, in `version` or in `since`.
fn with_void_version(listing: &Listing) -> Option<Listing> {
    let ListingChange::Update(
        update @ (Update { version: Some(_), .. }
        | Update { quantity: Some(QuantityChange::Count { since: Some(_), .. }), .. }),
    ) = listing.change
    else {
        return None;
    };
    Some(Listing { change: ListingChange::Update(Update { version: Some(NO_VERSION), ..update }), ..listing.clone() })
}

/// Whether a change is a count that says neither at which version nor since when it holds.
pub fn is_undated_count(change: &ListingChange) -> bool {
    use QuantityChange::{Available, Count};
    matches!(
        change,
        ListingChange::Update(Update { quantity: Some(Available(_) | Count { since: None, .. }), version: None, .. })
    )
}

/// Converts the leader's decision on a change to the result for the client.
fn listing_response(&Listing { name, ref change, .. }: &Listing, decision: Decision) -> Decided {
    let result = match decision.outcome() {
        Some(Outcome::Listed { stock_version, shortfall }) => Ok(ListingReceipt { name, stock_version, shortfall }),
        Some(Outcome::Rejected(rejection @ Rejection::StockChanged { .. })) if is_undated_count(change) => {
            let message = "this count could put sold or held units on sale again; send it with a new key, and with the \
                           version, or with since (version and on_hand), that you read before you counted";
            Err(ApiError { message: message.into(), ..rejection.into() })
        }
        Some(Outcome::Rejected(rejection)) => Err(rejection.into()),
        // An earlier attempt may still take effect.
        None if decision == Decision::NoSpace => Err(ApiError::no_space().undecided(Attempt::MaybeRetry)),
        // The key belongs to another operation.
        _ => Err(ApiError::key_reused()),
    };
    Decided { result, is_replay: decision.is_replay() }
}
