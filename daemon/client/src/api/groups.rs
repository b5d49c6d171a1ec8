//! Tickets, and the subscriptions of a standalone peer.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Asks for a ticket.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct ShareRequest {
    /// The database, which is created if it is missing.
    pub database: String,
    /// Share it although it syncs with peers that have no ticket, which ends that.
    #[serde(default)]
    pub leave_peers: bool,
    /// Leave the database's group, and found a new one from this node's copy. Each such request founds another group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_group: bool,
    /// Has no effect, since every new group has an owner.
    #[doc(hidden)]
    #[schema(deprecated)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub owned: bool,
    /// Admit the node with this peer id at once. The ticket is then only for it, never expires, and needs no connection.
    /// With an address before the id, as in `/ip4/203.0.113.7/tcp/7071/p2p/ID`, this node dials it there from now on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_id: Option<String>,
    /// The ticket's bearers may only read.
    #[serde(default)]
    pub read_only: bool,
    /// How long the ticket admits nodes; one day by default.
    pub ttl_ms: Option<u64>,
    /// How many nodes the ticket admits; one by default. Each of them may use it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
}

impl ShareRequest {
    /// A ticket to read and write a database.
    pub fn new(database: &crdt::DatabaseName) -> Self {
        Self {
            database: database.to_string(),
            leave_peers: false,
            new_group: false,
            owned: false,
            peer_id: None,
            read_only: false,
            ttl_ms: None,
            uses: None,
        }
    }
}

/// A new ticket. `Debug` hides it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Shared {
    pub database: String,
    /// From where the ticket works, for people to read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The secret for `kvdb subscribe`. It cannot be retrieved again.
    pub ticket: String,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shared({}, ..)", self.database)
    }
}

/// The valid tickets that a node has issued for a database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Tickets {
    pub database: String,
    /// Oldest first.
    pub tickets: Vec<IssuedTicket>,
}

/// A ticket without its secret.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct IssuedTicket {
    /// In Unix ms.
    pub expires_ms: u64,
    pub id: String,
    /// `write` or `read`.
    pub right: String,
    /// How many further nodes it admits. Absent for a ticket of release 0.8.0 or earlier, which admits any number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses_left: Option<u32>,
}

/// Names a ticket to revoke. `Debug` hides it.
#[derive(Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RevokeTicketRequest {
    /// A ticket, or its id.
    pub ticket_or_id: String,
}

impl std::fmt::Debug for RevokeTicketRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RevokeTicketRequest(..)")
    }
}

/// Asks a node to subscribe. `Debug` hides the ticket.
#[derive(Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SubscribeRequest {
    /// Move the node's copy from its present group to the ticket's. If the new group lacks some of its writes, the request fails with
    /// `would_lose` unless it has `merge` or `set_aside`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leave_group: bool,
    /// If the node has its own database of that name, or writes that the group lacks or has refused, add them to the group's.
    /// A ticket for the database `default` always needs this, unless the node already shares that.
    #[serde(default)]
    pub merge: bool,
    /// Undo the writes that the new group lacks, and save their values in a salvage file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub set_aside: bool,
    /// A ticket, or the name of a database that the node has paused or left, or that its listed peers have.
    pub ticket_or_name: String,
}

impl SubscribeRequest {
    /// A subscription that merges no local values.
    pub fn new(ticket_or_name: impl Into<String>) -> Self {
        Self {
            leave_group: false,
            merge: false,
            set_aside: false,
            ticket_or_name: ticket_or_name.into(),
        }
    }
}

impl std::fmt::Debug for SubscribeRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SubscribeRequest(merge: {}, ..)", self.merge)
    }
}

/// A node's subscription to a database, and the subscribers that it knows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Subscription {
    /// No blocks are missing or refused, and the node has every accepted write of its connected subscribers.
    /// At least one is connected, unless there is none.
    pub caught_up: bool,
    pub database: String,
    /// Whether the database is shared by tickets, and not through a network key or an allow list.
    pub has_tickets: bool,
    /// The blocks that this node has yet to fetch, of those that the group had when it subscribed.
    pub missing_blocks: u64,
    /// Why the node cannot catch up until a user acts, with the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// Only in the response to a ticket: the node already had its right and its copy, and reaches no subscriber. Do not wait for `caught_up`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// The peer id of the only node that may change the group or purge. Absent if release 0.8.0 or earlier founded it without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Only in the response to a removal or restriction: what that leaves open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_access: Option<RemainingAccess>,
    /// The blocks that this node has yet to undo, because a restricted node wrote them.
    #[serde(default)]
    pub refused_blocks: u64,
    /// This node's right: `write`, `read` or `removed`.
    pub right: String,
    /// `active`, `paused`, `left`, or `unavailable` if the copy cannot be opened.
    pub state: String,
    /// By peer id, including this node.
    pub subscribers: Vec<Subscriber>,
    /// The progress while the copy is catching up by rows. Only a `GET` reports it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<super::Transfer>,
    /// The blocks that the group would lose with this node's copy.
    pub unsent_blocks: u64,
}

/// What the removal or restriction of a node leaves open.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RemainingAccess {
    /// The peer ids of the subscribers that it has admitted, directly or through one of them. They keep their rights.
    pub admitted: Vec<String>,
    /// The other databases that this node still shares with it, as far as the token covers them.
    pub databases: Vec<String>,
    /// The removed or restricted node.
    pub peer_id: String,
}

/// A node of a database's group.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Subscriber {
    /// The peer id of the writer that last admitted it or raised its right. Absent for the founder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admitted_by: Option<String>,
    /// The blocks of this node that it has not acknowledged; null if the two have not synced, or it cannot open its copy.
    pub lacks_blocks: Option<u64>,
    /// When an offline subscriber of a ticket group was last connected to this node, in Unix ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_ms: Option<u64>,
    /// `local` for this node, `offline`, or `connected`. A connected node with another list of subscribers is `differs`, or
    /// `refuses` if it does not accept this node.
    pub link: String,
    /// The name that it gives itself, which need not be unique.
    pub name: Option<String>,
    /// It runs release 0.6.0, which weakens the guarantees of removals and of leaving for the whole group.
    #[serde(default)]
    pub outdated: bool,
    pub peer_id: String,
    /// `write`, `read` or `removed`.
    pub right: String,
    /// `active`, `paused`, `left` or `unavailable`, as it last said.
    pub state: String,
    /// It may write, and is not known to have heard of every removal and restriction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unaware: bool,
}

/// The node has removed its copy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Unsubscribed {
    pub database: String,
}
