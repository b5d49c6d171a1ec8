//! A replica's state machine: which members to contact, and which databases to open and drop.

use std::collections::BTreeMap;

use crdt::DatabaseName;
use kvdb_proto::replication::access::{Access, AccessRules, LocalRole};
use kvdb_proto::replication::limits::MAX_PEER_ADDRESSES;
use kvdb_proto::{Multiaddr, PeerId};

use super::Roster;
use super::{Assignment, Standing};
use crate::Moment;

/// Without a current response for this long, the replica contacts every member.
pub(super) const SEARCH_AFTER: Moment = Moment::from_secs(5);
/// Without a current response for this long, the replica accepts a lower registry version, since the fleet may have been restored.
pub(super) const REGRESS_AFTER: Moment = Moment::from_secs(60);

/// The last accepted response.
#[derive(Debug, Clone, Copy)]
struct Contact {
    member: PeerId,
    version: u64,
    at: Moment,
}

/// A replica's view of the fleet. Times are measured from the replica's start.
#[derive(Debug, Clone)]
pub struct Follower {
    standing: Standing,
    contact: Option<Contact>,
}

impl Follower {
    /// Starts from the saved [`Self::standing`].
    pub fn new(standing: Standing) -> Self {
        Self {
            standing,
            contact: None,
        }
    }

    /// The state to save.
    pub fn standing(&self) -> &Standing {
        &self.standing
    }

    /// When a member last confirmed the assignment.
    pub fn last_contact(&self) -> Option<Moment> {
        self.contact.map(|contact| contact.at)
    }

    /// Whether a response would replace the assignment.
    pub(super) fn accepts(&self, from: &PeerId, response: &Standing, now: Moment) -> bool {
        let recent = self.contact.filter(|it| now < it.at + REGRESS_AFTER);
        self.assignment()
            .is_some_and(|it| it.members.contains_key(from))
            && matches!(response, Standing::Replica(new) if recent.is_none_or(|it| it.version <= new.version))
    }

    pub(super) fn confirm(&mut self, now: Moment) {
        self.contact = self.contact.map(|it| Contact { at: now, ..it });
    }

    /// The assignment; `None` after removal.
    pub fn assignment(&self) -> Option<&Assignment> {
        match &self.standing {
            Standing::Replica(assignment) => Some(assignment),
            Standing::Unknown | Standing::Removed => None,
        }
    }

    /// The replica's own access rules. A removed replica refuses writes, which could never sync.
    pub fn rules(&self) -> AccessRules {
        let mut rules = AccessRules::default();
        rules.role = LocalRole::ReadOnlyReplica;
        if let Some(assignment) = self.assignment() {
            let members = assignment.members.keys();
            rules.peers = members.map(|peer| (*peer, Access::Member)).collect();
            if !assignment.read_only {
                rules.role = LocalRole::Replica;
            }
        }
        rules
    }

    /// The databases to keep open, with their generations.
    pub fn databases(&self) -> impl Iterator<Item = (&DatabaseName, u64)> {
        let granted = self.assignment().into_iter().flat_map(|it| &it.databases);
        granted
            .filter_map(|(name, database)| database.exists.then_some((name, database.generation)))
    }

    /// The members to stay connected to and poll: the holders and the last responder, or all if those are silent.
    pub fn targets(&self, now: Moment) -> BTreeMap<PeerId, Vec<Multiaddr>> {
        let Some(assignment) = self.assignment() else {
            return BTreeMap::new();
        };
        let mut targets = assignment.members.clone();
        targets.retain(|peer, _| {
            self.contact.is_some_and(|contact| contact.member == *peer)
                || assignment
                    .databases
                    .values()
                    .any(|it| it.holders.contains(peer))
        });
        if targets.is_empty() || now >= self.last_contact().unwrap_or_default() + SEARCH_AFTER {
            return assignment.members.clone();
        }
        targets
    }

    /// Handles a response, and returns the generations that the fleet has dropped. Delete them before saving the standing.
    pub fn receive(
        &mut self,
        from: PeerId,
        response: Standing,
        now: Moment,
    ) -> Vec<(DatabaseName, u64)> {
        let Some(known) = self
            .assignment()
            .filter(|it| it.members.contains_key(&from))
        else {
            return Vec::new();
        };
        let is_accepted = self.accepts(&from, &response, now);
        match response {
            Standing::Replica(mut new) if is_accepted => {
                let dropped = merge(known, &mut new);
                // The version is not saved, or every registry write would rewrite the file.
                let version = std::mem::take(&mut new.version);
                self.contact = Some(Contact {
                    member: from,
                    version,
                    at: now,
                });
                self.standing = Standing::Replica(new);
                return dropped;
            }
            Standing::Removed => self.standing = Standing::Removed,
            Standing::Replica(_) | Standing::Unknown => {}
        }
        Vec::new()
    }
}

pub(super) fn keep_addresses(known: &Roster, new: &mut Roster) {
    for (member, reported) in new {
        // Keep the known addresses too, since the responder may know no address that this replica can reach.
        let mut addresses = known.get(member).cloned().unwrap_or_default();
        for address in &*reported {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        if addresses.len() > MAX_PEER_ADDRESSES {
            addresses.sort_by_key(|address| !reported.contains(address));
            addresses.truncate(MAX_PEER_ADDRESSES);
        }
        *reported = addresses;
    }
}

/// Carries known addresses and later generations over to a new assignment. Returns the dropped generations.
fn merge(known: &Assignment, new: &mut Assignment) -> Vec<(DatabaseName, u64)> {
    keep_addresses(&known.members, &mut new.members);
    let mut dropped = Vec::new();
    for (name, before) in &known.databases {
        let Some(after) = new.databases.get_mut(name) else {
            // A grant covers all partitions, also those that the responder does not know yet.
            if before.exists && new.databases.contains_key(&name.base_name()) {
                new.databases.insert(name.clone(), before.clone());
            }
            continue;
        };
        if (after.generation, after.exists) < (before.generation, before.exists) {
            after.clone_from(before);
        } else if before.exists && before.generation < after.generation {
            dropped.push((name.clone(), before.generation));
        }
    }
    dropped
}
