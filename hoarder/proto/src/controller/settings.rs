//! The settings of new databases and their defaults.

use super::Controller;
use crate::Durability;
use crate::limits::{DEFAULT_HOLDERS, DEFAULT_WRITE_QUORUM, FAULT_TOLERANT_HOLDERS};

/// Settings of a new database. `Fleet::default_settings` gives the ones that suit the fleet; `default()` is two holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// The holder count N, from 1 to 5.
    pub holders: u8,
    /// The default durability of writes, which sets the write quorum W; `None` requires all holders.
    pub durability: Option<Durability>,
}

impl DatabaseSettings {
    /// The defaults for the size and protocol level of this fleet.
    #[doc(hidden)]
    pub fn suited_to(fleet: &Controller) -> Self {
        let members = u8::try_from(fleet.membership().voters().count()).unwrap_or(u8::MAX);
        if fleet.is_upgraded() && members >= FAULT_TOLERANT_HOLDERS {
            Self {
                holders: FAULT_TOLERANT_HOLDERS,
                durability: Some(Durability::Require(DEFAULT_WRITE_QUORUM)),
            }
        } else {
            Self {
                holders: DEFAULT_HOLDERS.min(members),
                durability: None,
            }
        }
    }
}

impl Default for DatabaseSettings {
    fn default() -> Self {
        Self {
            holders: DEFAULT_HOLDERS,
            durability: None,
        }
    }
}
