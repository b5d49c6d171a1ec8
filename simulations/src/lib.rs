//! Whole clusters of the real state machines in one thread, under virtual time, from one seed.
//!
//! To test your own application, start with [`app`].
//!
//! A [`world::World`] has nodes, each with kvdb's engine and replication machine over a simulated disk, a network with
//! faults between them, and clients that write. What happens is one heap of events; [`observe::Checker`]s look at each.
//!
//! What runs:
//!
//! | Area | Production code | Written again for the simulator |
//! | --- | --- | --- |
//! | Engine | Merge, turns, group commit, the fsync schedule | The inbox and its threads |
//! | Replication | Sync, gossip, snapshots, access rules, wire encodings | Connections, streams and the gossip mesh |
//! | Writes | The check against a grant; the encoding of a call, its decoding at the holder, and the response | |
//! | Fleet | `Member`: the controller, opening, idle closing, waking, freezing, write grouping, the encoding of gets | Member links; the listings and sibling reads of plain clients |
//! | Counters | The ops, the request ids, the lookups and the end of a writer | The sequence of an add |
//! | Expiry, request cleanup | `CleanupMachine` | |
//! | Purge | `PurgeScheduler` and the steps of each job | The request exchange; a model of the values left in files |
//! | Trash | The losses of commits and joins, and the rules of a purge | The entries, which have no limits; the steps of a repair |
//! | Ticket groups | `Group`, `unsent_on_leaving`, and the repair that rolls a reader back | The calls and the background task. Requests take no time |
//! | Compaction | The plan | The schedule, without history pressure or the hard limit |
//! | Listings, siblings, watches | Holder selection, queries, watch resumption | The tasks at both ends of a read |
//! | Edge replicas | `EdgeMachine`, and the steps of a rebase | The polls, which take no time; the records of copies, which are durable at once |
//!
//! How faults are modelled:
//!
//! | Part | Model |
//! | --- | --- |
//! | Disk | In memory. A power loss keeps a prefix of the unsynced batches. An fsync may be slow, hang, fail or lie |
//! | Streams | Ordered and windowed; stall on a cut link until each end times out |
//! | Gossip | Lost, duplicated and reordered |
//! | Process | Crashes before, during or after a commit. Pauses, also just before a chosen step of a call |
//! | Clocks | The wall clock has offsets, steps and drift. The monotonic clock runs during a pause and stops during a suspend |
//!
//! Keys that only conditional writes change must form one chain of values, and a value may be deleted only once it has expired in
//! true time.
//!
//! Not simulated:
//!
//! - The real store, libp2p, HTTP, tokens and the clients' retry logic.
//! - Discovery, relays, connection gating and the join protocol's streams. Nodes start with each other's addresses.
//! - Backups, restores, the comparison and salvage of a repair, moves between directories, and reopening a failed store: the process restarts instead.
//! - Disk usage. Tests declare a disk full.
//! - Changing N and W in one call, and the code of older releases. An old member runs today's code at an earlier protocol level.
//! - The exchange of clocks between standalone peers, and the write-back of `confirmed` listings.
//! - An edge replica's saved time, and rules 8 to 11 of `docs/design/expiry.md` for reads and watches.
//! - Prefix deletion, so a simulated purge covers only the deletes and overwrites of the workload.
//! - Flow control and `at` waits in fleet reads, and the delay of watch events until they replicate.
//! - Races between threads. Each event is atomic, so a process never pauses within an engine turn or a call of a state machine.
//! - Monotonic clocks that run at different rates. The timers of read tasks also keep running during a suspend.
//! - Signatures, which are replaced by hashes; hash collisions; two validly signed blocks with one dot.

pub mod app;
mod catch_up;
pub mod checkers;
#[cfg(feature = "cli")]
pub mod cli;
pub mod clock;
mod compat;
mod connections;
mod counters;
pub mod disk;
mod driver;
mod engine;
pub mod faults;
pub mod fleet;
mod gate;
mod groups;
mod hostile;
mod ids;
mod maintenance;
pub mod net;
pub mod node;
pub mod observe;
mod ops;
pub mod random;
pub mod runner;
pub mod scenario;
pub mod scenarios;
pub mod script;
pub mod stray;
mod streams;
pub mod time;
pub mod tool;
pub mod trace;
mod trash;
mod watchers;
pub mod workload;
pub mod world;
mod writes;

/// Internals that kvdb's other crates use. They are no part of the API, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::checkers::fleet::recency::chains::{Chains, Interleaved};
}
