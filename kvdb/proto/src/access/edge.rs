//! The rules for edge replicas: write rights by key prefix, sites, and the copies that may not sync.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::{Action, AddOnly, Manifest, Omitted, Site, WriteOp, encloses, updates_id};
use crdt::{Block, DatabaseId, Dot, Key, Prefix, RequestId, VersionVector, WallTime};
use sha2::{Digest as _, Sha256};

use super::{Access, LocalRole, Policy};
use crate::PeerId;
use crate::ids::PeerReplica;

/// What a replica may write in one database. The default permits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    /// The replica may change any key below these prefixes.
    pub prefixes: BTreeSet<Prefix>,
    /// The replica may only create keys below these prefixes. They do not overlap `prefixes`, so no rebase manifest covers them.
    pub add_only: AddOnly,
    /// The prefix of the replica's request ids. If the replica could use another writer's id, it could suppress that writer's put at any
    /// key.
    pub(crate) tag: [u8; 7],
}

impl Scope {
    /// `owner` identifies the site, or a replica that has none.
    pub fn new(owner: &[u8], prefixes: BTreeSet<Prefix>) -> Self {
        let hash = Sha256::new_with_prefix(b"kvdb/scope/1")
            .chain_update(owner)
            .finalize();
        Self {
            prefixes,
            add_only: AddOnly::default(),
            tag: hash.first_chunk().copied().unwrap_or_default(),
        }
    }

    /// Also permits new keys below these prefixes.
    #[must_use]
    pub fn adding(self, add_only: AddOnly) -> Self {
        Self { add_only, ..self }
    }

    /// Whether the scope permits no writes.
    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.add_only.is_empty()
    }

    /// The id under which a request is recorded: the tag, followed by a hash of `id` and the ascending `keys`. The keys are included
    /// because, after a rebase or a snapshot, nothing else distinguishes a retry from a different write with the same id. Idempotent.
    pub fn request(&self, id: RequestId, keys: &[&Key]) -> RequestId {
        if id.0.starts_with(&self.tag) {
            return id;
        }
        // NUL is a safe separator, because keys cannot contain it.
        let hash = keys
            .iter()
            .fold(Sha256::new_with_prefix(id.0), |hash, key| {
                hash.chain_update(key.as_bytes()).chain_update([0])
            });
        let tagged = [&self.tag[..], &hash.finalize()[..]].concat();
        RequestId(tagged.first_chunk().copied().unwrap_or_default())
    }

    /// Whether a write may change the key.
    pub fn covers(&self, key: &Key) -> bool {
        !key.is_reserved() && self.prefixes.iter().any(|prefix| prefix.covers(key))
    }

    /// Whether a write may change or create the key.
    pub fn includes(&self, key: &Key) -> bool {
        self.covers(key) || self.add_only.covers(key)
    }

    /// Whether a member accepts the block from the replica, provided that the keys it adds are new on that member.
    pub fn permits(&self, block: &Block) -> bool {
        let is_within = match Manifest::of(block) {
            Some(manifest) => manifest
                .prefixes
                .iter()
                .all(|it| encloses(&self.prefixes, it)),
            None => block.ops().iter().all(|op| self.includes(&op.key)),
        };
        is_within
            && !self.is_empty()
            && self.add_only.permits(block)
            && block.answers().iter().all(|answer| {
                answer.request.0.starts_with(&self.tag) || answer.request == updates_id(block.dot())
            })
    }
}

/// The expired values that a copy omits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OmissionRule {
    /// The omitted values.
    pub values: Omitted,
    /// The time by which they had expired.
    pub horizon: WallTime,
}

/// The stored state of a copy from its first eviction until its rebase.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EvictionState {
    /// The version vector at the first eviction. No other node has the blocks that this replica wrote after it.
    pub(crate) exposed: VersionVector,
    /// `CopyRecord::dropped` includes the deletes up to this revision.
    pub(crate) counted: u64,
    /// The number of confirmed values that the blocks up to `counted` have removed.
    pub(crate) removed: u64,
    /// Values that had expired by this time were evicted.
    pub(crate) horizon: WallTime,
    /// The free space that the rebase needed after the last eviction.
    pub rebase_bytes: u64,
    /// The copy has no renewal to send for a value that expired by this time.
    pub released: WallTime,
}

/// How a replica recognizes the requests and writes of its site.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteRule {
    /// The site's empty scope.
    pub scope: Scope,
    /// The keys that sign the site's writes.
    pub signers: Site,
}

/// The part of [`AccessRules`](super::AccessRules) that limits writes. A database without an entry has no such limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EdgeRules {
    /// What this node accepts from each replica.
    pub peers: BTreeMap<PeerReplica, Scope>,
    /// What this replica may write.
    pub own: BTreeMap<DatabaseId, Scope>,
    /// Blocks that a rebase has discarded. Only a member may bring them back.
    pub discarded: BTreeSet<Dot>,
    /// The copies whose rebase has failed. This replica does not send their blocks to members, which would refuse them again.
    pub stuck: BTreeSet<DatabaseId>,
    /// The copies that still have unsent writes after a failed rebase. Their rebase in place postpones downloading the fleet's new keys.
    pub sends_first: BTreeSet<DatabaseId>,
    /// The evicted copies. No peer gets their blocks or rows.
    pub evicted: BTreeMap<DatabaseId, EvictionState>,
    /// The values that each copy omits.
    pub omitted: BTreeMap<DatabaseId, OmissionRule>,
    /// The copies in the middle of a rebase. They have no sync sessions, because a peer would wrongly conclude that it has all their
    /// writes.
    pub switching: BTreeSet<DatabaseId>,
    /// This replica's site.
    pub site: SiteRule,
    /// Whether this replica was invited to a site. Other replicas may then have attempts of its requests, and a rebase needs the unsent
    /// blocks to match them.
    pub is_in_site: bool,
}

impl Policy {
    /// Whether the node keeps a block until another node has it, even if an operator requests compaction. Another replica of the site or
    /// another member may have an attempt of the same request, and only the block reveals the duplicate.
    #[doc(hidden, alias = "internal")]
    pub fn keeps_unsent(&self) -> bool {
        let mut peers = self.rules.peers.values();
        self.rules.edge.is_in_site
            || (self.rules.role == LocalRole::Full && peers.any(|it| *it == Access::Member))
    }

    /// The limit on this node's own writes, if there is one.
    #[doc(hidden, alias = "internal")]
    pub fn own_scope(&self, database: &DatabaseId) -> Option<&Scope> {
        self.rules.edge.own.get(database)
    }

    /// Whether this node accepts a database's snapshots from the peer.
    #[doc(hidden, alias = "internal")]
    pub fn may_replace(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.may_write(peer, database) && self.scope(peer, database).is_none()
    }

    /// The id under which this replica records a request. In a site the id is always tagged, because the replicas may know different
    /// grants. Otherwise it is tagged only if the grant limits writes. A retry keeps the id of its first attempt. `author` returns the
    /// public key that signed a request's block.
    ///
    /// # Errors
    /// `author` fails.
    pub(crate) fn recorded_request<E>(
        &self,
        database: &DatabaseId,
        id: RequestId,
        ops: &[WriteOp],
        author: impl Fn(&RequestId) -> Result<Option<[u8; 32]>, E>,
    ) -> Result<RequestId, E> {
        let SiteRule {
            scope: site,
            signers,
        } = &self.rules.edge.site;
        let scope = self.own_scope(database);
        let tagged = scope.unwrap_or(site).request(id, &identifying_keys(ops));
        let (current, other) = if scope.is_some() || self.rules.edge.is_in_site {
            (tagged, id)
        } else {
            (id, tagged)
        };
        // Also try the id without keys, which a rebase assigns if it finds none of the request's puts.
        for earlier in [other, site.request(id, &[])] {
            if author(&earlier)?.is_some_and(|it| signers.contains(&it)) {
                return Ok(earlier);
            }
        }
        Ok(current)
    }

    /// Whether a copy has a record of a request, under any id that this node or its site may have given it. `key` is the key that the
    /// request puts, if any.
    ///
    /// # Errors
    /// The view cannot be read.
    #[doc(hidden, alias = "internal")]
    pub fn has_record<V: crdt::View>(
        &self,
        database: &DatabaseId,
        id: RequestId,
        key: Option<&Key>,
        view: &V,
    ) -> Result<bool, V::Error> {
        let site = &self.rules.edge.site.scope;
        let scope = self.own_scope(database).unwrap_or(site);
        for id in [id, scope.request(id, key.as_slice()), site.request(id, &[])] {
            if view.request(&id)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The keys that identify a write: those that it puts, which appear in the block of every attempt, or all its keys if it puts none.
fn identifying_keys(ops: &[WriteOp]) -> Vec<&Key> {
    let mut last = BTreeMap::new();
    for op in ops {
        let is_put = last.entry(&op.key).or_insert(false);
        if !matches!(op.action, Action::Touch(_)) {
            *is_put = op.action.value().is_some();
        }
    }
    if last.values().any(|is_put| *is_put) {
        last.retain(|_, is_put| *is_put);
    }
    last.into_keys().collect()
}
