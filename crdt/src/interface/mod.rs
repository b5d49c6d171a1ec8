//! A replica's inputs and effects, and its access to storage within a turn.

pub(crate) mod buffers;
pub mod effect;
pub mod input;
pub(crate) mod records;
pub(crate) mod source;
pub mod step;
pub mod store;
pub(crate) mod write;

pub use effect::{Effect, OpOutcome, WriteOutcome, WriteRefusal};
pub use input::{Condition, Input, LocalOp, LocalWrite, Terms, Token};
pub use source::Source;
pub use step::{Changes, Committed, Step, Turn};
pub use store::{
    Dropped, Durability, LogEntry, Meta, Order, Projection, ReplicaState, RequestRecord, RowWrite,
    SnapshotWrite, Staged, Store, StoredBlock, Truncation, View, VvEntry, WriteSet,
};
