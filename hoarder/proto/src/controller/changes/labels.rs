//! Publishes this member's name, zone and store record until the registry has them, and reads the other members' labels.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

use crate::controller::context::{BackgroundWrite, Context};
use crate::names::{MemberName, MemberNames, Zone};
use crate::registry::encode_name;
use crate::registry::{StoreRecord, encode_number, name_key, protocol_key, store_key, zone_key};

/// The name and zone set since this process started. A label that is `None` keeps its value from the last run.
#[derive(Debug, Default)]
pub(crate) struct Labels {
    pub(crate) name: Option<MemberName>,
    #[expect(clippy::option_option, reason = "`Some(None)` removes the zone")]
    pub(crate) zone: Option<Option<Zone>>,
    /// The store record that this process has already seen in the registry. Writing it again could hide a rollback or a duplicate identity.
    recorded: Option<StoreRecord>,
    pub(crate) write: BackgroundWrite,
}

impl Labels {
    /// The members' names. A forgotten member's name is free again.
    pub(crate) fn names(&self, cx: &Context) -> MemberNames {
        let mut names = cx.registry.names().clone();
        names.extend(self.name.clone().map(|name| (cx.me, name)));
        names.retain(|peer, _| cx.membership.is_member(peer));
        MemberNames::new(names)
    }

    /// The zones of the members that have one.
    pub(crate) fn zones(&self, cx: &Context) -> BTreeMap<PeerId, Zone> {
        let mut zones = cx.registry.zones().clone();
        // A new member must not claim databases as if it had no zone.
        if let Some(zone) = &self.zone {
            zones.remove(&cx.me);
            zones.extend(zone.clone().map(|zone| (cx.me, zone)));
        }
        zones.retain(|peer, _| cx.membership.is_member(peer));
        zones
    }

    /// Writes this member's records again if an earlier write failed or was overwritten.
    pub(crate) fn publish(&mut self, cx: &mut Context) {
        // A second process with this identity has registered its own store. Register this store again once that process has stopped.
        if cx.membership.is_twice(cx.last) && !cx.is_store_registered() {
            self.recorded = None;
        }
        if self.write.may_start(cx.last) {
            self.publish_now(cx);
        }
    }

    /// Writes this member's records, but only after the first registry sync, so that the write supersedes the records of a lost disk.
    /// Writes nothing while two processes share this identity, since they would overwrite each other forever.
    pub(crate) fn publish_now(&mut self, cx: &mut Context) {
        if cx.local.store_checked && cx.is_member() && !cx.membership.is_twice(cx.last) {
            self.write_own_records(cx);
        } else if cx.is_locked_out(&cx.me) {
            // Publish the protocol level early: the other members ignore this node's first sync until they know that it was upgraded.
            let entry = protocol_key(&cx.me).map(|key| (key, Some(encode_number(cx.local.level))));
            self.write
                .started(cx.out.write_registry(Vec::from_iter(entry)));
        }
    }

    /// Writes the records that the registry lacks, if any. They share a block, so no member sees a new store without its zone.
    pub(crate) fn write_own_records(&mut self, cx: &mut Context) {
        let me = &cx.me;
        let registry = &cx.registry;
        let mut entries = Vec::new();
        let record = StoreRecord {
            store: cx.local.store,
            opening: cx.local.opening,
        };
        if registry.store(me) == Some(&record) {
            self.recorded = Some(record);
        }
        if self.recorded != Some(record) {
            entries.push((store_key(me), Some(record.encode())));
            entries.push((protocol_key(me), Some(encode_number(cx.local.level))));
        }
        if let Some(name) = &self.name
            && registry.names().get(me) != Some(name)
        {
            entries.push((name_key(me), Some(encode_name(name))));
        }
        if let Some(zone) = &self.zone
            && registry.zones().get(me) != zone.as_ref()
        {
            entries.push((zone_key(me), zone.as_ref().map(|zone| encode_name(&zone.0))));
        }
        if !entries.is_empty() {
            let entries = entries
                .into_iter()
                .filter_map(|(key, value)| Some((key?, value)));
            let token = cx.out.write_registry(entries.collect());
            self.write.started(token);
        }
    }
}
