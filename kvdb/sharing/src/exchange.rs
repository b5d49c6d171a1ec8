//! The exchange of rosters with one connected peer.
//!
//! **The rule.** A sync stream carries the database only after an exchange that began during that stream, in which this node has
//! merged the peer's roster, and the peer has received this node's current declaration.

use std::sync::Arc;

use kvdb_proto::PeerId;
use kvdb_proto::internal::StreamNumber;
use kvdb_proto::replication::internal::PeerConnection;

use super::abridged::{AbridgedRoster, part_ids};
use super::forwarding::urgent_parts;
use super::roster::Digest;
use super::{GroupId, GroupProtocol, Request, Response, Right, Roster};
use kvdb_proto::replication::Moment;

/// A roster request that is due to be sent to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterCall {
    /// The version to negotiate.
    pub protocol: GroupProtocol,
    /// The request.
    pub request: Request,
    /// The connection when the call began.
    pub(crate) connection: PeerConnection,
    /// The roster that the request describes.
    pub(crate) roster: Roster,
}

impl RosterCall {
    /// Restores an abridged response. Also returns whether the peer has received this node's whole roster.
    pub(crate) fn interpret(&self, response: Response) -> (Response, bool) {
        match response {
            Response::Difference { roster, has_merged } => match roster.restore(&self.roster) {
                Some(theirs) => (Response::Roster(theirs), has_merged),
                None => (Response::Unknown, false),
            },
            Response::Agreed(_) => (Response::Equal, true),
            other => (other, matches!(self.request, Request::Merge(..))),
        }
    }
}

/// The facts about this node and the peer that determine which call is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Relation {
    pub(crate) me: PeerId,
    /// Both nodes have a copy for the group.
    pub(crate) syncs: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Equal,
    /// The peer needs this node's roster.
    Behind,
    /// The rosters still differ after the peer has merged this node's. Contains the peer's roster.
    Differs(Box<Roster>),
    /// The peer does not accept this node's admission.
    Refuses,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RosterExchange {
    pub(crate) connection: PeerConnection,
    pub(crate) protocol: GroupProtocol,
    /// The digest of this node's roster in the last exchange. Once the roster changes, another exchange is due.
    pub(crate) digest: Digest,
    pub(crate) outcome: Option<Outcome>,
    /// The sync stream during which an exchange has completed. Only that stream may carry the database.
    pub(crate) completed: Option<StreamNumber>,
    /// The peer's roster in the last exchange.
    pub(crate) theirs: Option<Arc<Roster>>,
    /// A digest of the peer's roster, as reported by another subscriber.
    pub(crate) reported: Option<Digest>,
    /// When `forwarding` last allowed a call.
    pub(crate) released_at: Option<Moment>,
}

impl RosterExchange {
    /// Records the current connection. A reconnect resets the exchange, because the peer may have been restored or upgraded.
    pub(crate) fn follow(&mut self, connection: PeerConnection) {
        if self.connection.since != connection.since {
            *self = Self::default();
        }
        self.connection = connection;
    }

    /// The outcome of the last exchange, if this node's roster then had this digest.
    pub(crate) fn outcome_at(&self, digest: Digest) -> Option<&Outcome> {
        self.outcome.as_ref().filter(|_| self.digest == digest)
    }

    /// Whether the peer has the roster with this digest, according to the peer itself or to another subscriber.
    pub(crate) fn has(&self, digest: Digest) -> bool {
        self.outcome == Some(Outcome::Equal)
            && (self.digest == digest || self.reported == Some(digest))
    }

    /// Whether the peer agreed with this node's roster in the last exchange, but may lack the roster with this digest.
    pub(crate) fn is_waiting(&self, digest: Digest) -> bool {
        self.completed.is_some()
            && self.protocol == GroupProtocol::V2
            && self.outcome == Some(Outcome::Equal)
            && !self.has(digest)
    }

    /// Whether no call can be due. This check avoids computing the roster's digest in the common case.
    pub(crate) fn is_settled(&self, roster: &Roster) -> bool {
        self.outcome == Some(Outcome::Equal)
            && self.completed == self.connection.stream
            && self.theirs.as_deref() == Some(roster)
    }

    /// Whether the peer lacks only changes that `forwarding` may delay.
    pub(crate) fn can_wait(&self, me: PeerId, roster: &Roster) -> bool {
        self.completed.is_some()
            && self.completed == self.connection.stream
            && self.protocol == GroupProtocol::V2
            && self.outcome == Some(Outcome::Equal)
            && self
                .theirs
                .as_ref()
                .is_some_and(|theirs| urgent_parts(me, roster, theirs).is_empty())
    }

    /// Makes a call due.
    pub(crate) fn release(&mut self, now: Moment) {
        self.outcome = None;
        self.released_at = Some(now);
    }

    pub(crate) fn due(
        &self,
        group: GroupId,
        roster: Roster,
        Relation { me, syncs }: Relation,
    ) -> Option<RosterCall> {
        let digest = roster.digest();
        let is_abridged = self.protocol == GroupProtocol::V2 && roster.right(&me).is_some();
        let blocks_stream = syncs
            && self
                .connection
                .stream
                .is_some_and(|it| Some(it) != self.completed);
        let request = match (self.outcome_at(digest), &self.theirs) {
            (Some(Outcome::Refuses), _) => return None,
            (Some(Outcome::Equal | Outcome::Differs(_)), _) if !blocks_stream => return None,
            (Some(Outcome::Behind), Some(theirs))
                if is_abridged && theirs.right(&me) != Some(Right::Removed) =>
            {
                let known = part_ids(theirs);
                Request::Update(
                    group,
                    AbridgedRoster::of(&roster, |_, id| known.contains(id)),
                )
            }
            (Some(Outcome::Behind), _) => Request::Merge(group, roster.clone()),
            _ if !is_abridged => Request::Compare(group, digest),
            (_, theirs) => {
                let urgent = theirs
                    .as_ref()
                    .map_or_else(|| [me].into(), |it| urgent_parts(me, &roster, it));
                Request::Update(
                    group,
                    AbridgedRoster::of(&roster, |peer, _| !urgent.contains(peer)),
                )
            }
        };
        Some(RosterCall {
            protocol: self.protocol,
            request,
            connection: self.connection,
            roster,
        })
    }

    /// Updates the exchange after a request from the peer. `ours` and `theirs` are the digests of the two rosters.
    pub(crate) fn requested(&mut self, roster: &Roster, ours: Digest, theirs: Digest) {
        match &self.outcome {
            _ if ours == theirs => {
                self.digest = ours;
                self.outcome = Some(Outcome::Equal);
                self.theirs = Some(roster.clone().into());
                self.reported = None;
            }
            // The last outcome is out of date, unless the peer still has the roster that it had then.
            Some(Outcome::Differs(known)) if known.digest() == theirs => {}
            _ => self.outcome = None,
        }
    }
}
