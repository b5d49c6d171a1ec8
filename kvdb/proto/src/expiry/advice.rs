//! Tells an operator why expired values still take space.

use std::collections::BTreeSet;

use crdt::{DatabaseId, WallTime};

use crate::PeerId;
use crate::access::LocalRole;
use crate::replication::machine::NetMachine;

impl<R> NetMachine<R> {
    /// Names a node that keeps a database's expired values from being removed, and says what to do about it. The text omits the database's
    /// name, because clients of other databases see it too.
    #[doc(hidden, alias = "internal")]
    pub fn expired_values_advice(&self, database: DatabaseId, now: WallTime) -> Option<String> {
        let policy = self.access();
        let groups = &self.access().rules.groups;
        if groups.awaits_movers(&database, now) {
            let advice = "expired values stay for 30 days after `kvdb share --new-group`; listings hide them, but `kvdb rm -r PREFIX` deletes them";
            return Some(advice.to_owned());
        }
        let (mut absent, command): (BTreeSet<PeerId>, _) = if groups.is_shared(&database) {
            let all = groups.subscribers(&database).copied();
            (
                all.collect(),
                "run `kvdb subscribers DATABASE --remove PEER` on the group's owner",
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
