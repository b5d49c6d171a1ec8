//! The fleet events that checkers receive.

use bytes::Bytes;
use crdt::{DatabaseId, Dot, Key};
use hoarder_proto::wire::{Answer, Code};
use hoarder_proto::{Durability, Epoch};

use super::Asked;
use crate::observe::NodeId;
use crate::time::Time;

/// Something that happened in the fleet.
#[derive(Debug)]
#[non_exhaustive]
pub enum FleetObservation<'a> {
    /// A client has asked a member; also for each retry.
    Asked {
        /// The member.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// What for.
        asked: &'a Asked,
    },
    /// A client has its answer.
    Answered {
        /// The member that was asked.
        node: NodeId,
        /// What for.
        asked: &'a Asked,
        /// When this attempt was made.
        since: Time,
        /// In short.
        code: Code,
        /// At length.
        answer: &'a Answer,
    },
    /// A holder sends the outcome of a write.
    Served {
        /// The holder.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// What was asked for.
        asked: &'a Asked,
        /// The write.
        dot: Dot,
        /// The durability that applied.
        durability: Durability,
        /// Whether it is confirmed.
        done: bool,
        /// The holders that the response lists.
        named: Vec<NodeId>,
        /// The holder count in effect at this holder.
        holders: u8,
        /// The lowest holder count that any member uses or has read.
        lowest: u8,
        /// The holder's view.
        epoch: Epoch,
    },
    /// A key was read for a caller.
    Read {
        /// The holder.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The key.
        key: &'a Key,
        /// What was there.
        value: Option<&'a Bytes>,
        /// If the holder is ready: it has all writes confirmed before this time.
        since: Option<Time>,
    },
    /// A member has become a ready holder: what was confirmed before `since` must be there.
    Ready {
        /// The member.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// See above.
        since: Time,
    },
    /// A member writes a new claim, or removes its own.
    Claims {
        /// The member.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// A new claim.
        joins: bool,
        /// How long its process has run.
        up_for: Time,
        /// How long it has reached fewer than half of the members.
        alone_for: Time,
        /// The database was dropped, as it sees the registry.
        dropped: bool,
        /// Whether placement on a complete view assigns it the database; `None` while views may differ.
        wanted: Option<bool>,
    },
    /// A member deletes its copy of a database.
    Releases {
        /// The member.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// The database was dropped.
        dropped: bool,
        /// The holder count in effect at the member.
        holders: u8,
    },
    /// The data are deleted.
    Released {
        /// The member.
        node: NodeId,
        /// The database.
        database: DatabaseId,
    },
    /// An operator requested another holder count.
    Holders {
        /// The database.
        database: DatabaseId,
        /// How many.
        holders: u8,
    },
    /// An operator requested a drop.
    Drops {
        /// The database.
        database: DatabaseId,
    },
    /// A member's view of the fleet has changed.
    ViewChanged {
        /// The member.
        node: NodeId,
        /// The members that it considers live.
        live: Vec<NodeId>,
    },
    /// An operator requested another write quorum.
    Quorum {
        /// The database.
        database: DatabaseId,
        /// The new write quorum.
        quorum: u8,
    },
    /// A holder submits a group of writes to its engine.
    Attempts {
        /// The holder.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// When the latest of them passed its quorum check.
        began: crdt::WallTime,
    },
}

impl FleetObservation<'_> {
    /// The node and a description, for traces.
    #[must_use]
    pub fn described(&self) -> (Option<NodeId>, String) {
        match self {
            Self::Asked { node, asked, .. } => (
                Some(*node),
                format!("request from client {}: {}", asked.client, asked.text()),
            ),
            Self::Answered {
                node,
                asked,
                code,
                answer,
                ..
            } => (
                Some(*node),
                format!(
                    "responds to client {}: {code:?} {:?}, for {}",
                    asked.client,
                    answer.dot,
                    asked.text()
                ),
            ),
            Self::Served {
                node,
                dot,
                done,
                named,
                durability,
                ..
            } => {
                let what = if *done {
                    "confirms"
                } else {
                    "does not confirm"
                };
                (
                    Some(*node),
                    format!("{what} {dot}, {durability:?}, with {named:?}"),
                )
            }
            Self::Read {
                node,
                key,
                value,
                since,
                ..
            } => (
                Some(*node),
                format!(
                    "reads {key}: {:?}, ready {}",
                    value.map(|it| String::from_utf8_lossy(it)),
                    since.is_some()
                ),
            ),
            Self::Ready {
                node,
                database,
                since,
            } => (
                Some(*node),
                format!("is ready for {database}, caught up from {since}"),
            ),
            Self::Claims {
                node,
                database,
                joins,
                wanted,
                ..
            } => (
                Some(*node),
                format!(
                    "{} {database}, wanted {wanted:?}",
                    if *joins {
                        "claims"
                    } else {
                        "withdraws its claim to"
                    }
                ),
            ),
            Self::Releases {
                node,
                database,
                dropped,
                ..
            } => (
                Some(*node),
                format!("deletes {database}, dropped {dropped}"),
            ),
            Self::Released { node, database } => (Some(*node), format!("has deleted {database}")),
            Self::Holders { database, holders } => {
                (None, format!("{database} is set to {holders} holders"))
            }
            Self::ViewChanged { node, live } => (Some(*node), format!("considers {live:?} live")),
            Self::Quorum { database, quorum } => {
                (None, format!("{database} is set to require({quorum})"))
            }
            Self::Attempts { node, began, .. } => (
                Some(*node),
                format!("commits writes checked at {} ms", began.0),
            ),
            Self::Drops { database } => (None, format!("drop of {database} requested")),
        }
    }
}
