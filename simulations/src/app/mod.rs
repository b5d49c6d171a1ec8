//! Runs an application's own async code on simulated peers, fleet members and edge replicas, as an ordinary `#[test]`.
//!
//! Write the application against [`Db`], which the embedded database and the async client implement too. [`Simulation::run`] calls a test once for each
//! seed, with a new [`Cluster`] under random faults. The guide is `docs/testing.md`.
//!
//! ```
//! use simulations::app::{Db, Simulation};
//!
//! Simulation::peers(3).seeds(2).run(async |cluster| {
//!     cluster.run_on_all(async |node| Ok(node.put(&format!("/up/{}", node.id()), "").await?)).await?;
//!     cluster.settle().await?;
//!     assert_eq!(cluster.node(0).list("/up").await?.len(), 3);
//!     Ok(())
//! });
//! ```

mod cluster;
mod counters;
mod coverage;
mod executor;
mod faults;
mod history;
mod node;
mod reads;
mod report;
mod run;
mod simulation;
mod traps;
mod writes;

pub use cluster::Cluster;
pub use crdt::{Claims, Dot, Expiry, Key, KeyBuilder, OpOutcome};
pub use faults::Fault;
pub use kvdb_db::{Change, Db, DbError, Durability, Entry, ErrorKind, Op, Update, Written};
pub use node::Node;
pub use report::Failure;
pub use simulation::Simulation;

/// The result of a test or of an application in it. An error fails the test.
pub type Result<T = (), E = Box<dyn std::error::Error>> = std::result::Result<T, E>;
