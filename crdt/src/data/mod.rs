//! The data model: keys, dots, blocks and rows, with their encodings and limits.

pub mod block;
pub(crate) mod claims;
pub mod clock;
pub mod codec;
pub mod database;
pub mod dot;
pub mod heads;
pub mod key;
pub(crate) mod key_builder;
pub mod limits;
pub(crate) mod partition;
pub(crate) mod prefixes;
pub mod row;
pub mod sign;
pub(crate) mod touch;

pub use block::{
    Answer, Block, BlockError, BlockHash, Change, Draft, Expiry, Op, Parent, RequestId, Rule,
};
pub use claims::{Claims, InvalidClaim};
pub use clock::{Clock, Stamp, WallTime};
pub use database::{DatabaseId, DatabaseName, DatabaseNameError};
pub use dot::{Author, Dot, DotParseError, ReplicaId, VersionVector};
pub use heads::{Head, Heads, HeadsChange};
pub use key::{Key, KeyError, KeyRange, Prefix};
pub use key_builder::KeyBuilder;
pub use partition::{PartitionError, Partitioning};
pub use row::{Check, Digest, Row, Sibling};
pub use sign::{Ed25519Signer, Signed, Signer, Verifier, Zip215};
pub use touch::Touch;
