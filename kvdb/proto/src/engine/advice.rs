//! Says what frees space on a full disk, which depends on the node's role and on what it must keep.

use crdt::DatabaseId;

use super::space::Level;
use crate::access::groups::{Owner, Subscribers};
use crate::access::{LocalRole, Policy};

impl Policy {
    /// Advice on how to free space, limited to the actions that this node may take. On an edge replica it depends on the grant for
    /// `database`.
    #[doc(hidden, alias = "internal")]
    pub fn space_advice(&self, database: Option<&DatabaseId>, level: Level) -> &'static str {
        let groups = &self.rules.groups;
        let grants = &self.rules.edge.own;
        let may_delete = |id| grants.get(id).is_none_or(|it| !it.prefixes.is_empty());
        // An exhausted member refuses replicated puts, and the fleet's deletes queue behind them, so deleting keys would not help.
        let is_behind = level == Level::Exhausted && !self.is_standalone();
        let may_leave = |(id, group): (_, &Subscribers)| {
            groups.is_subscribed(id) && group.owner != Some(Owner::ThisNode)
        };
        match self.rules.role {
            LocalRole::Full if is_behind => "drop a database or add disk space",
            LocalRole::Full if !groups.read_only.is_empty() => {
                "unsubscribe from a database, add disk space, or delete keys, which reaches every device (where this node only reads: on a connected writer; if it stays full, then unsubscribe and subscribe again)"
            }
            LocalRole::Full if groups.shared.iter().any(may_leave) => {
                "add disk space, or run `kvdb unsubscribe` for a database that this node does not own and can do without; a delete of keys reaches every device"
            }
            LocalRole::Full if self.is_standalone() => {
                "add disk space, or delete keys, which also deletes them on every peer that has the database"
            }
            LocalRole::Full => "delete keys or add disk space",
            LocalRole::Replica if database.is_some_and(may_delete) => {
                "delete keys within this replica's grant or add disk space (expired values can stay until you reconnect or remove absent replicas, which `kvdb replicas` on a member lists)"
            }
            _ if is_behind => "add disk space",
            _ => {
                "delete keys on a member while this replica is connected, or add disk space (expired values can stay until you reconnect or remove absent replicas, which `kvdb replicas` on a member lists)"
            }
        }
    }

    /// Advice on how to free space on a node whose automatic compaction is off.
    #[doc(hidden, alias = "internal")]
    pub fn compaction_advice(&self) -> String {
        let alone = if self.is_standalone() { " --alone" } else { "" };
        format!(
            "automatic compaction is off, so deleted values stay until `kvdb compact --max-bytes 0{alone}`"
        )
    }
}
