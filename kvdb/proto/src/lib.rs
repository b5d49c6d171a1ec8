//! kvdb's state machines and encodings, without I/O.
//!
//! Time, randomness and the store are arguments. The `kvdb` crate drives this code with RocksDB, threads and libp2p; the
//! simulator and the fuzz targets drive it without them. Applications use `kvdb`, which re-exports the types they need.

#![deny(missing_docs)]

mod access;
mod admission;
mod car;
pub mod clock;
mod codec;
#[cfg(not(feature = "swarm"))]
mod connection_id;
#[cfg(test)]
mod corpus;
pub mod dag;
mod dead_values;
pub mod discovery;
mod edge;
pub mod engine;
pub mod error;
pub mod expiry;
pub mod format;
pub mod health;
pub mod histogram;
pub mod identity;
mod ids;
mod legacy;
pub mod limits;
pub mod list;
mod moment;
pub mod pattern;
mod peer_status;
pub mod purge;
pub mod replication;
mod stats;
mod trash;
pub mod verify;
pub mod watch;
mod wire;

#[cfg(not(feature = "swarm"))]
pub use connection_id::ConnectionId;
pub use edge::excluded::ExcludedWrite;
pub use engine::types::{WriteError, Written};
pub use error::ReadError;
pub use kvdb_db::Op;
pub use libp2p_identity::PeerId;
#[cfg(feature = "swarm")]
pub use libp2p_swarm::ConnectionId;
pub use list::{After, Entry, ListItem, ListOptions, Page};
pub use multiaddr::Multiaddr;
pub use pattern::{PatternError, Patterns};
pub use stats::DatabaseStats;
pub use watch::{
    WatchChange, WatchCursor, WatchError, WatchEvent, WatchFrom, WatchOptions, WatchPut,
    WatchToken, WatchTokenError,
};

/// Internals that kvdb's other crates use. They are not part of the public API, and may change in any release.
#[doc(hidden)]
pub mod internal {
    /// Names, secrets and proofs, for invitations and tickets.
    pub mod admission {
        pub use crate::admission::*;
    }

    /// CAR files.
    pub mod car {
        pub use crate::car::*;
    }

    /// The checksums in RocksDB's table and blob files.
    pub mod checksums {
        pub use crate::format::checksums::*;
    }

    /// The records of value numbers, and of the work that a join leaves behind.
    pub mod leftovers {
        pub use crate::format::leftovers::*;
    }

    /// The values that a node has lost.
    pub mod trash {
        pub use crate::trash::*;
    }

    /// The declarations of wire and file formats.
    pub mod codec {
        pub use crate::codec::*;
    }

    pub use crate::access::edge::{EdgeRules, EvictionState, OmissionRule, Scope, SiteRule};
    pub use crate::access::groups::{GroupRules, Owner, StreamNumber, Subscribers, WantedBlocks};
    pub use crate::access::relaying::{Permit, RELAY_LOGIN};
    pub use crate::dead_values::last_dead_value;
    pub use crate::discovery::failure::{DialCause, find_lookup_failure, lookup_failure};
    pub use crate::discovery::machine::Change;
    pub use crate::discovery::reach::{
        HostNetwork, Interface, first_hop, interleave, is_mesh_vpn, is_public,
    };
    pub use crate::discovery::relays::{
        RelayAddress, RelaySecret, RelayState, RelayStatus, relay_of,
    };
    pub use crate::edge::callers::{check_grant, needs_time, prepare_at_edge, prepare_standalone};
    pub use crate::edge::eviction::Evictor;
    pub use crate::edge::eviction::list::may_lack_selected;
    pub use crate::edge::eviction::scan::{EvictionScan, SwitchSpace, space_for_switch};
    pub use crate::edge::excluded::{
        Authors, SUBTOTAL, decode_excluded, encode_excluded, excluded_page, is_subtotal,
    };
    pub use crate::edge::held::{Discarded, HeldDeletes};
    pub use crate::edge::image::{ImagePlan, prepare_image};
    pub use crate::edge::missed::{may_miss, refuse_missed};
    pub use crate::edge::omissions::Omissions;
    pub use crate::edge::pending::{postpone_lifetimes, start_lifetimes};
    #[cfg(feature = "fuzzing")]
    pub use crate::edge::read_any as read_any_edge_record;
    pub use crate::edge::rebase::{Rebase, RebaseError};
    pub use crate::edge::records::{
        Completeness, CopyPhase, CopyRecord, RecordBatch, RecordScan, Records, Update,
    };
    pub use crate::edge::switch::{PreparedSwitch, Switch, SwitchPlan};
    pub use crate::edge::unsent::{obstacles, unsent_blocks};
    pub use crate::format::ages::{RequestAge, read_ages};
    pub use crate::format::shared_values::{
        omits_values, read_retained_bytes, read_retained_key, restore_block, retained_bytes_key,
        retained_prefix, write_block,
    };
    pub use crate::list::conflict::is_conflict;
    pub use crate::list::gaps::{DeletedRow, MIN_GAP_TOMBSTONES, PinnedGaps, RowGaps};
    pub use crate::purge::late::{Late, LateSearch};
    pub use crate::purge::terms::PurgeTerms;
    pub use crate::replication::sync::edge::quota::ManifestQuota;
    pub use crate::verify::internal::verify_reporting;
    pub use kvdb_db::internal::{op_of, write_op_of};
}
