//! kvdb's Merkle-CRDT: per-key last-write-wins values in a hash-linked DAG of signed blocks.
//!
//! Pure: no I/O, clock, thread or async. Time, randomness, signer and verifier are arguments; rows and blocks are read
//! through [`View`] and handed to a [`Store`] as data.

#![deny(missing_docs)]

pub mod ballots;
mod data;
mod edge;
mod fleet;
mod interface;
mod merge;
pub mod testing;
mod transfer;
mod util;

/// Internals that kvdb's other crates use. They are not part of the API, and may change in any
/// release.
#[doc(hidden)]
pub mod internal {
    pub use crate::ballots::outbid::{has_outbid_proposal, is_lost_proposal};
    pub use crate::codec::block::predict_successor;
    pub use crate::data::prefixes::AddOnly;
    pub use crate::edge::add_only::{needs_quorum_check, only_adding};
    pub use crate::edge::omitted::{Omitted, OmittedId, OmittedValue, key_hash};
    pub use crate::edge::reissue::manifest::{
        Fate, ListedOriginal, Manifest, Manifests, encloses, greatest,
    };
    pub use crate::fleet::late::LateAttempts;
    pub use crate::fleet::role::Role;
    pub use crate::fleet::settlement::{plain_batch_id, retried_id, settled_id};
    pub use crate::interface::buffers::Buffers;
    pub use crate::interface::records::{PINNED_REQUESTS, displaced_id, is_derived, refusal_id};
    pub use crate::interface::write::{
        Action, IfExpiry, Lifetime, OrderVersion, Origin, QueuedWrite, Write, WriteOp,
    };
    pub use crate::merge::inheritance::{keeps_expiry_of, updates_id};
    pub use crate::merge::replica::{
        Site, end_writers, handle_writes, late_attempts, rewrite_rows, set_omitted, set_site,
    };
    pub use crate::merge::switch::{built_vv, is_in_place, join_mirror, switch_steps};
    pub use crate::snapshot::purpose::{is_rebase, rebase_head};
    pub use crate::util::flaw::Flaw;
    pub use crate::util::reuse::{drain, emptied, refill};

    /// Blocks of version 3.
    pub mod links {
        pub use crate::codec::links::{Item, MAX_UNLINKED_BYTES, join, links_values, split};
        use crate::{Block, BlockError, Draft, Signer};

        /// As [`Block::seal`], with version 3 if there is a value to link.
        ///
        /// # Errors
        /// The draft breaks a rule or a limit.
        pub fn seal(draft: Draft, signer: &dyn Signer) -> Result<Block, BlockError> {
            Block::seal_linked(draft, true, signer)
        }
    }

    /// Catching up by comparing ranges.
    pub mod mirror {
        pub use crate::transfer::mirror::*;
    }

    /// The names of partitions, and the routing of keys to them.
    pub mod partition {
        pub use crate::data::partition::{
            Layout, Layouts, MAX_PARTITIONS, base_name, is_partition, partition_range,
            partitioning_of, route, split, twin,
        };
    }

    use crate::ballots::{Ballot, Ballots, Proposal, Term};
    use crate::{Block, DatabaseId, Env, Replica, Token, View};

    /// As [`crate::Block::verify`], but skips the signature of a block that the caller has verified before.
    ///
    /// # Errors
    /// The bytes are not a valid block.
    pub fn verify_block(
        bytes: bytes::Bytes,
        is_verified: impl FnOnce(&crate::BlockHash) -> bool,
    ) -> Result<crate::Block, crate::BlockError> {
        crate::Block::verify_single(bytes, is_verified)
    }

    /// As [`crate::Row::new`], without allocating for one sibling.
    pub fn new_row(siblings: smallvec::SmallVec<[crate::Sibling; 1]>) -> crate::Row {
        crate::row::new_row(siblings)
    }

    /// Empties a writer for its next use, and frees its capacity beyond `keep` bytes.
    pub fn reset_writer(writer: &mut crate::codec::cbor::Writer, keep: usize) {
        writer.0.clear();
        writer.0.shrink_to(keep);
    }

    /// As [`Ballots::read`], but takes the state from the replica, which saves a scan. Call it only
    /// between turns.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn ballots_of<V: View>(replica: &Replica, view: &V) -> Result<Ballots, V::Error> {
        Ballots::with_state(replica.database(), replica.state(), view)
    }

    /// The blocks to merge if the proposal with this ballot and `seq` is chosen; empty if the view
    /// lacks that proposal. `None` if the view has a higher ballot.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn vote<V: View>(
        database: DatabaseId,
        ballot: Ballot,
        seq: u64,
        view: &V,
    ) -> Result<Option<Vec<Block>>, V::Error> {
        crate::ballots::vote(database, ballot, seq, view)
    }

    /// As [`Ballots::propose`], and returns the proposed blocks too. With `may_link`, the records may have block version 3.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn propose<V: View>(
        ballots: &Ballots,
        term: &Term,
        may_link: bool,
        writes: &[(Token, Write)],
        env: &mut Env<'_>,
        view: &V,
    ) -> Result<Option<(Proposal, Vec<Block>)>, V::Error> {
        let writes = writes
            .iter()
            .cloned()
            .map(|(token, write)| QueuedWrite { token, write });
        ballots.propose_writes(term, may_link, &writes, env, view)
    }
}

pub use data::{
    Answer, Author, Block, BlockError, BlockHash, Change, Check, Claims, Clock, DatabaseId,
    DatabaseName, DatabaseNameError, Digest, Dot, DotParseError, Draft, Ed25519Signer, Expiry,
    Head, Heads, HeadsChange, InvalidClaim, Key, KeyBuilder, KeyError, KeyRange, Op, Parent,
    PartitionError, Partitioning, Prefix, ReplicaId, RequestId, Row, Rule, Sibling, Signed, Signer,
    Stamp, Touch, Verifier, VersionVector, WallTime, Zip215, block, clock, codec, database, dot,
    heads, key, limits, row, sign,
};
pub use interface::{
    Changes, Committed, Condition, Dropped, Durability, Effect, Input, LocalOp, LocalWrite,
    LogEntry, Meta, OpOutcome, Order, Projection, ReplicaState, RequestRecord, RowWrite,
    SnapshotWrite, Source, Staged, Step, Store, StoredBlock, Terms, Token, Truncation, Turn, View,
    VvEntry, WriteOutcome, WriteRefusal, WriteSet, effect, input, step, store,
};
pub use merge::{Env, PendingLimits, QuarantineReason, Quarantined, Replica, quarantine};
pub use transfer::{Cursor, SnapshotHead, SnapshotId, snapshot};
pub use util::{Backoff, Mutation, mutation};
