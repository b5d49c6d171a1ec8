//! A node's subscriptions, as unreplicated records: `group/NAME` has a [`Group`], and `paused/NAME` a generation as text.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::api::groups::Sharing;
use crate::backup::clear_restored;
use crate::store::RocksStore;
use crate::{DatabaseId, DatabaseName, Node, PeerId};
use bytes::Bytes;
use kvdb_proto::internal::GroupRules;
use kvdb_sharing::{Departure, Group, GroupError, Right};

use super::last_seen::{LAST_SEEN, LastSeen};

const GROUP: &str = "group/";
const PAUSED: &str = "paused/";

pub(super) fn failed(error: impl Display) -> GroupError {
    let cause = error.to_string();
    GroupError::Failed { cause }
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) groups: BTreeMap<DatabaseName, Group>,
    pub(super) paused: BTreeMap<DatabaseName, u64>,
    pub(super) last_seen: LastSeen,
    /// The current attempt to unsubscribe, which is not stored.
    pub(super) departure: Option<Departure>,
    /// The database that is moving to another group, which is not stored either.
    pub(super) moving: Option<DatabaseId>,
}

impl State {
    /// Loads the records. An unreadable record is an error, because without it the node would not know which peers to refuse.
    pub(super) async fn load(node: &Node) -> Result<Self, String> {
        let me = node.peer_id();
        let node = node.clone();
        let mut state = Self::default();
        let records = crate::task::spawn_blocking(move || node.local_records()).await;
        let records = records.map_err(|it| it.to_string())?;
        for (key, value) in records.map_err(|it| it.to_string())? {
            let corrupt = || format!("the record {key} is corrupt, or from a newer release");
            if key.starts_with(GROUP) {
                let group = Group::decode(me, value).map_err(|_| corrupt())?;
                state.groups.insert(group.database().0.clone(), group);
            } else if key == LAST_SEEN {
                state.last_seen = LastSeen::decode(&value);
            } else if let Some(name) = key.strip_prefix(PAUSED) {
                let generation = String::from_utf8_lossy(&value).parse().ok();
                let entry = name.parse().ok().zip(generation);
                state.paused.extend([entry.ok_or_else(corrupt)?]);
            }
        }
        Ok(state)
    }

    pub(super) async fn put_group(&mut self, node: &Node, group: Group) -> Result<(), GroupError> {
        let name = group.database().0.clone();
        if self.groups.is_empty() {
            // This is the node's first group, so its tickets are newer than any restore, and the next start must not invalidate them.
            clear_restored(node.data_dir()).map_err(failed)?;
        }
        if !self
            .groups
            .get(&name)
            .is_some_and(|it| it.is_stored_as(&group))
        {
            store(node, format!("{GROUP}{name}"), Some(group.encode())).await?;
        }
        self.groups.insert(name, group);
        Ok(())
    }

    pub(super) async fn set_paused(
        &mut self,
        node: &Node,
        name: &DatabaseName,
        generation: Option<u64>,
    ) -> Result<(), GroupError> {
        if self.paused.get(name) != generation.as_ref() {
            let text = generation.map(|generation| generation.to_string().into());
            store(node, format!("{PAUSED}{name}"), text).await?;
            self.paused.remove(name);
            self.paused.extend(generation.map(|it| (name.clone(), it)));
        }
        Ok(())
    }

    /// A pause applies to one generation, so it ends when the database is dropped and created again.
    pub(super) fn is_paused(&self, name: &DatabaseName, id: DatabaseId) -> bool {
        self.paused
            .get(name)
            .is_some_and(|it| DatabaseId::of(name, *it) == id)
    }

    pub(super) fn rules(&self) -> GroupRules {
        let mut rules = GroupRules::default();
        self.groups.values().for_each(|it| it.add_rules(&mut rules));
        let paused = self
            .paused
            .iter()
            .map(|(name, it)| DatabaseId::of(name, *it));
        rules.paused.extend(paused);
        if let Some(departure) = &self.departure {
            departure.add_rules(&mut rules);
        }
        if let Some(database) = self.moving {
            rules.freeze(database);
        }
        rules
    }
}

/// Applies the groups' rules on a node without a network, where they still restrict local writes and imported files.
///
/// # Errors
/// The stored groups cannot be read.
pub async fn restrict_offline(node: &Node) -> Result<(), String> {
    Sharing(node)
        .set_rules(State::load(node).await?.rules())
        .await;
    Ok(())
}

/// The databases that a stopped node with the identity `me` shares by tickets. Skips unreadable records, which a start reports.
pub fn shared_databases(store: &RocksStore, me: PeerId) -> Vec<DatabaseName> {
    let records = store.local_records().unwrap_or_default().into_iter();
    let groups = records
        .filter(|(key, _)| key.starts_with(GROUP))
        .filter_map(|(_, value)| Group::decode(me, value).ok());
    groups
        .filter(|group| group.is_subscribed() && group.right() != Right::Removed)
        .map(|group| group.database().0.clone())
        .collect()
}

pub(super) async fn store(
    node: &Node,
    key: String,
    value: Option<Bytes>,
) -> Result<(), GroupError> {
    let node = node.clone();
    let stored = crate::task::spawn_blocking(move || match value {
        Some(value) => node.put_local_record(&key, &value, &[]),
        None => Sharing(&node).remove_record(&key),
    });
    stored.await.map_err(failed)?.map_err(failed)
}
