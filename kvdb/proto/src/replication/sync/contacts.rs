//! Tracks up to what time this node has each edge replica's writes. A holder needs that to delete expired values while a replica is
//! offline, because the replica may have renewed them.
//!
//! **The rule.** A replica lists its blocks in each session. Once this node has the listed blocks, it has every write that the replica made
//! before that session began.

use std::collections::BTreeMap;

use crdt::{DatabaseId, VersionVector, WallTime};

use super::session::Session;
use super::{DatabasePeer, PeerId, SyncMachine};
use crate::access::Policy;
use crate::limits::replication::MAX_FRAME_ENTRIES;

/// The times up to which an edge replica's writes to one database are accounted for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Contact {
    /// This node has all that the replica wrote before this time.
    pub(crate) synced: WallTime,
    /// The replica has no renewal to send for a value that expired by this time.
    pub(crate) released: WallTime,
}

#[derive(Debug, Default)]
struct Entry {
    contact: Contact,
    awaited: Option<AwaitedBlocks>,
}

/// The blocks that this node lacked at the end of the last session. Another holder may have them.
#[derive(Debug)]
struct AwaitedBlocks {
    /// The start of that session.
    began: WallTime,
    missing: VersionVector,
}

impl Entry {
    fn settle(&mut self, merged: &VersionVector) {
        if let Some(awaited) = self.awaited.take_if(|it| merged.dominates(&it.missing)) {
            self.contact.synced = awaited.began;
        }
    }
}

/// At most one entry for each database of each writable replica. A restart forgets them, which only delays deletions.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// The last reading of the fleet's time.
    pub(super) time: WallTime,
    entries: BTreeMap<DatabasePeer, Entry>,
}

fn is_awaited(policy: &Policy, DatabasePeer { database, peer }: &DatabasePeer) -> bool {
    !policy.counts_as_copy(peer) && policy.may_write(peer, database)
}

impl Contacts {
    pub(super) fn session_ended(
        &mut self,
        session: &Session,
        merged: &VersionVector,
        policy: &Policy,
    ) {
        let key = DatabasePeer {
            database: session.database,
            peer: session.peer,
        };
        let durable = &session.durable;
        // The peer's vector may be incomplete if it fills its last frame exactly, because another frame may have followed.
        let is_whole =
            durable.entries.is_empty() || !durable.entries.len().is_multiple_of(MAX_FRAME_ENTRIES);
        if is_awaited(policy, &key) && session.knows_progress() && is_whole && !durable.truncated {
            let mut missing = durable.entries.beyond(merged);
            missing.merge(&session.reported.beyond(merged));
            let entry = self.entries.entry(key).or_default();
            entry.settle(merged);
            entry.awaited = Some(AwaitedBlocks {
                began: session.began_after,
                missing,
            });
        }
    }

    pub(super) fn released(
        &mut self,
        peer: PeerId,
        database: DatabaseId,
        time: WallTime,
        policy: &Policy,
    ) {
        let key = DatabasePeer { database, peer };
        if is_awaited(policy, &key) {
            self.entries.entry(key).or_default().contact.released = time;
        }
    }

    pub(super) fn retain(&mut self, policy: &Policy) {
        self.entries.retain(|key, _| is_awaited(policy, key));
    }
}

impl SyncMachine {
    /// The `Contact` of each of a database's replicas. `now` is the fleet's time, and is recorded as the start time of later sessions.
    pub(crate) fn contacts(
        &mut self,
        database: DatabaseId,
        now: WallTime,
    ) -> BTreeMap<PeerId, Contact> {
        self.contacts.time = now;
        let contact = |peer| {
            let entry = self
                .contacts
                .entries
                .get_mut(&DatabasePeer { database, peer })?;
            entry.settle(self.locals.get(&database)?.vv());
            Some((peer, entry.contact))
        };
        self.access
            .replicas_of(database)
            .filter_map(contact)
            .collect()
    }
}
