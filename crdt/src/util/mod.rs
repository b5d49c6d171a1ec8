//! Helpers that know nothing of the data model.

pub(crate) mod backoff;
pub(crate) mod flaw;
pub mod mutation;
pub(crate) mod reuse;
pub(crate) mod sha256;

pub use backoff::Backoff;
pub use mutation::Mutation;
