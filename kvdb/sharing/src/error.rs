//! The errors of operations on subscriptions and tickets.

use crdt::DatabaseName;
use kvdb_proto::PeerId;
use thiserror::Error;

use super::moving::way_out;
use super::revocation::MAX_REVOCATIONS;
use super::{MAX_CHANGES, MAX_SUBSCRIBERS};
use kvdb_proto::internal::admission::{MAX_INVITATIONS, MAX_USES, MemberName};

/// Why a writer did not admit a ticket's bearer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum TicketRefusal {
    /// The issuer has no such ticket.
    #[error(
        "the ticket is no longer valid: it has expired, its issuer has unsubscribed or was restored, or a subscriber was removed or made read-only since; get a new one with `kvdb share`"
    )]
    Unknown,
    /// The ticket has expired.
    #[error("the ticket has expired; get a new one with `kvdb share`")]
    Expired,
    /// The group cannot take another node.
    #[error(
        "the group has reached its limit of {MAX_SUBSCRIBERS} subscribers, or of {} admissions in all; remove a subscriber, or start again with `kvdb share --new-group`", MAX_CHANGES / 2
    )]
    Full,
    /// A writer has revoked the ticket.
    #[error("the ticket was revoked; get a new one with `kvdb share`")]
    Revoked,
    /// Other nodes have taken all of the ticket's uses.
    #[error(
        "the ticket was already used by another node; get a new one with `kvdb share` on its issuer, which admits several nodes with `--uses`. If you did not expect that, check `kvdb subscribers NAME` there, and remove any node that you do not know"
    )]
    Used,
}

/// A failed operation on a subscription. Nothing has changed, except possibly after [`Self::Failed`] or [`Self::Unreachable`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The node is in a fleet, or has no network.
    #[error(
        "only a standalone peer with a network has subscriptions; start one with `kvdb peer`, or in a fleet use `kvdb invite`"
    )]
    NotPeer,
    /// The text is not a ticket.
    #[error(
        "this is neither a database name nor a whole ticket; copy the whole line that `kvdb share` printed"
    )]
    Ticket,
    /// The ticket is this node's own.
    #[error("this node issued the ticket; use it on another node")]
    OwnTicket,
    /// The issuer refused the ticket.
    #[error(transparent)]
    Refused(#[from] TicketRefusal),
    /// No peer responded. Repeating the call is safe.
    #[error("{cause}")]
    Unreachable {
        /// Which node was unreachable, and why.
        cause: String,
    },
    /// The node has no such database.
    #[error("there is no database {0}")]
    NotFound(DatabaseName),
    /// The database has no roster.
    #[error(
        "{0} is not shared by tickets; to shut a peer out, take it off `p2p.allow` on every other node and send SIGHUP"
    )]
    NotShared(DatabaseName),
    /// Only a writer changes the group.
    #[error(
        "this node may not write {0}, so it cannot change its group; ask a subscriber that may. If none is left, {way}", way = way_out(.0)
    )]
    NotWriter(DatabaseName),
    /// The node has unsubscribed.
    #[error("this node has unsubscribed from {0}; return with `kvdb subscribe {0}`")]
    Left(DatabaseName),
    /// The group has removed this node.
    #[error(
        "this node was removed from the group of {0}, or has a new identity; subscribe again with a new ticket, and with `--merge` to keep the writes that the group has refused. If no trusted writer is left, {way}", way = way_out(.0)
    )]
    Removed(DatabaseName),
    /// The peer is not in the group.
    #[error("{0} is not a subscriber; see `kvdb subscribers NAME`")]
    NoSubscriber(PeerId),
    /// The request is no valid restriction: it targets this node itself, or would grant the right to write.
    #[error(
        "a subscriber can only remove another one or make it read-only; to leave, run `kvdb unsubscribe`, and to let a node write, give it a new ticket"
    )]
    NoRestriction,
    /// The database has partitions.
    #[error("{0} is partitioned; only a plain database can be shared, paused or unsubscribed")]
    Partitioned(DatabaseName),
    /// The database syncs with peers that have no ticket.
    #[error(
        "{name} syncs with {count} peer(s) through a network key or `p2p.allow`, and would stop until they subscribe with `--merge`; confirm that with `--leave-peers`"
    )]
    HasPeers {
        /// The database.
        name: DatabaseName,
        /// The number of its known peers.
        count: usize,
    },
    /// The node has other data under the name.
    #[error(
        "this node has its own database {0}, which may be the last copy of its writes; add them to the group with `--merge`, or save it with `kvdb export --db {0} > FILE` and remove it with `kvdb unsubscribe {0} --force`"
    )]
    HasData(DatabaseName),
    /// The node has its own data under the name, which the group would refuse.
    #[error(
        "this node has its own database {0}, and may only read the group's; its own may be the last copy, so save it with `kvdb export --db {0} > FILE`, and then remove it with `kvdb unsubscribe {0} --force`"
    )]
    ReaderHasData(DatabaseName),
    /// The node has data under the name that cannot merge with the group's.
    #[error(
        "this node has a database {0} of another group or generation, and a name belongs to one group on a node. If the ticket is from `kvdb share --new-group`, move this copy there with `--leave-group`. Otherwise ask the issuer to share under another name: `kvdb share NEW`, and `kvdb export --db {0} | kvdb import --db NEW -`"
    )]
    OtherGroup(DatabaseName),
    /// Removing the copy would lose writes.
    #[error(
        "{blocks} write(s) to {name} are on no connected subscriber that may write and stays, so this is the last copy that is known to exist; save it with `kvdb export --db {name} > FILE`, and then connect such a subscriber and repeat, or delete the copy with `--force`. If no writer is left, {way}", way = way_out(.name)
    )]
    Unsent {
        /// The database.
        name: DatabaseName,
        /// The number of blocks.
        blocks: u64,
    },
    /// The ticket cannot be created as requested.
    #[error(
        "a ticket must be valid for a second to a year, and at most {MAX_INVITATIONS} at a time"
    )]
    TicketLimit,
    /// The node cannot be dialled.
    #[error("this node has no address for a ticket; set `p2p.listen` or `p2p.advertise`")]
    NoAddress,
    /// The store has failed, or the node is closed.
    #[error("{cause}")]
    Failed {
        /// The failure.
        cause: String,
    },
    /// The ticket is for one other node.
    #[error("the ticket is only for the node {0}; `kvdb status` shows this node's peer id")]
    OtherBearer(PeerId),
    /// The peer id is this node's, or no Ed25519 identity.
    #[error(
        "this is not the peer id of another kvdb node; give the one that `kvdb status` shows on the other node"
    )]
    InvalidBearer,
    /// The peer was removed, and a ticket for one peer id cannot lift a removal.
    #[error(
        "{0} was removed, and `--peer` does not undo that; give it an ordinary ticket, or start it with a new directory and admit its new peer id"
    )]
    RemovedBearer(PeerId),
    /// The text names no ticket of the group.
    #[error(
        "this is neither a ticket for {0} nor an id from `kvdb tickets {0}`; to revoke another node's ticket, give its whole text"
    )]
    NoTicket(DatabaseName),
    /// A ticket for one node cannot be revoked.
    #[error("this ticket has already admitted its node; run `kvdb subscribers NAME --remove {0}`")]
    AlreadyAdmitted(PeerId),
    /// The roster cannot take another revocation.
    #[error("the group has reached its limit of {} revocations; removing a subscriber voids all tickets, and drops its revocations", MAX_REVOCATIONS / 2)]
    RevocationLimit,
    /// Leaving could lose a restriction or a revocation.
    #[error(
        "no other writer of {0} is known to have heard of the last removal, restriction or revocation; connect one and repeat, or leave with `--force`"
    )]
    Unannounced(DatabaseName),
    /// The node cannot move until the user chooses what becomes of the blocks that the new group lacks.
    #[error(
        "this copy of {name} has {blocks} write(s) that the new group lacks, by {authors}; repeat with `--set-aside` to undo them and save their values in `salvage/`, or {ticket}with `--merge` to add them all to the group, deletes too",
        ticket = if *.may_write { "" } else { "with a write ticket and " }
    )]
    ExtraWrites {
        /// The database.
        name: DatabaseName,
        /// The number of blocks.
        blocks: u64,
        /// Their authors, for people to read.
        authors: String,
        /// The ticket lets this node write, so it can merge the blocks.
        may_write: bool,
    },
    /// The ticket's group has none of the copy's blocks, so the ticket may be for another database of that name.
    #[error(
        "the ticket's group has none of this copy's writes, so it may be another database named {0}; ask the issuer. If you do want to move there, `--merge` gives its subscribers all of this copy's values, and `--set-aside` replaces them with the group's"
    )]
    UnrelatedGroup(DatabaseName),
    /// The ticket's group would accept blocks that the user wants to set aside.
    #[error(
        "the ticket's group accepts every write to {name} by {authors}, so those cannot be set aside; repeat with `--merge`, or with a ticket from `kvdb share {name} --new-group`"
    )]
    CannotSetAside {
        /// The database.
        name: DatabaseName,
        /// The authors of those blocks, for people to read.
        authors: String,
    },
    /// The options contradict each other.
    #[error("writes can be merged or set aside, but not both; give one of these options")]
    MergeAndSetAside,
    /// A database's name cannot select another group.
    #[error(
        "a move to another group needs that group's ticket, not the database's name; this node is still in its present group"
    )]
    MoveWithoutTicket,
    /// Only the owner changes a group.
    #[error(
        "only the owner, {who}, can change the group of {name}; run the command there. If the owner is lost or stolen, {way}",
        who = named(.owner, .owner_name.as_ref()),
        way = way_out(.name)
    )]
    NotOwner {
        /// The database.
        name: DatabaseName,
        /// The owner.
        owner: PeerId,
        /// The name that the owner has chosen.
        owner_name: Option<MemberName>,
    },
    /// The group would be left without its owner.
    #[error(
        "this node owns the group of {0}, and no other node can admit, remove or purge; to hand over, run `kvdb share {0} --new-group` on the next owner, and move the others with `kvdb subscribe TICKET --leave-group`. To leave anyway, add `--force`"
    )]
    OwnerLeaves(DatabaseName),
    /// The number of uses is out of range.
    #[error("a ticket must admit 1 to {MAX_USES} nodes")]
    InvalidUses,
    /// The options of a ticket for one peer id contradict each other.
    #[error(
        "a ticket for one peer id admits only that node, and only such a ticket takes an address; omit `--uses`, or `--peer`"
    )]
    PeerOptions,
    /// The address of the node to admit cannot be dialled.
    #[error(
        "this address cannot be dialled; give one like /ip4/203.0.113.7/tcp/7071/p2p/PEER_ID, or /dns/HOST/tcp/7071/p2p/PEER_ID"
    )]
    InvalidAddress,
    /// The ticket would share the database that commands and clients use unless they name another.
    #[error(
        "the ticket is for the database `default`, so its group would get every write that names no other database. Ask the issuer to share under another name, or accept that with `--merge`; with a read-only ticket, this node's `default` must be empty"
    )]
    TakesDefault,
}

/// A node's name, if it has one, and its whole id.
fn named(peer: &PeerId, name: Option<&MemberName>) -> String {
    match name {
        Some(name) => format!("{} ({peer})", name.as_str()),
        None => peer.to_string(),
    }
}

impl GroupError {
    pub(crate) fn unreadable_copy() -> Self {
        Self::Failed {
            cause: "this node cannot open its copy; see `kvdb status`".to_owned(),
        }
    }
}
