//! The exchange of rosters with one connected peer.
//!
//! **The rule.** A sync stream carries the database only after an exchange that began during that stream, in which this node has
//! merged the peer's roster, and the peer has received this node's current declaration.

use kvdb_proto::internal::StreamNumber;
use kvdb_proto::replication::internal::PeerConnection;

use super::roster::Digest;
use super::{GroupId, GroupProtocol, Request, Roster};

/// A request that is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterCall {
    /// The version to negotiate.
    pub protocol: GroupProtocol,
    /// The request.
    pub request: Request,
    /// The connection when the call began.
    pub(super) connection: PeerConnection,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Equal,
    /// The peer needs this node's roster.
    Behind,
    /// The peer's roster after it has accepted what it would.
    Differs(Roster),
    /// The peer does not accept this node's admission.
    Refuses,
}

#[derive(Debug, Clone, Default)]
pub(super) struct RosterExchange {
    pub(super) connection: PeerConnection,
    pub(super) protocol: GroupProtocol,
    /// This node's roster in the last exchange. A later change calls for another.
    pub(super) digest: Digest,
    pub(super) outcome: Option<Outcome>,
    /// The stream that may carry the database.
    pub(super) completed: Option<StreamNumber>,
}

impl RosterExchange {
    /// A peer that has reconnected may have been restored or upgraded.
    pub(super) fn follow(&mut self, connection: PeerConnection) {
        if self.connection.since != connection.since {
            *self = Self::default();
        }
        self.connection = connection;
    }

    /// The outcome of the last exchange, if this node's roster then had this digest.
    pub(super) fn outcome_at(&self, digest: Digest) -> Option<&Outcome> {
        self.outcome.as_ref().filter(|_| self.digest == digest)
    }

    /// `syncs` says that both nodes have a copy for the group.
    pub(super) fn due(&self, group: GroupId, roster: Roster, syncs: bool) -> Option<RosterCall> {
        let digest = roster.digest();
        let blocks_stream = syncs
            && self
                .connection
                .stream
                .is_some_and(|it| Some(it) != self.completed);
        let request = match self.outcome_at(digest) {
            None => Request::Compare(group, digest),
            Some(Outcome::Behind) => Request::Merge(group, roster),
            Some(Outcome::Equal | Outcome::Differs(_)) if blocks_stream => {
                Request::Compare(group, digest)
            }
            Some(_) => return None,
        };
        Some(RosterCall {
            protocol: self.protocol,
            request,
            connection: self.connection,
        })
    }

    /// Notes a request of the peer, with the digests of both rosters.
    pub(super) fn requested(&mut self, ours: Digest, theirs: Digest) {
        match &self.outcome {
            _ if ours == theirs => (self.digest, self.outcome) = (ours, Some(Outcome::Equal)),
            // What the peer had said no longer holds, unless it merely repeats it.
            Some(Outcome::Differs(known)) if known.digest() == theirs => {}
            _ => self.outcome = None,
        }
    }
}
