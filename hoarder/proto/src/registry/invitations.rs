//! The registry's invitations (`/invite/<id>`) and their redemptions (`/redeemed/<id>/<peer>`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseName, Key, Prefix};
#[doc(inline)]
pub use kvdb_proto::internal::admission::{InvitationId, InviteError};
use kvdb_proto::{Multiaddr, PeerId};

use super::{Grant, ReplicaGrant};
use crate::StoreId;
use crate::names::MemberName;
use crate::wire::WireError;
use crate::wire::codec::{Messages as _, Standard, messages};

pub(crate) fn invitation_key(id: InvitationId) -> Option<Key> {
    Key::parse(&format!("/invite/{id}")).ok()
}

pub(crate) fn redemption_key(id: InvitationId, peer: &PeerId) -> Option<Key> {
    Key::parse(&format!("/redeemed/{id}/{peer}")).ok()
}

/// The options of a new invitation. The default admits one member within an hour.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InviteOptions {
    /// The lifetime, by the issuer's clock.
    pub ttl: Duration,
    /// How many nodes may join.
    pub uses: u32,
    /// Admit edge replicas instead of members.
    pub replica: Option<ReplicaGrant>,
    /// The addresses at which joiners reach the issuer; if empty, the issuer's dialable addresses are used.
    pub addresses: Vec<Multiaddr>,
    /// Unless this and `add_only` are empty, the replicas may change keys only below these prefixes.
    pub writable: BTreeSet<(DatabaseName, Prefix)>,
    /// The replicas may create keys below these prefixes, but neither change nor delete them. They must not overlap `writable`.
    pub add_only: BTreeSet<(DatabaseName, Prefix)>,
    /// Admit replicas to this site, where they share one grant and sync with each other. An existing site needs no other options.
    pub site: Option<MemberName>,
}

impl Default for InviteOptions {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(3_600),
            uses: 1,
            replica: None,
            addresses: Vec::new(),
            writable: BTreeSet::new(),
            add_only: BTreeSet::new(),
            site: None,
        }
    }
}

/// Whether an invitation admits further nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvitationState {
    /// The invitation can be redeemed.
    Active,
    /// No uses are left.
    Used,
    /// It was revoked, or its issuer was removed or lost its disk.
    Revoked,
    /// Its lifetime is over.
    Expired,
}

/// An invitation, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Invitation {
    /// Its id.
    pub id: InvitationId,
    /// The member that redeems it.
    pub issuer: PeerId,
    /// Its expiry in Unix milliseconds.
    pub expires_ms: u64,
    /// How many nodes may join in total.
    pub uses: u32,
    /// The nodes that have used it.
    pub used_by: BTreeSet<PeerId>,
    /// The grant, if it admits edge replicas.
    pub replica: Option<ReplicaGrant>,
    /// Its state.
    pub state: InvitationState,
    /// As in [`InviteOptions`].
    pub writable: BTreeSet<(DatabaseName, Prefix)>,
    /// As in [`InviteOptions`].
    pub add_only: BTreeSet<(DatabaseName, Prefix)>,
    /// As in [`InviteOptions`].
    pub site: Option<MemberName>,
}

/// The value of `/invite/<id>`. Only a revocation rewrites it, so concurrent values are equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) stored_key: [u8; 32],
    pub(crate) issuer: PeerId,
    /// The issuer's store when it created the invitation. On any other store, the issuer may have lost the record of a redemption.
    pub(crate) store: StoreId,
    pub(crate) expires_ms: u64,
    pub(crate) uses: u32,
    pub(crate) revoked: bool,
    pub(crate) replica: Option<Grant>,
}

messages! { Record:
    1 (Self { stored_key, issuer, store, expires_ms, uses, revoked, replica }) [
        stored_key: "a hash", issuer, store, expires_ms: "an expiry", uses: "a number of uses",
        revoked: "revoked", replica
    ]
}

impl Record {
    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes.clone())?)
    }
}

/// The index of the invitations and their redemptions.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Invitations {
    pub(crate) records: BTreeMap<InvitationId, Record>,
    /// The time of each redemption, in Unix milliseconds.
    pub(crate) redeemed: BTreeMap<InvitationId, BTreeMap<PeerId, u64>>,
}

impl Invitations {
    pub(crate) fn used_by(&self, id: InvitationId) -> impl Iterator<Item = &PeerId> {
        self.redeemed.get(&id).into_iter().flat_map(BTreeMap::keys)
    }
}
