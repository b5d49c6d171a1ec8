//! On-disk encodings, specified in `docs/design/formats.md`.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "the format reference documents the fields, and decoders fail on malformed input"
)]

pub(crate) mod ages;
pub mod catalog;
pub(crate) mod checksums;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod internal;
pub mod layout;
pub(crate) mod leftovers;
pub mod manifest;
pub mod peer_addresses;
pub mod peer_progress;
pub mod shard_index;
pub(crate) mod shared_values;
pub mod wal;
pub mod watermark;
