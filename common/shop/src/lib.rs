//! The shop: all business rules of the stock bazaar, without a network, a disk, a clock or Raft.
//!
//! A shop sells limited quantities to many clients at once, and those clients retry when they get no response. It must
//! never sell a unit twice, and never execute a request twice. This crate solves that for one sequence of requests. The
//! order replicas only have to agree on that sequence, which is what Raft is for.
//!
//! # How the parts work together
//!
//! 1. A client's request becomes an [`Operation`]: a trade, a basket, a request about a basket, a return, or a stock
//!    change. It is built from [`values`], which validate themselves, and it carries an idempotency key.
//! 2. The leader puts some operations and the current time into a [`Command`]. That is the content of one log entry.
//! 3. [`apply`] executes the command. It looks up each key, and asks [`inventory`] whether a new operation is allowed.
//! 4. The result is a [`order::Decision`] for the client, and records for the store: [`Order`]s, [`basket`]s, the events
//!    of the [`feed`], and the [`Outcome`] of each key. [`codec`] turns records into bytes, and [`digest`] hashes them,
//!    so that replicas can compare their copies.
//!
//! # Invariants
//!
//! - The state is a deterministic function of the commands. Time enters only through [`Command::time`].
//! - A key has one outcome forever, even if that outcome is a rejection.
//! - Operations are atomic.
//! - Nothing is sold that is not available, and held units are not available to others.
//! - Order numbers and event numbers have no gaps.
//! - Money is a whole number of cents.
//!
//! # An example
//!
//! A shop lists ten tickets. One client buys three, another holds five, and the first one retries its request.
//!
//! ```
//! use bazaar_shop::{
//!     Command, Listing, ListingChange, Operation, Outcome, Quantity, Rejection, Sellers, Side, StockName, Trade,
//!     apply::memory::MemoryShop,
//!     basket::BasketState,
//!     operation::{Line, NewBasket},
//!     order::Decision,
//! };
//!
//! let mut shop = MemoryShop::default();
//! let name: StockName = "Ticket".parse()?;
//! let list = ListingChange::List {
//!     price: "49.00".parse()?,
//!     quantity: 10,
//!     max_quantity: None,
//!     sellers: Sellers::Nobody,
//!     max_per_account: None,
//! };
//! shop.apply(&Command::new(vec![Listing::new("list".parse()?, name, list)]))?;
//!
//! // The trade becomes order 1. `Ordered` is the decision for a trade that has a new key and is accepted.
//! let buy = Trade::new("buy-1".parse()?, name, Side::Buy, Quantity::new(3)?);
//! let decisions = shop.apply(&Command::new(vec![buy.clone()]))?;
//! assert!(matches!(decisions[0], Decision::Ordered { number: 1, .. }));
//!
//! // The hold reserves five tickets for ten minutes. They stay on hand, but only two can be bought.
//! // `is_account_implied` is true only if a frontend has filled in `account` from the client's token.
//! let hold = Operation::Basket(NewBasket {
//!     key: "hold-1".parse()?,
//!     lines: vec![Line { name, side: Side::Buy, quantity: Quantity::new(5)?, limit_price: None, price: None }],
//!     hold_seconds: Some(600),
//!     account: None,
//!     is_account_implied: false,
//!     reference: None,
//! });
//! let decisions = shop.apply(&Command::new(vec![hold]))?;
//! assert!(matches!(&decisions[0], Decision::Basket(basket) if basket.state == BasketState::Held));
//!
//! // The repeated key gets its first outcome again (`Replayed`), and buys nothing. The same trade with a new key is
//! // rejected. `Fresh` is the decision for a new key whose result, like this rejection, is just an `Outcome`.
//! let other = Trade { key: "buy-2".parse()?, ..buy.clone() };
//! let decisions = shop.apply(&Command::new(vec![buy, other]))?;
//! assert!(matches!(decisions[0], Decision::Replayed(Outcome::Accepted { number: 1, .. })));
//! assert_eq!(decisions[1], Decision::Fresh(Outcome::Rejected(Rejection::InsufficientQuantity { available: 2 })));
//!
//! let stock = shop.state.stocks[&name];
//! assert_eq!((stock.on_hand, stock.held), (7, 5));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Where to begin reading
//!
//! Read [`inventory::Balances::check`], which is the rule for every trade, and then [`apply::Applier::apply`].

#[cfg(feature = "internal")]
pub mod apply;
pub mod basket;
#[cfg(feature = "internal")]
pub mod codec;
#[cfg(feature = "internal")]
pub mod digest;
pub mod feed;
pub mod filter;
pub mod inventory;
pub mod limits;
pub mod operation;
pub mod order;
pub mod values;
pub mod version;

pub use crate::{
    inventory::{Rejection, Stock, StockChange},
    operation::{Command, Listing, ListingChange, Operation, Sellers, Trade},
    order::{Order, Outcome},
    values::{AccountId, Cents, IdempotencyKey, KeyScope, Quantity, Reference, Side, StockName, Timestamp},
};
