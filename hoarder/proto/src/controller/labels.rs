//! Publishes this member's name, zone and store record until the registry has them, and reads the other members' labels.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

use super::background_write::BackgroundWrite;
use super::{Controller, Output};
use crate::names::{MemberName, MemberNames, Zone};
use crate::registry::{
    PROTOCOL_LEVEL, StoreRecord, encode_number, name_key, protocol_key, store_key, zone_key,
};

/// The labels set since the start. The others keep their values from the last run.
#[derive(Debug, Default)]
pub(super) struct Labels {
    name: Option<MemberName>,
    #[expect(clippy::option_option, reason = "`Some(None)` removes the zone")]
    zone: Option<Option<Zone>>,
    /// The registry has had this store record. Writing it again could hide a rollback or a duplicate identity.
    recorded: Option<StoreRecord>,
    pub(super) write: BackgroundWrite,
}

impl Controller {
    /// Sets this member's name, which is published once the registry has been synced.
    pub fn set_name(&mut self, name: MemberName) -> Vec<Output> {
        self.labels.name = Some(name);
        self.publish_labels();
        std::mem::take(&mut self.out)
    }

    /// Sets or removes this member's zone, which is published like its name.
    pub fn set_zone(&mut self, zone: Option<Zone>) -> Vec<Output> {
        self.labels.zone = Some(zone);
        self.publish_labels();
        std::mem::take(&mut self.out)
    }

    /// The members' names. A forgotten member's name is free again.
    pub fn member_names(&self) -> MemberNames {
        let mut names = self.registry.names().clone();
        names.extend(self.labels.name.clone().map(|name| (self.me, name)));
        names.retain(|peer, _| self.membership.is_member(peer));
        MemberNames(names)
    }

    /// The zones of the members that have one.
    pub fn member_zones(&self) -> BTreeMap<PeerId, Zone> {
        let mut zones = self.registry.zones().clone();
        // A new member must not claim databases as if it had no zone.
        if let Some(zone) = &self.labels.zone {
            zones.remove(&self.me);
            zones.extend(zone.clone().map(|zone| (self.me, zone)));
        }
        zones.retain(|peer, _| self.membership.is_member(peer));
        zones
    }

    /// Waits for the first sync, so that the write supersedes the records of a lost disk. Two processes with one identity
    /// would overwrite each other forever.
    pub(super) fn publish_labels(&mut self) {
        if self.store_checked
            && self.is_member()
            && self.labels.write.may_start(self.last)
            && !self.membership.is_twice(self.last)
        {
            self.write_own_records();
        }
    }

    /// Writes the records that the registry lacks, if any.
    pub(super) fn write_own_records(&mut self) {
        let (me, registry) = (&self.me, &self.registry);
        let mut entries = Vec::new();
        let record = StoreRecord {
            store: self.store,
            opening: self.opening,
        };
        if registry.store(me) == Some(&record) {
            self.labels.recorded = Some(record);
        }
        if self.labels.recorded != Some(record) {
            entries.push((store_key(me), Some(record.encode())));
            entries.push((protocol_key(me), Some(encode_number(PROTOCOL_LEVEL))));
        }
        if let Some(name) = &self.labels.name
            && registry.names().get(me) != Some(name)
        {
            entries.push((name_key(me), Some(name.encode())));
        }
        if let Some(zone) = &self.labels.zone
            && registry.zones().get(me) != zone.as_ref()
        {
            entries.push((zone_key(me), zone.as_ref().map(|zone| zone.0.encode())));
        }
        if !entries.is_empty() {
            let entries = entries
                .into_iter()
                .filter_map(|(key, value)| Some((key?, value)));
            let token = self.write_registry(entries.collect());
            self.labels.write.started(token);
        }
    }
}
