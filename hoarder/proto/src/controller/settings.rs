//! The settings of new databases and their defaults.

use crdt::DatabaseName;

use super::{Controller, Output};
use crate::limits::DEFAULT_HOLDERS;
use crate::registry::Stage;
use crate::{Durability, Moment};

/// Explicit settings of a new database; `default()` is two holders. `Fleet::create_default` suits them to the fleet instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// The holder count N, from 1 to 5.
    pub holders: u8,
    /// The default durability of writes, which sets the write quorum W; `None` requires all holders.
    pub durability: Option<Durability>,
}

/// The settings with which a database is created or imported.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewSettings {
    pub(crate) holders: u8,
    pub(crate) durability: Durability,
    /// Where growth starts; `None` fixes the settings.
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

impl Controller {
    /// Creates a database, which grows with the fleet unless it has `settings`. The outcome is an [`Output::Record`].
    pub fn create_database(
        &mut self,
        token: u64,
        name: &DatabaseName,
        settings: Option<DatabaseSettings>,
        deadline: Moment,
    ) -> Vec<Output> {
        let settings = settings.map_or_else(|| self.default_settings(), NewSettings::from);
        self.create(token, name, settings, deadline);
        std::mem::take(&mut self.out)
    }

    /// The defaults for the size and protocol level of this fleet.
    pub(super) fn default_settings(&self) -> NewSettings {
        if !self.is_upgraded() {
            return DatabaseSettings::default().into();
        }
        let stage = Stage::fitting(self.membership.voters().count());
        let (holders, durability) = stage.sizes();
        NewSettings {
            holders,
            durability,
            stage: Some(stage),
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
