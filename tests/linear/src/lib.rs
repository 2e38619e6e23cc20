//! Checks whether a service that executes one operation at a time could have given the responses that clients saw.
//!
//! A history is *linearizable* (Herlihy and Wing 1990) if its operations can be put into one order that explains every
//! answer and in which no operation comes before another that was answered before it was called. An operation without
//! a response may be anywhere in that order after its call, or missing.
//!
//! # The search
//!
//! [`check`] tries the orders depth first (Wing and Gong 1993). It remembers each set of placed operations together
//! with the resulting state, and visits it only once (Lowe 2017). It checks each stock separately ([`by_stock`]), which
//! is equivalent to checking all together (Horn and Kroening 2015). Three more rules prune the search without losing a
//! valid order:
//!
//! - An operation that fits here, and changes nothing here or later, is placed at once. No alternative is tried.
//! - Of several unanswered operations with the same input, the oldest goes first. One that would change nothing is left
//!   out.
//! - A stock's version never decreases. So the search never passes a version that an unplaced answer still needs.
//!   Without this, it would try unanswered operations, which stay possible forever, in all combinations.
//!
//! If answers show versions, the time is close to linear in the length of the history. Without versions, or with many
//! unanswered trades of different quantities between two lookups, it can be exponential: then a limit ([`Bounds`]) ends
//! the search with [`Verdict::Unknown`]. A set of operations is identified by a 128-bit fingerprint. The probability
//! that a collision turns a good history into a violation is below 10^-24.
//!
//! A [`Verdict::Violation`] contains the shortest prefix that no order explains, found by bisection. Operations not
//! answered by the end of the prefix count as unanswered. If the bisection takes much longer than the verdict itself, a
//! longer prefix is reported ([`Violation::is_shortest`]).
//!
//! The fewer unanswered operations, the faster and stricter the check. If a client can learn the outcome of a trade
//! later, by its key, record the trade as answered then.
//!
//! # The file
//!
//! The command `bazaar-linear FILE...` reads one [`Recorded`] per line:
//!
//! ```json
//! {"op":"listed","stock":"S0","answer":{"shown":{"quantity":100,"version":1}}}
//! {"op":"buy","stock":"S0","client":"a","call_us":10,"return_us":35,"quantity":3,"key":"k1","answer":{"accepted":{"version":2}}}
//! {"op":"lookup","stock":"S0","client":"b","call_us":20,"return_us":31,"answer":{"shown":{"quantity":97,"version":2}}}
//! {"op":"buy","stock":"S0","client":"a","call_us":40,"return_us":52,"quantity":98,"key":"k2","answer":{"rejected":{"quantity":97}}}
//! {"op":"sell","stock":"S0","client":"c","call_us":44,"return_us":null,"quantity":5,"key":"k3"}
//! ```
//!
//! Each stock has one `listed` record: its state before all operations. A response shows the stock right after the
//! operation: its quantity, its version, both or neither. A call and a return in the same microsecond overlap. A sell
//! has the same fields as a buy. Several records can share a key if they are attempts at the same trade: it takes
//! effect once, and all attempts get the same answer.
//!
//! Baskets tie stocks together, so their histories have a specification and a file format of their own: see [`shop`].

mod chain;
mod check;
mod history;
mod prefix;
mod record;
mod report;
mod search;
pub mod shop;
mod specification;
pub mod stock;

pub use check::{Unknown, Verdict, Violation, check};
pub use history::Operation;
pub use record::{BadRecord, Fault, Op, Recorded, StockHistory, by_stock, read};
pub use report::Report;
pub use search::{Bounds, Limit};
pub use specification::Specification;
