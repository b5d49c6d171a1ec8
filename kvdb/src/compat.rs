//! Paths and names from earlier releases. Code in this crate must not use them.

#[doc(hidden)]
pub use kvdb_proto::{expiry, list, pattern, verify};

#[doc(hidden)]
pub mod compact {
    pub use crate::{CompactError, CompactOptions, CompactProgress, Compacted};
}

#[doc(hidden)]
pub mod database {
    pub use crate::{Database, DatabaseStats};
}

#[doc(hidden)]
pub mod holders {
    pub use crate::{HoldersError, KnownPeer};
}

#[doc(hidden)]
pub mod node {
    pub use crate::{DatabaseInfo, Node, NodeStatus, ShardStatus};
}

#[doc(hidden)]
pub mod repair {
    pub use crate::{BegunAnew, CompareError, RepairError, RepairLoss, Repaired, Salvage};
}

#[doc(hidden)]
pub mod stream {
    pub use crate::ListStream;
}

#[doc(hidden)]
pub mod watch {
    pub use crate::{Follower, WatchCursors, WatchStream};
    pub use kvdb_proto::watch::*;
}

#[doc(hidden)]
pub mod net {
    pub use crate::transport::{NetHandle, spawn};
    pub use crate::{
        DatabaseStatus, DialError, DurableChange, DurableChanges, NetworkError, NetworkKey,
        NetworkOptions, PeerStatus, Stream, Streams,
    };
    pub use kvdb_proto::ConnectionId;
    pub use kvdb_proto::replication::{Moment, lanes, limits, local, machine, ranges, sync, wire};
    pub use port::{Backend, BackendError, LogSource, NewsSource, PlainLog};

    pub mod gossip {
        pub use kvdb_proto::identity::peer_of;
        pub use kvdb_proto::replication::gossip::*;
    }

    pub mod port {
        pub use crate::transport::EventSource as NewsSource;
        pub use kvdb_proto::replication::backend::{SnapshotView as StandingView, *};
    }
}

/// Re-exported by [`crate::engine`].
pub(crate) mod engine_aliases {
    pub use crate::engine::EventReceiver as NewsFeed;
    pub use kvdb_proto::engine::events::EventBuffer as Gathering;
    pub use kvdb_proto::engine::{machine, queue};

    #[doc(hidden)]
    pub mod history {
        pub use kvdb_proto::engine::history::{
            CheckSchedule as Looks, RetentionInputs as Known, UnreplicatedBytes as Unsafe, *,
        };
    }

    #[doc(hidden)]
    pub mod pace {
        pub use kvdb_proto::engine::sync_schedule::SyncSchedule as SyncPace;
    }

    #[doc(hidden)]
    pub mod port {
        pub use kvdb_proto::engine::types::{EngineEvent as News, *};
    }
}

/// Re-exported by [`crate::store`].
pub(crate) mod store_aliases {
    pub use crate::store::{ExportError as StandingError, ExportView as StandingRocks};
}

/// Keeps these types unwind safe for API compatibility, although `parking_lot`'s locks do not implement the marker traits.
macro_rules! unwind_safe {
    ($($type:ty),*) => {$(
        impl std::panic::UnwindSafe for $type {}
        impl std::panic::RefUnwindSafe for $type {}
    )*};
}

unwind_safe!(
    crate::engine::EventReceiver,
    crate::store::ExportView,
    crate::store::RocksStore,
    crate::store::RocksView<'_>,
    crate::transport::NetHandle
);
