//! Keeps expired values for standalone peers, which may have touched them while away.
//!
//! **The rule.** A standalone node deletes an expired value only once it has the blocks of every copy that it reaches, directly or
//! through others, and none of them knows a peer that is out of reach. It is not enough to keep the values that such a peer has:
//! its touch also passes to a concurrent update, and to another copy of a request.
//!
//! An echo wave finds those copies: each forwards the [`Request`] once, and responds with the sum of the [`Survey`]s.
//!
//! On `/kvdb/copies/1`: one exchange of CBOR sequences per stream, before expired values are deleted. The request is a database
//! id, a wave id of 8 bytes and the peers not to ask. The response is the merged version vector, the peers reached, the absent
//! peers and, if known, the vector common to all.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use crdt::{DatabaseId, VersionVector};

use crate::PeerId;
use crate::codec::{Field as _, Set, Standard, Tail, records};
use crate::replication::access::Access;
use crate::replication::machine::NetMachine;

/// A request up to the end of the stream, then a survey.
pub const PROTOCOL: &str = "/kvdb/copies/1";
/// The limit of an encoded request.
pub const MAX_REQUEST_BYTES: u64 = 128 << 10;
/// The limit of an encoded survey.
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

/// What some copies of a database know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// The blocks of the copies that responded.
    pub merged: VersionVector,
    /// The blocks that all of them have; `None` if none has told.
    common: Option<VersionVector>,
    reached: BTreeSet<PeerId>,
    /// The peers that they know, and that did not respond.
    pub absent: BTreeSet<PeerId>,
}

/// A node's part in a wave. If one of `peers` does not respond, the wave fails.
#[derive(Debug)]
pub struct Hop {
    /// This node's own survey, to which it adds the responses.
    pub survey: Survey,
    /// The request to forward.
    pub request: Request,
    /// Its receivers, each with the survey to use if it predates the protocol.
    pub peers: Vec<(PeerId, Survey)>,
}

/// The latest waves that have reached a node. It responds to a repeated request with an empty survey.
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
    /// `None` unless the database is open here and, if `from` is a peer, there. Members are left out, since a quorum check finds
    /// their confirmed touches.
    pub fn new<R>(
        net: &NetMachine<R>,
        me: PeerId,
        from: PeerId,
        request: &Request,
    ) -> Option<Self> {
        let (database, sync, access) = (&request.database, net.sync_machine(), net.access());
        let is_standalone = |peer: &PeerId| {
            access.counts_as_copy(peer) && access.rules.peers.get(peer) != Some(&Access::Member)
        };
        let mut copies = net.durable(database);
        copies.iter().find(|(peer, _)| *peer == from)?;
        copies.retain(|(peer, _)| *peer != me && is_standalone(peer));
        let asked: BTreeSet<_> = copies.iter().map(|it| it.0).chain([me]).collect();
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
                .map(|(peer, vv)| (peer, Survey::of(peer, vv)))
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

    /// Whether every copy has merged these blocks. Only then has each passed their touches on to its own values.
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

    /// `merged`, `reached`, `absent`, and `common` if it is known.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// `None` for invalid bytes.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        Standard.decode(bytes).ok()
    }
}

impl Request {
    /// The fields in their order.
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
