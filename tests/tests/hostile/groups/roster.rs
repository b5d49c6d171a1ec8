//! Encodes rosters with any entries and any signers, in the format that `hoarder-proto`'s `group/codec.rs` describes.

use crdt::codec::cbor::Writer;
use crdt::{Ed25519Signer, Signer as _};
use kvdb::PeerId;
use kvdb_sharing::{GroupId, Right};

use super::keypair;

/// A node's key pair.
#[derive(Clone, Copy)]
pub(super) struct Identity(pub(super) [u8; 32]);

impl Identity {
    pub(super) fn numbered(number: u32) -> Self {
        let mut seed = [1; 32];
        seed[..4].copy_from_slice(&number.to_be_bytes());
        Self(seed)
    }

    pub(super) fn id(self) -> PeerId {
        keypair(self.0).public().to_peer_id()
    }
}

/// A change of a node's right.
#[derive(Clone, Copy)]
pub(super) struct Change {
    pub(super) peer: PeerId,
    pub(super) admission: u32,
    pub(super) step: u32,
    pub(super) right: Right,
    /// The node that the change names as its author.
    pub(super) by: PeerId,
}

impl Change {
    pub(super) fn admission(peer: PeerId, right: Right, by: PeerId) -> Self {
        Self {
            peer,
            admission: 0,
            step: 0,
            right,
            by,
        }
    }

    /// A change that outranks all others of the node.
    pub(super) fn last(peer: PeerId, right: Right, by: PeerId) -> Self {
        Self {
            peer,
            admission: u32::MAX,
            step: u32::MAX,
            right,
            by,
        }
    }
}

/// The encoded items of an array.
#[derive(Default)]
struct Items {
    count: usize,
    bytes: Writer,
}

impl Items {
    fn write(&self, out: &mut Writer) {
        out.array(self.count).raw(self.bytes.as_slice());
    }
}

/// A roster whose entries are all signed by one node, whichever authors they name.
pub(super) struct RawRoster {
    group: GroupId,
    signer: Ed25519Signer,
    changes: Items,
    presences: Items,
    declarations: Items,
    revocations: Items,
}

impl RawRoster {
    pub(super) fn new(group: GroupId, signer: Identity) -> Self {
        Self {
            group,
            signer: Ed25519Signer::from_seed(signer.0),
            changes: Items::default(),
            presences: Items::default(),
            declarations: Items::default(),
            revocations: Items::default(),
        }
    }

    fn signed(&self, kind: &str, mut items: Writer) -> Writer {
        let context = format!("kvdb/group-{kind}/1");
        let message = [context.as_bytes(), &self.group, items.as_slice()].concat();
        items.bytes(&self.signer.sign(&message));
        items
    }

    pub(super) fn change(mut self, change: Change) -> Self {
        let mut items = Writer::default();
        items.bytes(&change.peer.to_bytes());
        items.uint(change.admission.into()).uint(change.step.into());
        items.uint(change.right as u64).bytes(&change.by.to_bytes());
        let items = self.signed("change", items);
        self.changes.bytes.raw(items.as_slice());
        self.changes.count += 6;
        self
    }

    /// An active presence without addresses.
    pub(super) fn presence(mut self, peer: PeerId, version: u32, name: &str) -> Self {
        let mut items = Writer::default();
        items.uint(version.into()).uint(0).text(name).array(0);
        let items = self.signed("presence", items);
        self.presences
            .bytes
            .array(6)
            .bytes(&peer.to_bytes())
            .raw(items.as_slice());
        self.presences.count += 1;
        self
    }

    /// The declaration of a readable copy. `counter` is its version, its term plus 1, and the seq of each of its cutoffs.
    pub(super) fn declaration(mut self, peer: PeerId, counter: u64, cutoffs: usize) -> Self {
        let mut items = Writer::default();
        items
            .uint(counter)
            .uint(1)
            .uint(counter)
            .bytes(&[0; 16])
            .array(cutoffs);
        for writer in 0..cutoffs as u128 {
            items.array(2).bytes(&writer.to_be_bytes()).uint(counter);
        }
        let items = self.signed("declaration", items);
        self.declarations
            .bytes
            .array(7)
            .bytes(&peer.to_bytes())
            .raw(items.as_slice());
        self.declarations.count += 1;
        self
    }

    /// Revokes the tickets that a node has issued before a time.
    pub(super) fn revocation(mut self, by: PeerId, before_ms: u64) -> Self {
        let mut items = Writer::default();
        items.bytes(&by.to_bytes()).array(2).uint(1).uint(before_ms);
        let items = self.signed("revocation", items);
        self.revocations.bytes.raw(items.as_slice());
        self.revocations.count += 3;
        self
    }

    /// The request to merge this roster.
    pub(super) fn request(&self) -> Vec<u8> {
        self.after(Writer::default().array(4).uint(1).bytes(&self.group))
    }

    /// The response of a node that has this roster.
    pub(super) fn response(&self) -> Vec<u8> {
        self.after(Writer::default().array(3).uint(1))
    }

    /// Appends the roster and its extension, which has no bases, to the start of a message.
    pub(super) fn after(&self, out: &mut Writer) -> Vec<u8> {
        self.changes.write(out);
        self.presences.write(out);
        self.declarations.write(out.array(0));
        self.revocations.write(out);
        out.as_slice().to_vec()
    }
}
