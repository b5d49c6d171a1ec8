//! Says what frees space on a full disk, which depends on the node's role and on what it must keep.

use std::collections::BTreeSet;

use crdt::DatabaseId;

use super::space::Level;
use crate::PeerId;
use crate::replication::access::{LocalRole, Policy};
use crate::replication::machine::NetMachine;

impl Policy {
    /// Advice on how to free space, limited to the actions that this node may take. On an edge replica it depends on the grant for `database`.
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
            LocalRole::Full => "delete keys, drop a database or add disk space",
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

impl<R> NetMachine<R> {
    /// Names a node that keeps a database's expired values from being removed, and says what to do about it. The text omits the database's
    /// name, because clients of other databases see it too.
    #[doc(hidden, alias = "internal")]
    pub fn expired_values_advice(&self, database: DatabaseId) -> Option<String> {
        let policy = self.access();
        let groups = &self.access().rules.groups;
        let (mut absent, command): (BTreeSet<PeerId>, _) = if groups.is_shared(&database) {
            let all = groups.subscribers(&database).copied();
            (
                all.collect(),
                "run `kvdb subscribers DATABASE --remove PEER` on a writer",
            )
        } else if policy.is_standalone() {
            let all = self.holders(&database).into_keys();
            (
                all.collect(),
                "run `kvdb peers --known DATABASE --forget PEER` on every peer",
            )
        } else if policy.rules.role == LocalRole::Full {
            let all = self.writable_replicas(database).into_iter();
            (
                all.map(|(peer, _)| peer).collect(),
                "run `kvdb replicas remove PEER`",
            )
        } else {
            return None;
        };
        let own = self.sync_machine().locals().get(&database);
        let differs = |peer: &&PeerId| {
            self.durable_of(peer, &database)
                .is_some_and(|vv| own.is_some_and(|it| it.vv() != vv))
        };
        let behind = absent.iter().find(differs).copied();
        absent.retain(|peer| self.durable_of(peer, &database).is_none());
        let Some(first) = absent.pop_first() else {
            // The sync itself may need the space that the expired values take.
            let peer = behind.filter(|_| policy.is_standalone())?;
            return Some(format!(
                "expired values stay until peer {peer} has synced; listings hide them, but `kvdb rm -r PREFIX` on this node deletes them"
            ));
        };
        let others = match absent.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(format!(
            "expired values stay for the absent peer {first}{others}; let it sync or, if it is gone for good, {command}"
        ))
    }
}
