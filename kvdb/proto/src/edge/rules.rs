//! Applies the edge rules of the access policy to the engine.

use crate::access::Policy;
use crate::engine::machine::{Engine, RebaseSpace};

impl<S: crdt::Store> Engine<S> {
    /// Applies [`crdt::Replica::set_site`] and the ended writer ids to every database, and sets space aside for the rebases of evicted
    /// copies.
    #[doc(hidden, alias = "internal")]
    pub fn follow_edge_rules(&mut self, policy: &Policy) {
        self.site = Some(policy.rules.edge.site.signers.clone());
        self.ended_writers = policy.rules.groups.ended_writers.clone();
        let evicted = policy.rules.edge.evicted.iter();
        let omitted = policy.rules.edge.omitted.iter();
        self.omitted = omitted.map(|(id, it)| (*id, it.values.clone())).collect();
        self.rebase_bytes.clear();
        self.rebase_bytes
            .extend(evicted.map(|(id, it)| RebaseSpace {
                database: *id,
                bytes: it.rebase_bytes,
            }));
    }
}
