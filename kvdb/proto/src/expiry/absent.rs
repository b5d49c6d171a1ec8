//! Keeps expired values for standalone peers, which may have touched them while away.
//!
//! **The rule.** A standalone node deletes an expired value only once it has the blocks of every copy that it can reach, directly or
//! through others, and none of those copies knows an unreachable peer. Keeping only the values that such a peer has would not be enough:
//! its touch also applies to a concurrent update, and to another attempt of the same request. A ticket group knows its subscribers, so it
//! can also count them one at a time; see `visits`.
//!
//! An echo algorithm finds those copies. In one run, a *wave*, each node forwards the [`Request`] once, and responds with the combined
//! [`Survey`]s.
//!
//! On `/kvdb/copies/1`: one exchange of CBOR sequences per stream, before expired values are deleted. The request is a database
//! id, a wave id of 8 bytes and the peers not to ask. The response is the merged version vector, the peers reached, the absent
//! peers and, if known, the vector common to all.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use crdt::{DatabaseId, VersionVector};

use crate::PeerId;
use crate::access::Access;
use crate::codec::{Field as _, Set, Standard, Tail, records};
use crate::replication::machine::NetMachine;

/// The stream protocol: the request ends with a half-close, and the response is a survey.
pub const PROTOCOL: &str = "/kvdb/copies/1";
/// The maximum size of an encoded request.
pub const MAX_REQUEST_BYTES: u64 = 128 << 10;
/// The maximum size of an encoded survey.
pub const MAX_SURVEY_BYTES: u64 = 16 << 20;
const REMEMBERED_WAVES: usize = 1_024;

/// Asks for the copies of a database that the receiver reaches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The database.
    pub database: DatabaseId,
    /// A random number that names the wave.
    pub wave: [u8; 8],
    /// The sender and its peers, which the receiver need not ask.
    pub asked: BTreeSet<PeerId>,
}

/// The combined state of the copies of a database that a wave has reached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// The blocks of the copies that responded.
    pub merged: VersionVector,
    /// The blocks that all of those copies have; `None` if none has reported them.
    pub(super) common: Option<VersionVector>,
    pub(super) reached: BTreeSet<PeerId>,
    /// The peers that those copies know, but that did not respond.
    pub absent: BTreeSet<PeerId>,
}

/// A node's part in a wave. If one of `peers` does not respond, the wave fails.
#[derive(Debug)]
pub struct Hop {
    /// This node's own survey, to which it adds the responses.
    pub survey: Survey,
    /// The request to forward.
    pub request: Request,
    /// The peers to forward to.
    pub peers: Vec<NextPeer>,
}

/// A peer to which a [`Hop`] forwards the request.
#[derive(Debug)]
pub struct NextPeer {
    /// The peer.
    pub peer: PeerId,
    /// The survey to assume if the peer's release predates the protocol.
    pub assumed: Survey,
}

/// The latest waves that have reached this node. The node responds to a repeated request with an empty survey.
#[derive(Debug, Default)]
pub struct Waves(VecDeque<[u8; 8]>);

impl Waves {
    /// Records a request, and returns whether it is the first of its wave.
    pub fn is_new(&mut self, request: &Request) -> bool {
        let is_new = !self.0.contains(&request.wave);
        if is_new {
            self.0.push_front(request.wave);
            self.0.truncate(REMEMBERED_WAVES);
        }
        is_new
    }
}

impl Hop {
    /// `None` unless the database is open on this node and, if `from` is a peer, on that peer. Members are left out, because a quorum check
    /// finds their confirmed touches.
    pub fn new<R>(
        net: &NetMachine<R>,
        me: PeerId,
        from: PeerId,
        request: &Request,
    ) -> Option<Self> {
        let database = &request.database;
        let sync = net.sync_machine();
        let access = net.access();
        let is_standalone = |peer: &PeerId| {
            access.counts_as_copy(peer) && access.rules.peers.get(peer) != Some(&Access::Member)
        };
        let mut copies = net.durable(database);
        copies.iter().find(|(peer, _)| *peer == from)?;
        copies.retain(|(peer, _)| *peer != me && is_standalone(peer));
        let asked: BTreeSet<_> = copies.iter().map(|(peer, _)| *peer).chain([me]).collect();
        let mut survey = Survey::of(me, sync.locals().get(database)?.vv().clone());
        survey.common = Some(survey.merged.clone());
        survey.absent = sync
            .holders(database)
            .into_keys()
            .filter(|peer| is_standalone(peer) && !asked.contains(peer))
            .collect();
        copies.retain(|(peer, _)| !request.asked.contains(peer));
        Some(Self {
            survey,
            request: Request { asked, ..*request },
            peers: copies
                .into_iter()
                .map(|(peer, vv)| NextPeer {
                    peer,
                    assumed: Survey::of(peer, vv),
                })
                .collect(),
        })
    }
}

impl Survey {
    fn of(peer: PeerId, merged: VersionVector) -> Self {
        Self {
            merged,
            common: None,
            reached: [peer].into(),
            absent: BTreeSet::new(),
        }
    }

    /// Whether every copy has merged these blocks. Only then has each copy applied their touches to its own values.
    pub fn is_everywhere(&self, blocks: &VersionVector) -> bool {
        self.common.as_ref().is_none_or(|it| it.dominates(blocks))
    }

    /// Adds a peer's response.
    pub fn add(&mut self, other: Self) {
        self.merged.merge(&other.merged);
        let both = self.common.take().into_iter().chain(other.common);
        self.common = both.reduce(|a, b| {
            a.iter()
                .map(|(id, seq)| (id, seq.min(b.get(&id))))
                .collect()
        });
        self.reached.extend(other.reached);
        self.absent.extend(other.absent);
        self.absent.retain(|peer| !self.reached.contains(peer));
    }

    /// Encodes `merged`, `reached`, `absent` and, if it is known, `common`.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        Standard.decode(bytes).ok()
    }
}

impl Request {
    /// Encodes the fields in declaration order.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        Standard.decode(bytes).ok()
    }
}

const PEERS: Set<&str> = Set("peers", 1 << 16, "a peer id");

records! {
    Request [database, wave: "a wave", asked: PEERS];
    Survey [merged, reached: PEERS, absent: PEERS, common: Tail(Standard)];
}
