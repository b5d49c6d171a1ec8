//! Says what frees space on a full disk, which depends on the node's role and on what it must keep.

use crdt::DatabaseId;

use super::space::Level;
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
        match self.rules.role {
            LocalRole::Full if is_behind => "drop a database or add disk space",
            LocalRole::Full if !groups.read_only.is_empty() => {
                "unsubscribe from a database, add disk space, or delete keys (where this node only reads: on a connected writer; if it stays full, then unsubscribe and subscribe again)"
            }
            LocalRole::Full if groups.shared.keys().any(|it| groups.is_subscribed(it)) => {
                "delete keys on this node or add disk space"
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
