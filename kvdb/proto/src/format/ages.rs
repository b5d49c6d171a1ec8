//! The index of requests by age.

use crdt::{RequestId, Stamp};

use super::layout::{Malformed, read_age};

/// An entry of the index. Sorts as the index does: by stamp, then by request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestAge {
    /// The stamp of the request's record.
    pub stamp: Stamp,
    /// The request.
    pub request: RequestId,
}

/// The requests of one record: the lowest id is in its key, and the others follow the version.
///
/// # Errors
/// The record is malformed.
pub fn read_ages(key: &[u8], record: &[u8]) -> Result<Vec<RequestAge>, Malformed> {
    let (version, others) = record.as_rchunks();
    let (stamp, first) = read_age(key, version)?;
    let all = std::iter::once(&first.0).chain(others);
    Ok(all
        .map(|id| RequestAge {
            stamp,
            request: RequestId(*id),
        })
        .collect())
}
