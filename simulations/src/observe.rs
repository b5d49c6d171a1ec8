//! The observations that checkers receive and the violations that they report.

use std::collections::BTreeMap;

use crdt::testing::MemoryStore;
use crdt::{
    Block, DatabaseId, Dot, Durability, Key, LocalOp, Prefix, Replica, ReplicaId, RequestId, Stamp,
    WallTime, WriteSet,
};
use kvdb_proto::engine::types::{Delivery, WriteError, Written};
use kvdb_proto::watch::{WatchEvent, WatchToken};

use crate::ids::NodeKey;
use crate::node::Node;
use crate::time::Time;

/// A node of the world, from 0.
pub type NodeId = usize;

/// The values that each replica has set aside at a key; none for a delete.
pub(crate) type Excluded =
    std::collections::BTreeMap<NodeKey, std::collections::BTreeSet<bytes::Bytes>>;
/// A client of the world, from 0.
pub type ClientId = usize;

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The process only: all writes survive.
    Process,
    /// A power loss: only synced writes are sure to survive.
    Power,
    /// The disk: nothing stays.
    Disk,
    /// The disk is rolled back to an older image.
    Restored,
    /// It will not come back.
    Gone,
}

/// What a watcher sees.
#[derive(Debug)]
pub enum Watched<'a> {
    /// It listed, and continues from this revision.
    Listed {
        /// Keys and winners.
        map: &'a BTreeMap<Key, Dot>,
        /// The revision of the listing.
        at: u64,
        /// The node's time then.
        wall: WallTime,
    },
    /// It resumes from its token.
    Resumed(WatchToken),
    /// Its token is refused.
    TooOld(WatchToken),
    /// An event was read at this time by the node's clock.
    Ready(&'a WatchEvent, WallTime),
    /// It is told that.
    Event(&'a WatchEvent),
    /// No event is pending.
    CaughtUp {
        /// The result of applying all its events.
        map: &'a BTreeMap<Key, Dot>,
    },
}

/// Something that happened.
#[derive(Debug)]
#[non_exhaustive]
pub enum Observation<'a> {
    /// A node plans a compaction while it knows no peer of the database, or is standalone and nearly full, or it purges in a group.
    CompactsAlone {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
    },
    /// A process began.
    Booted {
        /// Its node.
        node: NodeId,
    },
    /// A process ended.
    Ended {
        /// Its node.
        node: NodeId,
        /// How.
        how: End,
        /// The number of batches that its disk lost.
        lost: usize,
    },
    /// A batch was committed.
    Committed {
        /// The node.
        node: NodeId,
        /// All of it.
        writes: &'a [WriteSet],
        /// Whether the commit synced.
        durability: Durability,
    },
    /// A node has finished joining a snapshot and switched to the new rows.
    Switched {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
    },
    /// The node's disk reports an fsync.
    Synced {
        /// The node.
        node: NodeId,
        /// The number of batches that it covers.
        batches: usize,
        /// Whether the disk lied.
        lied: bool,
    },
    /// A client asked for a write; also for each retry.
    Asked {
        /// The client.
        client: ClientId,
        /// The node asked.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The same for each retry.
        request: RequestId,
        /// The batch.
        ops: &'a [LocalOp],
        /// As asked.
        durability: Durability,
    },
    /// A client got its answer. Each retry may get one.
    Answered {
        /// The client.
        client: ClientId,
        /// The node that answered.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The request.
        request: RequestId,
        /// The batch.
        ops: &'a [LocalOp],
        /// As asked.
        durability: Durability,
        /// The answer.
        answer: &'a Result<Written, WriteError>,
    },
    /// A gossip message was published.
    Published {
        /// The node.
        node: NodeId,
        /// The topic's database.
        database: DatabaseId,
        /// The block's bytes, or those of an announcement, as encoded.
        message: &'a [u8],
    },
    /// A node other than a fleet member was admitted to a database, or has first offered it to a peer.
    Joined {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The key that signs the node's blocks.
        public_key: [u8; 32],
        /// The nodes of the current release.
        senders: &'a [NodeId],
        /// The time by its admitter's clock, if it lacked none of that node's blocks. It may get any later block.
        complete_at: Option<WallTime>,
    },
    /// Blocks went out to a peer.
    Sent {
        /// The node.
        node: NodeId,
        /// To whom.
        to: NodeId,
        /// The database.
        database: DatabaseId,
        /// The blocks' bytes.
        blocks: &'a [bytes::Bytes],
    },
    /// A node told a peer what it has on disk.
    Acked {
        /// The node.
        node: NodeId,
        /// Whom it told.
        to: NodeId,
        /// The database.
        database: DatabaseId,
        /// The entries.
        durable: &'a [(ReplicaId, u64)],
    },
    /// A hostile node, or a bit flip in its frame, acknowledged blocks that it may not have.
    AckForged {
        /// The sender.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The entries as the receiver decodes them.
        durable: &'a [(ReplicaId, u64)],
    },
    /// Blocks from a peer were taken in.
    Delivered {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// What became of them.
        delivery: &'a Delivery,
    },
    /// A node reports divergence from a peer.
    Disagreement {
        /// The node.
        node: NodeId,
        /// The other.
        with: NodeId,
        /// The database.
        database: DatabaseId,
        /// The blocks, if it is about blocks.
        dots: &'a [Dot],
    },
    /// A node disconnected a peer for a protocol violation.
    CutOff {
        /// The node.
        node: NodeId,
        /// The reason.
        what: &'a str,
    },
    /// A node dials an address that leads nowhere.
    StrayDial {
        /// The node.
        node: NodeId,
        /// The address.
        address: &'a kvdb_proto::Multiaddr,
        /// Where it leads.
        stray: crate::stray::Stray,
    },
    /// Something in the fleet.
    Fleet(&'a crate::fleet::FleetObservation<'a>),
    /// A fault struck.
    Fault {
        /// Its number in [`crate::faults::FAULTS`].
        number: usize,
        /// The node, if it strikes one.
        node: Option<NodeId>,
    },
    /// A node scans for expired values and old request outcomes.
    Tidies {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The deletes of what has expired.
        ops: &'a [LocalOp],
        /// Its time.
        now: WallTime,
        /// Whether it is responsible for the database; otherwise it waits longer.
        mine: bool,
        /// The oldest stamp and the maximum number of request outcomes to retain.
        keep: (Stamp, u64),
    },
    /// A watcher sees something.
    Watch {
        /// Which one.
        watcher: usize,
        /// Its node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// What it watches.
        prefix: &'a Prefix,
        /// What it sees.
        what: Watched<'a>,
    },
    /// All faults have ended and the clients have stopped.
    Healed,
    /// All replicas are equal.
    Equal,
}

/// What a checker found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The checker.
    pub checker: &'static str,
    /// When.
    pub at: Time,
    /// The message.
    pub what: String,
}

/// A rule that must hold. Written against what is observed and a naive model, not against the code under test.
pub trait Checker {
    /// Its name in reports.
    fn name(&self) -> &'static str;

    /// Looks at something that happened.
    ///
    /// # Errors
    /// What is wrong, in words.
    fn observe(
        &mut self,
        at: Time,
        observation: &Observation<'_>,
        world: &WorldView<'_>,
    ) -> Result<(), String>;

    /// Looks at the end of the run, when everything has had its time to become equal.
    ///
    /// # Errors
    /// What is wrong, in words.
    fn finish(&mut self, world: &WorldView<'_>) -> Result<(), String> {
        let _ = world;
        Ok(())
    }

    /// The coverage marks that it reached, with their counts.
    fn marks(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}

/// A read-only view of the world.
#[derive(Debug, Clone, Copy)]
pub struct WorldView<'a> {
    pub(crate) nodes: &'a [Node],
    pub(crate) databases: &'a [DatabaseId],
    /// Empty without a fleet.
    pub(crate) members: &'a std::collections::BTreeSet<NodeId>,
    pub(crate) exact_ops: &'a crate::writes::ExactOps,
    pub(crate) excluded: &'a Excluded,
}

impl<'a> WorldView<'a> {
    /// The number of nodes, those that are down or gone included.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The databases of the world.
    #[must_use]
    pub fn databases(&self) -> &'a [DatabaseId] {
        self.databases
    }

    /// Whether the node's process runs (it may be frozen).
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|node| node.process().is_some())
    }

    /// Whether the node has left permanently.
    #[must_use]
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_none_or(|node| node.gone)
    }

    /// Whether the node keeps the database. A fleet shares its registry only with members.
    #[must_use]
    pub fn keeps(&self, node: NodeId, database: &DatabaseId) -> bool {
        let outsider = !self.members.is_empty() && !self.members.contains(&node);
        if outsider && self.databases.first() == Some(database) {
            return false;
        }
        self.nodes
            .get(node)
            .is_some_and(|node| !node.gone && node.databases.contains(database))
    }

    /// The node's store without injected read errors, including unsynced writes.
    #[must_use]
    pub fn store(&self, node: NodeId) -> Option<&'a MemoryStore> {
        self.nodes.get(node).map(|node| node.disk().contents())
    }

    /// An open replica.
    #[must_use]
    pub fn replica(&self, node: NodeId, database: &DatabaseId) -> Option<&'a Replica> {
        self.nodes.get(node)?.process()?.engine.replica(database)
    }

    /// What the node's wall clock shows.
    #[must_use]
    pub fn wall(&self, node: NodeId, at: Time) -> crdt::WallTime {
        self.nodes
            .get(node)
            .map_or(crdt::WallTime(0), |node| node.clock.read(at))
    }

    /// The public key under which the node writes.
    #[must_use]
    pub fn public_key(&self, node: NodeId) -> [u8; 32] {
        self.nodes.get(node).map_or([0; 32], |node| node.author.0)
    }

    /// Whether the node's disk currently lies about fsyncs.
    #[must_use]
    pub fn lies(&self, node: NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|node| node.disk().faults.lying)
    }

    /// The committed batches of the node's disk, and how many of them are synced.
    #[must_use]
    pub fn history(&self, node: NodeId) -> (&'a [crate::disk::Batch], usize) {
        self.nodes.get(node).map_or((&[], 0), |node| {
            (node.disk().history(), node.disk().synced())
        })
    }

    /// The blocks of one database on the node's disk, in the order of merging, with what is not synced yet.
    pub fn blocks(
        &self,
        node: NodeId,
        database: &DatabaseId,
    ) -> impl Iterator<Item = &'a Block> + 'a {
        let database = *database;
        let batches = self.history(node).0.iter().flat_map(|batch| batch.iter());
        batches
            .filter(move |set| set.database == database)
            .flat_map(|set| set.blocks.iter().map(|(_, block)| block))
    }
}
