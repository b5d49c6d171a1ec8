//! What a lost or restored disk does to a subscription.

use kvdb_proto::replication::sync::PeerProgress;
use kvdb_sharing::Group;

use crate::observe::{End, NodeId};
use crate::world::World;

/// A group's record when the disk had this many batches.
#[derive(Debug)]
pub(super) struct RecordBackup {
    batches: usize,
    group: Group,
}

impl World {
    pub(super) fn back_up_record(&mut self, id: NodeId) -> Option<()> {
        let batches = self.nodes.get(id)?.disk().history().len();
        let node = self.groups.node(id);
        node.backups.push(RecordBackup {
            batches,
            group: node.group.clone()?,
        });
        Some(())
    }

    /// A lost disk is an additional data directory, so the record survives it. A restore also takes the record back, at most to the
    /// node's first admission.
    pub(crate) fn apply_disk_fault_to_group(&mut self, id: NodeId, how: End) -> Option<()> {
        let database = self.shared().filter(|_| self.groups.is_enabled())?;
        let node = self.nodes.get_mut(id)?;
        let subscriber = self.groups.node(id);
        let batches = node.disk().history().len();
        match how {
            End::Disk => subscriber.lacks_disk |= node.databases.remove(&database),
            End::Restored => {
                subscriber.holders = PeerProgress::default();
                let older = subscriber
                    .backups
                    .partition_point(|it| it.batches <= batches);
                subscriber.backups.truncate(older.max(1));
                let group = subscriber
                    .group
                    .insert(subscriber.backups.last()?.group.clone());
                subscriber.is_restored = true;
                subscriber.lacks_disk = false;
                if group.is_subscribed() {
                    node.databases.insert(database);
                } else {
                    node.databases.remove(&database);
                    node.disk_mut().drop_database(database);
                }
            }
            _ => {}
        }
        for backup in &mut subscriber.backups {
            backup.batches = backup.batches.min(batches);
        }
        if how == End::Restored {
            self.audit_restore(id);
        }
        self.review_bans();
        Some(())
    }
}
