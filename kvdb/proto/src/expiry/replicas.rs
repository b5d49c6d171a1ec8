//! Keeps expired values for edge replicas, which may have touched them while offline.
//!
//! **The rule.** A holder deletes an expired value only once it has all writes that every writable replica made up to that expiry. The
//! value is hidden meanwhile, and any put or delete of its key replaces it, so a late touch can revive only a value that was not replaced.

use std::collections::BTreeMap;

use crdt::mutation::Defect;
use crdt::{DatabaseId, VersionVector, WallTime};

use crate::PeerId;
use crate::replication::machine::NetMachine;

/// The result of asking a replica for its time.
#[derive(Debug, Clone, Copy)]
pub struct ConsultedReplica {
    /// The replica.
    pub peer: PeerId,
    /// Its current time; `None` if it did not respond, or has blocks that this node lacks.
    pub time: Option<WallTime>,
}

impl<R> NetMachine<R> {
    /// The replicas that may touch a database's values, with the version vectors of those that are syncing it.
    #[doc(hidden, alias = "internal")]
    pub fn writable_replicas(&self, database: DatabaseId) -> Vec<(PeerId, Option<VersionVector>)> {
        let replicas = self.access().replicas_of(database);
        let writable = replicas.filter(|peer| self.access().may_write(peer, &database));
        writable
            .map(|peer| (peer, self.durable_of(&peer, &database).cloned()))
            .collect()
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// This node has all writes that the replica made up to this time.
    merged: WallTime,
    /// The replica's time at the last contact. Its version vector may have been older than that, so the time counts only from the next
    /// contact.
    reported: WallTime,
}

/// How far this node has caught up with each replica. A restart forgets it, which only delays deletions.
#[derive(Debug, Default)]
pub(super) struct ReplicaProgress(BTreeMap<DatabaseId, BTreeMap<PeerId, Progress>>);

impl ReplicaProgress {
    /// Records the time of each writable replica of a database. Returns the time until which expired values may be deleted.
    pub(super) fn update(
        &mut self,
        database: DatabaseId,
        replicas: Vec<ConsultedReplica>,
        now: WallTime,
    ) -> WallTime {
        let old = self.0.remove(&database).unwrap_or_default();
        let mut horizon = now;
        for ConsultedReplica { peer, time } in replicas {
            let mut progress = old.get(&peer).copied().unwrap_or_default();
            let previous =
                std::mem::replace(&mut progress.reported, time.unwrap_or_default().min(now));
            progress.merged = progress.merged.max(previous.min(progress.reported));
            horizon = horizon.min(progress.merged);
            self.0.entry(database).or_default().insert(peer, progress);
        }
        if Defect::ReplicasUnawaited.is_active() {
            now
        } else {
            horizon
        }
    }

    /// Records that this node has every renewal that a replica made up to `time`.
    pub(super) fn raise(&mut self, database: DatabaseId, peer: PeerId, time: WallTime) {
        let progress = self.0.entry(database).or_default().entry(peer).or_default();
        progress.merged = progress.merged.max(time);
    }

    pub(super) fn retain(&mut self, is_open: impl Fn(&DatabaseId) -> bool) {
        self.0.retain(|database, _| is_open(database));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_waits_for_every_replica_until_it_is_revoked() {
        let mut progress = ReplicaProgress::default();
        let peers = [PeerId::random(), PeerId::random()];
        let mut horizon = |now, online: &[bool]| {
            let now = WallTime(now);
            let times = online.iter().map(|it| it.then_some(now));
            progress
                .update(
                    DatabaseId([0; 32]),
                    peers
                        .into_iter()
                        .zip(times)
                        .map(|(peer, time)| ConsultedReplica { peer, time })
                        .collect(),
                    now,
                )
                .0
        };
        assert_eq!(horizon(10, &[true, false]), 0);
        assert_eq!(horizon(20, &[true, false]), 0);
        assert_eq!(horizon(30, &[false, true]), 0);
        assert_eq!(
            horizon(40, &[false, true]),
            10,
            "they need not be online together"
        );
        let year = 365 * 86_400_000;
        assert_eq!(horizon(year, &[false, true]), 10);
        assert_eq!(horizon(year, &[]), year);
    }
}
