//! The spans that tell which sync session or catch-up a log line belongs to.
//!
//! A span allocates, and a node may have many thousands of sessions. So the code enters a span only around a line that it logs. The spans
//! have the highest level, so that no level filter hides them.

use crdt::DatabaseId;
use tracing::Span;

use crate::PeerId;

/// The span of the sync session with a peer.
pub(super) fn session_span(peer: PeerId, database: DatabaseId) -> Span {
    tracing::error_span!("sync", %database, %peer)
}

/// The span of a catch-up by rows from a peer.
pub fn catch_up_span(peer: PeerId, database: DatabaseId) -> Span {
    tracing::error_span!("catch_up", %database, %peer)
}
