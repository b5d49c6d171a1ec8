//! The record that marks a database's settings as defaults, which follow the size of the fleet.
//!
//! The record names one version of the settings, so an operator's change of the settings voids it. Its stage gives N and W until the
//! members have agreed on the voters. Members of protocol level 4 add records for further stages, of which the highest counts.

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Key};

use super::keys::{database_key, growth_key};
use super::{Configuration, Settings, encode_number};
use crate::Durability;
use crate::limits::{DEFAULT_WRITE_QUORUM, FAULT_TOLERANT_HOLDERS};

/// How far a database has grown. The numbers appear in registry keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// One holder.
    Single = 0,
    /// Two holders; writes do not wait for the second, which is still copying.
    Copying = 1,
    /// Two holders that both acknowledge.
    Pair = 2,
    /// Three holders, two of which acknowledge.
    Full = 3,
}

/// A database's current stage, and the settings that it puts in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StagedSettings {
    pub(super) stage: Stage,
    pub(super) settings: Settings,
}

impl Stage {
    /// The highest stage that this many members can provide.
    pub(crate) fn fitting(members: usize) -> Self {
        match members {
            0 | 1 => Self::Single,
            2 => Self::Pair,
            _ => Self::Full,
        }
    }

    /// The holder count and default durability.
    pub(crate) fn sizes(self) -> (u8, Durability) {
        let (holders, quorum) = match self {
            Self::Single => (1, 1),
            Self::Copying => (2, 1),
            Self::Pair => (2, DEFAULT_WRITE_QUORUM),
            Self::Full => (FAULT_TOLERANT_HOLDERS, DEFAULT_WRITE_QUORUM),
        };
        (holders, Durability::Require(quorum))
    }

    /// The stage and the settings in force.
    pub(super) fn in_force(
        self,
        settings: &Settings,
        agreed: Option<&Configuration>,
    ) -> StagedSettings {
        let stage = agreed.map_or(self, |configuration| {
            Self::fitting(configuration.holders.into())
        });
        let mut settings = stage.apply(settings);
        if let Some(configuration) = agreed {
            settings.durability = Durability::Require(configuration.copies);
        }
        StagedSettings { stage, settings }
    }

    pub(super) fn apply(self, settings: &Settings) -> Settings {
        let (holders, durability) = self.sizes();
        Settings {
            holders,
            durability,
            least: settings.least.min(durability.needed()),
            ..*settings
        }
    }

    /// The record that a version of the settings has reached this stage.
    pub(crate) fn entry(self, database: &DatabaseId, change: u64) -> Option<(Key, Option<Bytes>)> {
        Some((growth_key(database, change, self)?, Some(encode_number(0))))
    }

    /// Parses the canonical `<settings version>.<stage>` of a key.
    pub(super) fn parse(text: &str) -> Option<(u64, Self)> {
        let change = text.split_once('.')?.0.parse().ok()?;
        [Self::Single, Self::Copying, Self::Pair, Self::Full]
            .into_iter()
            .find(|stage| text == format!("{change}.{}", *stage as u8))
            .map(|stage| (change, stage))
    }
}

impl Settings {
    /// The entries that put these settings in force, to be written in one block. With a stage, the database grows from there.
    pub(crate) fn entries(
        &self,
        name: &DatabaseName,
        generation: u64,
        stage: Option<Stage>,
    ) -> Vec<(Key, Option<Bytes>)> {
        let stored = stage.map_or_else(|| self.encode(), |_| Stage::Full.apply(self).encode());
        let id = DatabaseId::of(name, generation);
        let growth = stage.and_then(|stage| stage.entry(&id, self.change));
        let settings = database_key(name, generation).map(|key| (key, Some(stored)));
        growth.into_iter().chain(settings).collect()
    }
}
