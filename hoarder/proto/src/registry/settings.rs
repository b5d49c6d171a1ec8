//! The settings of new databases.

use super::Stage;
use crate::Durability;
use crate::limits::DEFAULT_HOLDERS;

/// Explicit settings of a new database; `default()` has two holders. `Fleet::create_default` adapts the settings to the fleet's size
/// instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// The holder count N, from 1 to 5.
    pub holders: u8,
    /// The default durability of writes, which sets the write quorum W; `None` requires all holders.
    pub durability: Option<Durability>,
}

impl Default for DatabaseSettings {
    fn default() -> Self {
        Self {
            holders: DEFAULT_HOLDERS,
            durability: None,
        }
    }
}

/// The settings with which a database is created or imported.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewSettings {
    pub(crate) holders: u8,
    pub(crate) durability: Durability,
    /// The stage from which the database grows with the fleet; `None` if the settings are fixed.
    pub(crate) stage: Option<Stage>,
}

impl NewSettings {
    pub(crate) fn explicit(holders: u8, durability: Durability) -> Self {
        Self {
            holders,
            durability,
            stage: None,
        }
    }
}

impl From<DatabaseSettings> for NewSettings {
    fn from(
        DatabaseSettings {
            holders,
            durability,
        }: DatabaseSettings,
    ) -> Self {
        Self::explicit(holders, durability.unwrap_or(Durability::Require(holders)))
    }
}
