//! The index of requests by age.

use crdt::{RequestId, Stamp};

use super::layout::{Malformed, read_age};

/// The requests of one record: the lowest id is in its key, and the others follow the version.
///
/// # Errors
/// The record is malformed.
pub fn read_ages(key: &[u8], record: &[u8]) -> Result<Vec<(Stamp, RequestId)>, Malformed> {
    let (version, others) = record.as_rchunks();
    let (stamp, first) = read_age(key, version)?;
    let all = std::iter::once(&first.0).chain(others);
    Ok(all.map(|id| (stamp, RequestId(*id))).collect())
}
