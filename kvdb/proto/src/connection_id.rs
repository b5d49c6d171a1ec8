//! A substitute for libp2p's `ConnectionId`, so that an application's simulated tests need not compile the swarm.

use std::fmt;

/// Identifies a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(usize);

impl ConnectionId {
    /// The caller keeps the numbers unique.
    pub fn new_unchecked(id: usize) -> Self {
        Self(id)
    }
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
