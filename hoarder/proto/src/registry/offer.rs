//! The registry record `/offer/<name>/<peer>`.

use bytes::Bytes;
use crdt::{DatabaseName, Key};
use kvdb_proto::PeerId;

use crate::StoreId;
use crate::wire::codec::{Messages as _, Standard, encodings, messages};

/// A member's announcement of a copy that it did not get from the running fleet.
///
/// The member writes the offer before it responds to any request, so every registry sync that includes the member sees it.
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

messages! { Offer: 1 (Self { generation, store, origin }) [generation: "a generation", store, origin] }

encodings! { |self, value, out, input|
    Standard => Origin, 1,
        self.write(&if let Origin::Backup(peer) = *value { Some(peer) } else { None }, out),
        Option::map_or(self.read(input)?, Origin::Standalone, Origin::Backup);
}

impl Offer {
    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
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
            assert_eq!(crate::registry::records::decode::<Offer>(&bytes), Ok(offer));
            assert!((0..bytes.len()).all(|length| {
                crate::registry::records::decode::<Offer>(&bytes.slice(..length)).is_err()
            }));
        }
    }
}
