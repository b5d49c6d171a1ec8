//! The rules for edge replicas: add-only prefixes, omitted values, and the reissues of a rebase.

pub(crate) mod add_only;
pub(crate) mod omitted;
pub(crate) mod reissue;
