//! kvdb: a peer-to-peer, eventually consistent key-value store for path-shaped keys.
//!
//! Every node keeps a full replica of each database it has open, accepts writes on its own, and exchanges signed,
//! content-addressed deltas with the other nodes that have the same database open.
//!
//! Most applications should start with `hoarder::Kvdb`, which opens a standalone peer, a fleet member or an edge replica, and gives
//! each the same async API. This crate is the layer below it, with blocking reads, backups and maintenance.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! use kvdb::{Key, Node, NodeOptions};
//! let node = Node::open(NodeOptions::new("/var/lib/example")).await?;
//! let db = node.database(&"demo".parse()?).await?;
//! let key = Key::parse("/greetings/en")?;
//! db.put(&key, "hello").await?;
//! assert_eq!(db.get(&key)?.unwrap().value.as_ref(), b"hello");
//! node.close().await?;
//! # Ok(())
//! # }
//! ```

#![deny(missing_docs)]

mod api;
#[doc(hidden)]
pub mod batch;
#[doc(hidden)]
pub mod clock;
mod compat;
#[doc(hidden)]
pub mod engine;
#[doc(hidden)]
pub mod error;
mod fs;
mod idle;
mod maintenance;
#[doc(hidden)]
pub mod options;
mod shards;
mod sharing;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod task;
mod transport;

/// The types of [`Node::health`] and [`Node::disk_stats`].
pub mod health {
    #[doc(inline)]
    pub use kvdb_proto::health::{Condition, Health, PeerHealth, Reason, Severity, Subject};
    #[doc(inline)]
    pub use kvdb_proto::histogram::Histogram;
}

/// Items for the other crates of this workspace. They are not part of the public API, and any release may change them.
#[doc(hidden)]
pub mod internal {
    pub use kvdb_proto::watch::internal::Marked;
    /// The values that a node has lost.
    pub mod trash {
        pub use crate::store::trash::{
            TrashPosition, TrashTooSmall, TrashUsage, UndoId, UndoPlan, UndoProtection, UndoValues,
        };
        pub use kvdb_proto::internal::trash::{
            ChangeId, CurrentValue, LossKind, MAX_AGE_MS, TrashedValue, UndoChoice, UndoStep,
        };
    }

    /// Databases that standalone peers share by tickets.
    pub mod sharing {
        pub use crate::sharing::*;
    }

    pub use crate::api::allow_list::AllowList;
    pub use crate::api::car::{Car, Dag, Imported};
    pub use crate::api::checksums::{ChecksumReport, Checksums};
    pub use crate::api::conversion::Conversions;
    pub use crate::api::copies::OpenCopies;
    pub use crate::api::discovery::open_relay;
    pub use crate::api::edge::guard::RequestLookup;
    pub use crate::api::edge::{EdgeCopy, EdgeStore};
    pub use crate::api::groups::Sharing;
    pub use crate::api::holders::WantedHolders;
    pub use crate::api::member::Replication;
    pub use crate::api::node::PARTITION_STREAMS_FACTOR;
    pub use crate::api::partitions::Partitions;
    pub use crate::api::selection::SelectedKeys;
    pub use crate::api::space::Disks;
    pub use crate::api::watch::{QuorumCheck, ServedWatch};
    pub use crate::clock::node::Clock;
    pub use crate::engine::driver::PlannedDelivery;
    pub use crate::idle::{note_activity, pause as idle_pause};
    pub use crate::maintenance::backup::CONFIG_FILE;
    pub use crate::maintenance::backup::links::{LinkedBackup, link_backup};
    pub use crate::maintenance::backup::restore::restore_while;
    pub use crate::maintenance::salvage::{SalvageIndex, SalvagedWrites};
    pub use crate::shards::{IndexedDirectory, indexed_directories};
    pub use crate::transport::{EventLoop, LOGIN_REJECTED};
    pub use crate::transport::{Exchange, OpenError as StreamError};
    pub use crate::transport::{RelayServer, has_ipv6, lookup};
    pub use kvdb_proto::clock::internal::Offset;
    pub use kvdb_proto::identity::peer_of;
    pub use kvdb_proto::internal::car::CarError;
    pub use kvdb_proto::internal::{
        Authors, CopyPhase, CopyRecord, HeldDeletes, RebaseError, excluded_page, unsent_blocks,
    };
    pub use kvdb_proto::internal::{RelayAddress, find_lookup_failure};
    pub use kvdb_proto::internal::{is_subtotal, op_of};
    pub use kvdb_proto::list::{visible, walk};
    pub use kvdb_proto::replication::internal::{MAX_SEND_INTERVAL, Transfer, TransferPhase};
}

pub use api::claims::ClaimError;
pub use api::database::Database;
pub use api::holders::{HoldersError, KnownPeer};
pub use api::list_stream::ListStream;
pub use api::node::{Node, NodeStatus};
pub use api::purge::DeleteError;
pub use api::repair::{BegunAnew, CompareError, RepairError, RepairLoss, Repaired, Salvage};
pub use api::watch::{Follower, WatchCursors, WatchStream};
#[doc(inline)]
pub use batch::{Batch, Op};
pub use compat::*;
#[doc(inline)]
pub use crdt::{
    BlockHash, Claims, DatabaseId, DatabaseName, DatabaseNameError, Digest, Dot, Durability,
    Expiry, InvalidClaim, Key, KeyBuilder, KeyError, OpOutcome, Order, Prefix, QuarantineReason,
    Quarantined, ReplicaId, RequestId, Stamp, WriteRefusal,
};
#[doc(inline)]
pub use error::{CloseError, DropError, OpenDatabaseError, OpenError, ReadAtError, WaitError};
#[doc(inline)]
pub use kvdb_proto::ExcludedWrite;
#[doc(inline)]
pub use kvdb_proto::dag::{BlockInfo, DagNode, HistoryItem};
#[doc(inline)]
pub use kvdb_proto::discovery::DialFailure;
#[doc(inline)]
pub use kvdb_proto::engine::history::HistoryOptions;
#[doc(inline)]
pub use kvdb_proto::engine::types::{WriteError, Written};
#[doc(inline)]
pub use kvdb_proto::error::ReadError;
#[doc(inline)]
pub use kvdb_proto::list::{After, Entry, ListItem, ListOptions, Page};
#[doc(inline)]
pub use kvdb_proto::pattern::{PatternError, Patterns};
#[doc(hidden)]
pub use kvdb_proto::purge::Deletion;
#[doc(inline)]
pub use kvdb_proto::purge::{PurgeReport, PurgeState, Selection};
#[doc(inline)]
pub use kvdb_proto::replication::access::{Access, AccessRules, LocalRole};
#[doc(inline)]
pub use kvdb_proto::replication::status::{DatabaseStatus, PeerStatus};
#[doc(inline)]
pub use kvdb_proto::replication::sync::{CompareState, Comparison, RepairFailure, Side};
#[doc(inline)]
pub use kvdb_proto::verify::{Damage, Verified};
#[doc(inline)]
pub use kvdb_proto::watch::{
    WatchChange, WatchCursor, WatchError, WatchEvent, WatchFrom, WatchOptions, WatchPut,
    WatchToken, WatchTokenError,
};
#[doc(inline)]
pub use kvdb_proto::{DatabaseStats, limits};
pub use libp2p::identity::Keypair;
pub use libp2p::{Multiaddr, PeerId, Stream};
pub use maintenance::backup::{self, BackupError, BackupInfo, BackupOptions, BackupProgress};
#[doc(hidden)]
pub use maintenance::clocks::ExpiryCheck;
pub use maintenance::compaction::{CompactError, CompactOptions, CompactProgress, Compacted};
#[doc(inline)]
pub use options::{
    DialOptions, DiscoveryOptions, NetworkKey, NetworkOptions, NodeConfig, NodeOptions, Proxy,
    StoreOptions,
};
pub use shards::{DatabaseInfo, DiskStats, MoveError, MoveStep, Moved, ShardStatus, move_database};
#[doc(inline)]
pub use store::NotCached;
#[doc(inline)]
pub use store::{DiskUse, SavedSibling, StoreId, StoreOpenError, Unreadable};
pub use transport::{
    ConnectionPin, DialError, DurableChange, DurableChanges, NetworkError, Streams,
};
