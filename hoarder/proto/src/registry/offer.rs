//! The registry record `/offer/<name>/<peer>`.

use bytes::Bytes;
use crdt::codec::cbor::Writer;
use crdt::{DatabaseName, Key};
use kvdb_proto::PeerId;

use super::{VERSION, open};
use crate::StoreId;
use crate::wire::{WireError, optional_peer, store, write_optional_peer};

/// A member's announcement of a copy that it did not get from the running fleet.
///
/// The member writes it before it answers any request, so every registry comparison that includes the member sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// The generation of the copy.
    pub generation: u64,
    /// The store that has the copy.
    pub store: StoreId,
    /// Where the copy came from.
    pub origin: Origin,
}

/// Where an offered copy came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The node wrote it outside the fleet.
    Standalone,
    /// A backup of this member, which had been a ready holder when the backup was taken.
    Backup(PeerId),
}

/// The key of a member's offer.
#[must_use]
pub fn offer_key(name: &DatabaseName, peer: &PeerId) -> Option<Key> {
    Key::parse(&format!("/offer/{name}/{peer}")).ok()
}

impl Offer {
    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer
            .array(4)
            .uint(VERSION)
            .uint(self.generation)
            .bytes(&self.store.0);
        let source = match &self.origin {
            Origin::Standalone => None,
            Origin::Backup(peer) => Some(peer),
        };
        write_optional_peer(&mut writer, source);
        writer.into_bytes()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 4)?;
        let (generation, store) = (reader.uint("a generation")?, store(&mut reader)?);
        let origin = optional_peer(&mut reader)?.map_or(Origin::Standalone, Origin::Backup);
        reader.finish()?;
        Ok(Self {
            generation,
            store,
            origin,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_have_stable_bytes_and_reject_truncation() {
        let standalone = Offer {
            generation: 2,
            store: StoreId([5; 16]),
            origin: Origin::Standalone,
        };
        assert_eq!(
            standalone.encode(),
            [&[0x84, 1, 2, 0x50][..], &[5; 16], &[0x40]].concat()
        );
        for offer in [
            standalone,
            Offer {
                origin: Origin::Backup(crate::testing::member(1)),
                ..standalone
            },
        ] {
            let bytes = offer.encode();
            assert_eq!(Offer::decode(&bytes), Ok(offer));
            assert!((0..bytes.len()).all(|length| Offer::decode(&bytes.slice(..length)).is_err()));
        }
    }
}
