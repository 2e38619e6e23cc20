//! Decides when the leader should change, and to whom.
//!
//! Plain Raft replaces a leader only after an election timeout, and keeps any leader that reaches a quorum. For a shop,
//! that is not enough. Trades pause during the timeout, and a leader is of little use if no frontend reaches it or if
//! it is far from the other replicas.
//!
//! # The parts
//!
//! - [`view`] says who leads and who responds, and the other parts decide from that.
//! - [`detector`] runs on followers. It starts an election as soon as a majority has lost the leader.
//! - [`frontends`] tells a leader to transfer leadership if frontends reach only another replica.
//! - [`preference`] tells a leader to transfer leadership to a replica that the configuration prefers, or that is much
//!   closer to a quorum.
//! - `stalls.rs` tells a leader to resign if its reads hang, and a follower's do not.
//! - `successors.rs` chooses the voter that takes over.
//! - [`followers`] tracks which followers lag or are silent, and [`roster`] lists the frontends for operators.
//! - [`transfer`] carries out a transfer. `heartbeats.rs` silences a leader that cannot commit.
//!
//! # Example
//!
//! Replica 3 leads, and its process is killed. Replicas 1 and 2 see that its links have closed and that its port
//! refuses connections. Each tells the other that it has lost the leader, and where its own log ends. Two of three are
//! a majority. Their logs are equal, so the higher id goes first: replica 2 starts an election, and replica 1 votes for
//! it. Had only replica 1 lost its link to a healthy leader, nobody would have started an election.
//!
//! # Invariants
//!
//! - This module chooses only the moment and the candidate. Raft still checks every vote, so a wrong decision costs an
//!   election, but never an order.
//! - Each leader change interrupts trading. So a reason for a transfer must persist for some time, which doubles with
//!   repeated attempts.
//!
//! Start with `next_action` in `detector.rs`.

pub mod detector;
pub mod followers;
pub mod frontends;
pub(crate) mod heartbeats;
pub mod preference;
pub mod roster;
pub(crate) mod stalls;
pub(crate) mod successors;
pub mod transfer;
pub mod view;
