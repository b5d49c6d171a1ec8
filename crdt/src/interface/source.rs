//! Identifies where a received block came from.

/// The sender of a block, as a number that the caller assigns to each peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Source(pub u64);

impl Source {
    /// This node sealed the block outside its replica, and publishes it like a local write.
    pub const SEALED_HERE: Self = Self(u64::MAX - 1);
    /// The block comes from a chosen [proposal](crate::ballots). The other holders have that
    /// proposal too.
    pub const PROPOSAL: Self = Self(u64::MAX - 2);
}
