//! Write rights by key prefix.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::{Manifest, encloses, updates_id};
use crdt::{Block, DatabaseId, Dot, Key, Prefix, RequestId};
use sha2::{Digest as _, Sha256};

use crate::PeerId;
use crate::replication::access::{AccessRules, Policy};

/// What a replica may write in one database. The default permits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    /// Its keys lie below these.
    pub prefixes: BTreeSet<Prefix>,
    /// Its request ids start with this. With another writer's id, it could suppress that writer's put at any key.
    pub(super) tag: [u8; 7],
}

impl Scope {
    /// `owner` identifies the site, or a replica that has none.
    pub fn new(owner: &[u8], prefixes: BTreeSet<Prefix>) -> Self {
        let hash = Sha256::new_with_prefix(b"kvdb/scope/1")
            .chain_update(owner)
            .finalize();
        Self {
            prefixes,
            tag: hash.first_chunk().copied().unwrap_or_default(),
        }
    }

    /// The id under which a request is recorded. Mapping it again changes nothing.
    pub fn request(&self, id: RequestId) -> RequestId {
        if id.0.starts_with(&self.tag) {
            return id;
        }
        let tagged = [&self.tag[..], &Sha256::digest(id.0)[..]].concat();
        RequestId(tagged.first_chunk().copied().unwrap_or_default())
    }

    /// Whether a write may change the key.
    pub fn covers(&self, key: &Key) -> bool {
        !key.is_reserved() && self.prefixes.iter().any(|prefix| prefix.covers(key))
    }

    /// Whether a member takes the block from the replica.
    pub fn permits(&self, block: &Block) -> bool {
        let is_within = match Manifest::of(block) {
            Some(manifest) => manifest
                .prefixes
                .iter()
                .all(|it| encloses(&self.prefixes, it)),
            None => block.ops().iter().all(|op| self.covers(&op.key)),
        };
        is_within
            && !self.prefixes.is_empty()
            && block.answers().iter().all(|it| {
                it.request.0.starts_with(&self.tag) || it.request == updates_id(block.dot())
            })
    }
}

/// The part of [`AccessRules`] that limits writes. A database without an entry has no such limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EdgeRules {
    /// What this node accepts from each replica.
    pub peers: BTreeMap<(PeerId, DatabaseId), Scope>,
    /// What this replica may write.
    pub own: BTreeMap<DatabaseId, Scope>,
    /// Blocks that a rebase has discarded. Only a member may bring them back.
    pub discarded: BTreeSet<Dot>,
    /// The empty scope of this replica's site, and the keys that sign its writes.
    pub site: (Scope, BTreeSet<[u8; 32]>),
}

/// The limits within a set of rules.
pub fn edge_rules(rules: &mut AccessRules) -> &mut EdgeRules {
    &mut rules.edge
}

/// The limit on this node's own writes, if there is one.
pub fn own_scope<'a>(policy: &'a Policy, database: &DatabaseId) -> Option<&'a Scope> {
    policy.rules.edge.own.get(database)
}

/// Whether this node accepts a database's snapshots and purges from the peer.
pub fn may_replace(policy: &Policy, peer: &PeerId, database: &DatabaseId) -> bool {
    policy.may_write(peer, database) && policy.scope(peer, database).is_none()
}

/// The id under which this replica records a request. That depends on the grant, but a retry keeps the id of its first attempt.
/// `author` finds who has applied a request.
///
/// # Errors
/// Those of `author`.
pub fn recorded_request<E>(
    policy: &Policy,
    database: &DatabaseId,
    id: RequestId,
    author: impl Fn(&RequestId) -> Result<Option<[u8; 32]>, E>,
) -> Result<RequestId, E> {
    let (site, keys) = &policy.rules.edge.site;
    let (current, other) = match own_scope(policy, database) {
        Some(scope) => (scope.request(id), id),
        None => (id, site.request(id)),
    };
    Ok(if author(&other)?.is_some_and(|it| keys.contains(&it)) {
        other
    } else {
        current
    })
}
