//! The replica state machine, which seals local writes, merges blocks, and applies the rules of the layers below.

pub(crate) mod group_commit;
pub(crate) mod inheritance;
pub(crate) mod pending;
pub mod quarantine;
pub(crate) mod replacement;
pub(crate) mod replica;
pub(crate) mod switch;
pub(crate) mod value_hashes;

pub use pending::PendingLimits;
pub use quarantine::{QuarantineReason, Quarantined};
pub use replica::{Env, Replica};
