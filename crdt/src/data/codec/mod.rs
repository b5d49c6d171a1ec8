//! Wire and storage encodings, kept separate from the domain types.

pub(crate) mod block;
pub mod cbor;
pub(crate) mod links;
