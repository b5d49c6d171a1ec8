//! Composite ids that several parts of the simulator share.
//!
//! The order of the fields decides how maps iterate, and so which violation a checker reports first.

use crdt::{DatabaseId, Dot, Key, RequestId};

use crate::observe::{ClientId, NodeId};

/// One node's copy of a database. Sorts by node first, so that a node's copies form a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyId {
    pub(crate) node: NodeId,
    pub(crate) database: DatabaseId,
}

impl CopyId {
    pub(crate) fn new(node: NodeId, database: DatabaseId) -> Self {
        Self { node, database }
    }
}

/// A block of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockId {
    pub(crate) database: DatabaseId,
    pub(crate) dot: Dot,
}

impl BlockId {
    pub(crate) fn new(database: DatabaseId, dot: Dot) -> Self {
        Self { database, dot }
    }
}

/// A key of a database.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DatabaseKey {
    pub(crate) database: DatabaseId,
    pub(crate) key: Key,
}

impl DatabaseKey {
    pub(crate) fn new(database: DatabaseId, key: Key) -> Self {
        Self { database, key }
    }
}

/// A key at one node, in any database.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeKey {
    pub(crate) node: NodeId,
    pub(crate) key: Key,
}

impl NodeKey {
    pub(crate) fn new(node: NodeId, key: Key) -> Self {
        Self { node, key }
    }
}

/// The value that a block has put at a key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PutId {
    pub(crate) key: Key,
    pub(crate) dot: Dot,
}

impl PutId {
    pub(crate) fn new(key: Key, dot: Dot) -> Self {
        Self { key, dot }
    }
}

/// A client's request, over all its attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientRequest {
    pub(crate) client: ClientId,
    pub(crate) request: RequestId,
}

impl ClientRequest {
    pub(crate) fn new(client: ClientId, request: RequestId) -> Self {
        Self { client, request }
    }
}

/// A request to a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DatabaseRequest {
    pub(crate) database: DatabaseId,
    pub(crate) request: RequestId,
}

impl DatabaseRequest {
    pub(crate) fn new(database: DatabaseId, request: RequestId) -> Self {
        Self { database, request }
    }
}

/// One process of a node, from its start to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
}

impl ProcessId {
    pub(crate) fn new(node: NodeId, incarnation: u64) -> Self {
        Self { node, incarnation }
    }
}
