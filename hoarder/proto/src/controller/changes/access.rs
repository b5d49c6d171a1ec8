//! Derives access rules from the registry, admits and removes edge replicas, and stores the application's access records.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use bytes::Bytes;
use crdt::{DatabaseName, Key};
use kvdb_proto::PeerId;
use kvdb_proto::replication::access::{Access, AccessRules};
use kvdb_proto::replication::internal::PeerReplica;

use super::Proposal;
use crate::controller::context::Context;
use crate::interface::{RecordDone, RegistryError};
use crate::limits::MAX_REPLICA_COPIES;
use crate::limits::MAX_SITE_REPLICAS;
use crate::membership::public_key;
use crate::names::MemberName;
use crate::registry::encode_name;
use crate::registry::replicas::{
    Grant, GrantError, add_only_key, copies_key, site_key, synced_key, vitals_key,
};
use crate::registry::{
    EXPIRY_LEVEL, Entries, Registry, VOTERS_LEVEL, encode_number, forgotten_key, name_key,
    replica_key,
};
use crate::replicas::{Assignment, Granted, MAX_REPLICAS, Standing};

/// This member's access rules according to `registry`. It is a parameter because at startup the controller has not loaded the registry yet.
pub(crate) fn rules(cx: &Context, registry: &Registry) -> AccessRules {
    let mut rules = AccessRules::default();
    rules.reserved.insert(cx.registry_id);
    // Cache the database ids: each takes a hash to compute, and most replicas have the same databases.
    let mut ids = BTreeMap::new();
    let is_member = |peer| cx.membership.is_member(peer) || registry.added().contains_key(peer);
    for (peer, grant) in registry
        .replicas
        .iter()
        .filter(|(peer, _)| !is_member(peer))
    {
        let mut databases = BTreeSet::new();
        for name in grant
            .base
            .databases
            .iter()
            .flat_map(|it| registry.family(it))
        {
            let id = ids
                .entry(name)
                .or_insert_with(|| registry.current(name).map(|(id, _)| id));
            let replica = id.map(|database| PeerReplica {
                peer: *peer,
                database,
            });
            let limit = replica.zip(grant.scope(peer, name));
            rules.edge.peers.extend(limit);
            databases.extend(*id);
        }
        let access = Access::Replica {
            databases,
            read_only: grant.base.read_only,
        };
        rules.peers.insert(*peer, access);
    }
    let added = registry.added().keys().copied();
    for peer in cx.membership.others().chain(added) {
        rules.peers.insert(peer, Access::Member);
    }
    // A removed node may connect as a guest, to learn that it was removed.
    for peer in registry.forgotten() {
        rules.peers.insert(*peer, Access::Guest);
    }
    if registry.forgotten().contains(&cx.me) {
        for access in rules.peers.values_mut() {
            *access = Access::Refused;
        }
    }
    rules.peers.remove(&cx.me);
    rules
}

/// The registry entries that admit a replica or replace its grant.
pub(crate) fn replica_entries(
    cx: &Context,
    peer: PeerId,
    grant: &Grant,
    name: Option<MemberName>,
) -> Result<Entries, RegistryError> {
    public_key(&peer).ok_or(RegistryError::Identity)?;
    if cx.registry.forgotten().contains(&peer) {
        return Err(RegistryError::Gone);
    }
    if cx.membership.is_member(&peer) {
        return Err(RegistryError::IsMember);
    }
    check_grant(cx, grant)?;
    let site = grant
        .site
        .iter()
        .flat_map(|site| cx.registry.replicas.at_site(site.as_str()));
    let is_full = !cx.is_replica(&peer)
        && cx.registry.replicas.iter().len() >= MAX_REPLICAS
        && cx.edge_replicas().count() >= MAX_REPLICAS;
    if is_full || site.filter(|it| **it != peer).count() >= MAX_SITE_REPLICAS {
        return Err(RegistryError::TooManyReplicas);
    }
    let record = replica_key(&peer).map(|key| (key, grant.encode()));
    let name = name_key(&peer).zip(name.map(|name| encode_name(&name)));
    let replicas = &cx.registry.replicas;
    let mut entries = replicas.keep_add_only(Some(peer), replicas.in_force(grant))?;
    entries.extend(
        record
            .into_iter()
            .chain(name)
            .map(|(key, value)| (key, Some(value))),
    );
    Ok(entries)
}

pub(crate) fn check_grant(cx: &Context, grant: &Grant) -> Result<(), RegistryError> {
    if !grant.base.is_valid() {
        Err(RegistryError::InvalidGrant)
    } else if let Err(error) = grant.check_prefixes() {
        Err(error.into())
    } else if !grant.add_only.is_empty() && !cx.supports(VOTERS_LEVEL) {
        Err(GrantError::AddOnlyNotUpgraded.into())
    } else if !grant.is_plain() && !cx.supports(EXPIRY_LEVEL) {
        Err(GrantError::NotUpgraded.into())
    } else {
        Ok(())
    }
}

pub(crate) fn change_grant(
    cx: &Context,
    replica: Option<PeerId>,
    grant: &Grant,
) -> Result<Proposal, RegistryError> {
    check_grant(cx, grant)?;
    let key = match replica {
        Some(peer) => replica_key(&peer).filter(|_| cx.is_replica(&peer)),
        None => grant.site.as_ref().and_then(|site| site_key(site.as_str())),
    };
    let mut entries = cx.registry.replicas.keep_add_only(replica, grant)?;
    entries.push((key.ok_or(RegistryError::NotThere)?, Some(grant.encode())));
    Ok(Proposal::Write(RecordDone::Changed, entries))
}

pub(crate) fn remove_replica(cx: &Context, peer: PeerId) -> Proposal {
    if !cx.is_replica(&peer) {
        return Proposal::Redundant(RegistryError::NotThere);
    }
    let deleted = [
        replica_key(&peer),
        name_key(&peer),
        synced_key(&peer),
        vitals_key(&peer).filter(|_| cx.registry.replicas.vitals.contains_key(&peer)),
        copies_key(&peer).filter(|_| cx.registry.replicas.copies.contains_key(&peer)),
        add_only_key(&peer).filter(|_| cx.registry.replicas.former_add_only.contains_key(&peer)),
    ]
    .into_iter()
    .flatten();
    let entries = deleted.map(|key| (key, None)).chain(removal(&peer));
    Proposal::Write(RecordDone::Changed, entries.collect())
}

/// The response to a peer's poll. The driver adds the members' addresses.
pub(crate) fn standing_of(cx: &Context, peer: &PeerId) -> Standing {
    if cx.registry.forgotten().contains(peer) {
        return Standing::Removed;
    }
    let is_current = cx.local.store_checked && cx.is_member();
    let Some(grant) = cx.registry.replicas.get(peer).filter(|_| is_current) else {
        return Standing::Unknown;
    };
    // Withhold a grant until a majority stores it. Members that lack the grant would refuse the writes that the replica accepts under it.
    let site = grant.site.as_ref().and_then(|site| site_key(site.as_str()));
    let mut records = replica_key(peer).into_iter().chain(site);
    if records.any(|key| {
        cx.unconfirmed_grants
            .get(&key)
            .is_some_and(|it| !cx.is_durable(it))
    }) {
        return Standing::Unknown;
    }
    let members = cx.membership.others().chain([cx.me]);
    let granted = |name: &DatabaseName| (name.clone(), granted(cx, name));
    let mut copies: Vec<_> = grant
        .base
        .databases
        .iter()
        .flat_map(|it| cx.registry.family(it))
        .collect();
    // Sort the partitions of dropped layouts last, since only they can push the list over the limit.
    copies.sort_by_cached_key(|name| name.is_partition() && cx.registry.current(name).is_none());
    let blocks = cx.registry_merged.iter().map(|(_, seq)| seq);
    Standing::Replica(Assignment {
        version: blocks.fold(0, u64::saturating_add),
        read_only: grant.base.read_only,
        members: members.map(|peer| (peer, Vec::new())).collect(),
        databases: copies
            .into_iter()
            .take(MAX_REPLICA_COPIES)
            .map(granted)
            .collect(),
    })
}

/// Withholds the grants in newly merged entries from their replicas, until a majority stores them.
pub(crate) fn note_grants(cx: &mut Context, entries: &crate::registry::Entries) {
    let mut mark = None;
    for (key, _) in entries {
        if key.as_str().starts_with("/replica/") || key.as_str().starts_with("/site/") {
            let mark = mark.get_or_insert_with(|| Arc::new(cx.registry_mark()));
            cx.unconfirmed_grants.insert(key.clone(), Arc::clone(mark));
        }
    }
}

/// Stops tracking the grants that a majority stores.
pub(crate) fn confirm_grants(cx: &mut Context) {
    let mut grants = std::mem::take(&mut cx.unconfirmed_grants);
    grants.retain(|_, mark| !cx.is_durable(mark));
    cx.unconfirmed_grants = grants;
}

fn granted(cx: &Context, name: &DatabaseName) -> Granted {
    let Some((id, live)) = cx.registry.current(name) else {
        return Granted {
            generation: cx.registry.dropped_below(name),
            ..Granted::default()
        };
    };
    let claims = cx.registry.claims(&id).keys().copied();
    Granted {
        generation: live.generation,
        exists: true,
        holders: claims.filter(|it| cx.membership.is_member(it)).collect(),
    }
}

pub(crate) fn removal(peer: &PeerId) -> Option<(Key, Option<Bytes>)> {
    Some((forgotten_key(peer)?, Some(encode_number(0))))
}

/// Writes one of the application's credentials, which the registry replicates without interpreting them.
pub(crate) fn put_record(
    name: &str,
    value: Bytes,
    removed: &[String],
) -> Result<Proposal, RegistryError> {
    let removed = removed.iter().filter_map(|name| access_key(name)).collect();
    Proposal::put(RecordDone::Changed, access_key(name), value, removed)
}

fn access_key(name: &str) -> Option<Key> {
    let key = Key::from_normal(format!("/access/{name}").as_bytes());
    key.ok().filter(|_| !name.contains('/'))
}
