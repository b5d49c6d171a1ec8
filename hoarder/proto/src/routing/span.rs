//! The tracing span of a call.

use crdt::RequestId;
use kvdb_proto::PeerId;
use tracing::Span;
use tracing::field::{Empty, display};
use tracing::span::EnteredSpan;

/// Names a call in the lines that are logged while it advances. Unless the filter enables it, it allocates nothing.
#[derive(Debug, Clone)]
pub(crate) struct CallSpan(Span);

// `Call` implemented these traits in earlier releases. A panic cannot leave a span's handle half updated.
impl std::panic::UnwindSafe for CallSpan {}
impl std::panic::RefUnwindSafe for CallSpan {}

impl CallSpan {
    pub(super) const NONE: Self = Self(Span::none());

    /// Opens a span at debug level. At the default level, `database` is not called.
    pub(crate) fn new<'a>(database: impl FnOnce() -> &'a str, request: RequestId) -> Self {
        // One task advances all calls, so the span that is entered now is unrelated.
        Self(tracing::debug_span!(
            parent: None,
            "call",
            database = database(),
            request = %format_args!("{:032x}", u128::from_be_bytes(request.0)),
            peer = Empty,
        ))
    }

    /// Records the member that sent the call here, or to which this node has forwarded or delegated it.
    pub(crate) fn record_peer(&self, peer: &PeerId) {
        if !self.0.is_disabled() {
            self.0.record("peer", display(peer));
        }
    }

    pub(crate) fn enter(&self) -> Option<EnteredSpan> {
        (!self.0.is_disabled()).then(|| self.0.clone().entered())
    }
}
