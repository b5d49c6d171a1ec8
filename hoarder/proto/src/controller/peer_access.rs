//! Derives access rules from the registry, and admits and removes edge replicas.

use bytes::Bytes;
use crdt::{DatabaseName, Key};
use kvdb_proto::PeerId;
use kvdb_proto::replication::access::{Access, AccessRules};

use super::{Controller, Output, RecordDone, RegistryError};
use crate::Moment;
use crate::membership::public_key;
use crate::names::{MemberName, MemberNames};
use crate::registry::{Registry, encode_number, forgotten_key, name_key, replica_key};
use crate::replicas::{Assignment, Granted, MAX_REPLICAS, ReplicaGrant, Standing};

impl Controller {
    /// This member's access rules under a registry, which at startup is not yet the controller's own.
    pub fn access_rules(&self, registry: &Registry) -> AccessRules {
        let mut rules = AccessRules::default();
        rules.reserved.insert(self.registry_id);
        for (peer, grant) in &registry.replicas {
            let current = grant.databases.iter().filter_map(|it| registry.current(it));
            let access = Access::Replica {
                databases: current.map(|(id, _)| id).collect(),
                read_only: grant.read_only,
            };
            rules.peers.insert(*peer, access);
        }
        let added = registry.added().keys().copied();
        for peer in self.membership.others().chain(added) {
            rules.peers.insert(peer, Access::Member);
        }
        // A removed node may connect as a guest, to learn that it was removed.
        for peer in registry.forgotten() {
            rules.peers.insert(*peer, Access::Guest);
        }
        if registry.forgotten().contains(&self.me) {
            for access in rules.peers.values_mut() {
                *access = Access::Refused;
            }
        }
        rules.peers.remove(&self.me);
        rules
    }

    /// Whether the peer is an edge replica.
    pub fn is_replica(&self, peer: &PeerId) -> bool {
        self.registry.replicas.contains_key(peer)
            && !self.registry.forgotten().contains(peer)
            && !self.membership.is_member(peer)
    }

    /// The edge replicas.
    pub fn edge_replicas(&self) -> impl Iterator<Item = (&PeerId, &ReplicaGrant)> {
        let all = self.registry.replicas.iter();
        all.filter(|(peer, _)| self.is_replica(peer))
    }

    /// The names of the edge replicas.
    pub fn replica_names(&self) -> MemberNames {
        let mut names = self.registry.names().clone();
        names.retain(|peer, _| self.is_replica(peer));
        MemberNames(names)
    }

    /// The registry entries that admit a replica or replace its grant.
    ///
    /// # Errors
    /// The peer cannot be a replica, the grant is invalid, or the fleet has too many replicas.
    pub fn replica_entries(
        &self,
        peer: PeerId,
        grant: &ReplicaGrant,
        name: Option<MemberName>,
    ) -> Result<Vec<(Key, Option<Bytes>)>, RegistryError> {
        public_key(&peer).ok_or(RegistryError::Identity)?;
        if self.registry.forgotten().contains(&peer) {
            return Err(RegistryError::Gone);
        }
        if self.membership.is_member(&peer) {
            return Err(RegistryError::IsMember);
        }
        if !grant.is_valid() {
            return Err(RegistryError::InvalidGrant);
        }
        if !self.is_replica(&peer) && self.edge_replicas().count() >= MAX_REPLICAS {
            return Err(RegistryError::TooManyReplicas);
        }
        let record = replica_key(&peer).map(|key| (key, grant.encode()));
        let name = name_key(&peer).zip(name.map(|name| name.encode()));
        let entries = record.into_iter().chain(name);
        Ok(entries.map(|(key, value)| (key, Some(value))).collect())
    }

    /// Admits a replica or replaces its grant; the outcome is an [`Output::Record`].
    pub fn add_replica(
        &mut self,
        token: u64,
        peer: PeerId,
        grant: &ReplicaGrant,
        name: Option<MemberName>,
        deadline: Moment,
    ) -> Vec<Output> {
        match self.replica_entries(peer, grant, name) {
            Ok(entries) => self.change_entries(token, RecordDone::Changed, deadline, entries),
            Err(error) => self.refuse(token, error),
        }
        std::mem::take(&mut self.out)
    }

    /// Removes a replica permanently, so that no concurrent grant can readmit it; the outcome is an [`Output::Record`].
    pub fn remove_replica(&mut self, token: u64, peer: PeerId, deadline: Moment) -> Vec<Output> {
        if self.is_replica(&peer) {
            let deleted = [replica_key(&peer), name_key(&peer)].into_iter().flatten();
            let entries = deleted.map(|key| (key, None)).chain(removal(&peer));
            self.change_entries(token, RecordDone::Changed, deadline, entries.collect());
        } else {
            // This may be the retry of an unconfirmed removal.
            self.answer_known(token, Err(RegistryError::NotThere), deadline);
        }
        std::mem::take(&mut self.out)
    }

    /// The response to a peer's poll. The driver adds the members' addresses.
    pub fn standing_of(&self, peer: &PeerId) -> Standing {
        if self.registry.forgotten().contains(peer) {
            return Standing::Removed;
        }
        let is_current = self.store_checked && self.is_member();
        let Some(grant) = self.registry.replicas.get(peer).filter(|_| is_current) else {
            return Standing::Unknown;
        };
        let members = self.membership.others().chain([self.me]);
        let granted = |name: &DatabaseName| (name.clone(), self.granted(name));
        let blocks = self.registry_merged.iter().map(|(_, seq)| seq);
        Standing::Replica(Assignment {
            version: blocks.fold(0, u64::saturating_add),
            read_only: grant.read_only,
            members: members.map(|peer| (peer, Vec::new())).collect(),
            databases: grant.databases.iter().map(granted).collect(),
        })
    }

    fn granted(&self, name: &DatabaseName) -> Granted {
        let Some((id, live)) = self.registry.current(name) else {
            return Granted {
                generation: self.registry.dropped_below(name),
                ..Granted::default()
            };
        };
        let claims = self.registry.claims(&id).keys().copied();
        Granted {
            generation: live.generation,
            exists: true,
            holders: claims.filter(|it| self.membership.is_member(it)).collect(),
        }
    }

    /// Records another member's report that this one was forgotten, since the registry no longer replicates here.
    pub fn removed_by(&mut self, reporter: &PeerId) -> Vec<Output> {
        if self.is_member() && self.membership.is_member(reporter) {
            self.write_registry(removal(&self.me).into_iter().collect());
        }
        std::mem::take(&mut self.out)
    }
}

fn removal(peer: &PeerId) -> Option<(Key, Option<Bytes>)> {
    Some((forgotten_key(peer)?, Some(encode_number(0))))
}
