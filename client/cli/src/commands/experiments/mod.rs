//! Commands that measure a cluster, or break it on purpose.
//!
//! The service is meant to be fast and to lose no acknowledged order in a crash. These commands test both on
//! the user's cluster. Each command answers one question:
//!
//! | command | question |
//! |---|---|
//! | [`workload`] | Do many concurrent customers all get correct responses? |
//! | [`mod@bench`] | How many requests per second does the cluster serve, and with what latency? |
//! | [`sweep`] | How much does the frontend's cache help, as the share of trades grows? |
//! | [`failover`] | How long do trades pause when a replica fails, and is any order lost? |
//! | [`tour`] | How does Raft work, shown step by step on this cluster? |
//!
//! # How the parts work together
//!
//! All five commands have the same outline:
//!
//! 1. [`stocks`] chooses the stocks to use, and may add some for this run.
//! 2. Clients generate load with [`crate::load`], which also has the statistics and the tables. Meanwhile,
//!    `failover` and `tour` inject faults through a `FaultGuard`.
//! 3. The command prints a report, and fails if the report shows a problem.
//!
//! # Invariants
//!
//! An experiment may run on a cluster that has real customers, so it must clean up after itself.
//!
//! - Orders are permanent. So an experiment trades temporary stocks, or stocks that the user has selected with a flag.
//!   Before it trades any others, it asks on a terminal. Elsewhere, it keeps to the sample stocks that we ship.
//! - An experiment removes the stocks it added, even after an error or Ctrl-C.
//! - An experiment restores the replicas it took out of service, even after an error or Ctrl-C.
//!
//! If a removal or a restore fails, the experiment prints the command to retry it.
//!
//! # Example
//!
//! ```text
//! bazaar failover
//!   add the stock demo-3fa91c                    stocks.rs
//!   start 16 clients that trade this stock       load/mod.rs
//!   kill the leader, and restart it after 2 s    failover.rs, local_cluster/fault_guard.rs
//!   stop the clients, which verify their orders  load/trader.rs
//!   compare all copies of the data               operations/check
//!   remove demo-3fa91c                           stocks.rs
//!   print the pause that contains the election   failover.rs
//! ```
//!
//! # Where to begin
//!
//! Read `run` in `workload.rs`, which is this outline and little else. Then read `Experiment::round` in `failover.rs`.

pub mod bench;
pub mod failover;
pub mod stocks;
pub mod sweep;
pub mod tour;
pub mod workload;
