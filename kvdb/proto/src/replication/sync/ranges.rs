//! Range reconciliation: finds the differing keys of two replicas that merged the same blocks.
//!
//! The responder splits a requested range into parts, each with a key count and a digest. The requester recurses into the
//! parts that differ from its own rows, down to single keys. One request is in flight at a time, which bounds memory and
//! traffic. Each side reads from a snapshot, and a response counts only if both snapshots have the same version vector.
//! Reconciliation resumes after a disconnect.

use crdt::{Backoff, Digest};

use super::*;
use crate::limits::replication::{
    MAX_COMPARISONS, MAX_DIFFERING_KEYS, MAX_RANGE_READS, MAX_RANGE_STILL, MAX_RANGE_TRIES,
    MAX_RANGES_LEFT, MAX_TWO_BLOCKS, RANGE_GAP, RANGE_PATIENCE, RANGE_RETRY,
};
use crate::replication::ranges::{Differing, RangeFound, RangeRead, RangeTask};
use crate::wire::{RangeFrame, RangeRefusal, Span};

/// The requester of a range read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RangeReader {
    /// A session's peer, with its request number.
    Peer(SessionId, u64),
    /// This node's comparison with a peer, checking the response to this request number.
    Own(PeerId, u64),
}

/// Which replica has a differing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// Only on this node.
    Here,
    /// Only on the peer.
    There,
    /// On both replicas, with different contents.
    Both,
}

/// Progress of a comparison.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CompareState {
    /// In progress; continues while the peer is connected.
    #[error("it goes on")]
    Running,
    /// All keys were compared.
    #[error("it is done")]
    Done,
    /// The replicas kept changing, or have not merged the same blocks.
    #[error("the replicas never had the same blocks: too much is written, or one lacks something")]
    Moving,
    /// The peer cannot read.
    #[error("the peer cannot read its rows")]
    PeerUnable,
    /// This node cannot read.
    #[error("this node cannot read its rows; verify names what is damaged")]
    Unable,
}

/// Where a replica differs from a peer's replica with the same blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// The peer.
    pub peer: PeerId,
    /// The comparison's progress.
    pub state: CompareState,
    /// Keys that differ, ascending, the first 1,000 that were found.
    pub keys: BTreeMap<crdt::Key, Side>,
    /// Additional differing keys counted but not listed.
    pub more: u64,
    /// Dots that identify different blocks on the two replicas.
    pub two_blocks: BTreeSet<Dot>,
}

impl Comparison {
    /// Whether everything was compared and is the same.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.state == CompareState::Done
            && self.keys.is_empty()
            && self.more == 0
            && self.two_blocks.is_empty()
    }
}

#[derive(Debug, Default)]
pub(super) struct Comparisons {
    own: BTreeMap<DatabasePeer, Own>,
    /// Reads in flight for peers; they outlive their sessions.
    reads: BTreeMap<SessionId, u64>,
    numbers: u64,
}

/// A comparison started by this node.
#[derive(Debug)]
struct Own {
    so_far: Comparison,
    /// A caller requested it, so it is reported even if the replicas are equal.
    asked_for: bool,
    /// The local and the peer's digest at the start.
    digests: Option<BothSides<Digest>>,
    /// A stack of the ranges still to compare.
    left: Vec<Span>,
    step: Step,
    tries: u32,
    /// The last mismatching version vector hashes, and how often they repeated.
    last: Option<BothSides<[u8; 32]>>,
    still: u32,
    /// Start order, for eviction.
    age: u64,
}

#[derive(Debug)]
enum Step {
    /// Sends a request at this time, if the peer is connected.
    Due(Moment),
    /// Awaits the response to this request until the deadline.
    Asked(u64, Moment),
    /// Local rows are being read. Holds the request number, the peer's version vector hash and the last key that its response covers.
    Reading(u64, [u8; 32], Option<crdt::Key>),
}

impl Own {
    fn new(peer: PeerId, age: u64, now: Moment) -> Self {
        let so_far = Comparison {
            peer,
            state: CompareState::Running,
            keys: BTreeMap::new(),
            more: 0,
            two_blocks: BTreeSet::new(),
        };
        let left = vec![Span::default()];
        Self {
            so_far,
            asked_for: false,
            digests: None,
            left,
            step: Step::Due(now),
            tries: 0,
            last: None,
            still: 0,
            age,
        }
    }

    /// Restarts from the first key. Keeps conflicting dots, which comparing rows cannot find.
    fn begin(&mut self, now: Moment) {
        self.so_far.keys = BTreeMap::new();
        self.so_far.more = 0;
        self.so_far.state = CompareState::Running;
        self.left = vec![Span::default()];
        self.step = Step::Due(now);
        self.tries = 0;
        self.still = 0;
    }

    fn runs(&self) -> bool {
        self.so_far.state == CompareState::Running
    }

    fn differs(&mut self, key: crdt::Key, side: Side) {
        if self.so_far.keys.len() < MAX_DIFFERING_KEYS {
            self.so_far.keys.insert(key, side);
        } else {
            self.so_far.more = self.so_far.more.saturating_add(1);
        }
    }

    /// Records a differing part's keys, or queues the part for subdivision.
    fn narrow(&mut self, part: Differing) {
        let Differing {
            span,
            theirs,
            mine,
            keys,
            last,
            digest,
        } = part;
        if theirs > 1 {
            // Keys beyond the limit are only counted.
            let full = self.so_far.keys.len() >= MAX_DIFFERING_KEYS;
            if full {
                // The peer's counts are untrusted.
                self.so_far.more = self.so_far.more.saturating_add(theirs.max(mine));
            } else {
                self.left.push(span);
            }
            return;
        }
        // The peer has at most one key in this part. If it has one, that is the part's last key.
        let there = span.through.filter(|_| theirs == 1);
        let here = mine - u64::from(last.is_some() && there.is_some());
        let mut listed = 0;
        for key in keys.into_iter().filter(|key| there.as_ref() != Some(key)) {
            self.differs(key, Side::Here);
            listed += 1;
        }
        self.so_far.more = self.so_far.more.saturating_add(here - listed);
        if let Some(key) = there.filter(|_| last != Some(digest)) {
            self.differs(
                key,
                if last.is_some() {
                    Side::Both
                } else {
                    Side::There
                },
            );
        }
    }
}

impl Comparisons {
    pub(super) fn wake(&self, sessions: &BTreeMap<PeerId, Peer>) -> Option<Moment> {
        let running = self.own.iter().filter(|(_, own)| own.runs());
        let due = running.filter_map(|(DatabasePeer { database, peer }, own)| match own.step {
            Step::Due(at) => sessions
                .get(peer)?
                .sessions
                .contains_key(database)
                .then_some(at),
            Step::Asked(_, until) => Some(until),
            Step::Reading(..) => None,
        });
        due.min()
    }
}

impl SyncMachine {
    /// Starts finding the keys that differ from a peer's replica; `false` if the peer does not have
    /// the database open. Results appear in [`SyncMachine::comparisons`].
    pub fn compare(&mut self, database: DatabaseId, peer: PeerId) -> (bool, Vec<Output>) {
        let known = self.session_of(&peer, &database).is_some();
        if known {
            let now = self.now;
            self.comparison(DatabasePeer { database, peer }, |own| {
                own.asked_for = true;
                own.begin(now);
            });
            self.compare_tick();
        }
        (known, std::mem::take(&mut self.out))
    }

    /// Automatic and requested comparisons of a database, ordered by peer.
    pub fn comparisons(&self, database: &DatabaseId) -> impl Iterator<Item = &Comparison> + '_ {
        let database = *database;
        self.comparisons
            .own
            .iter()
            .filter(move |(name, _)| name.database == database)
            .map(|(_, own)| &own.so_far)
    }

    /// Handles divergence at equal version vectors, given the local and the peer's digest.
    pub(super) fn disagrees(
        &mut self,
        database: DatabaseId,
        peer: PeerId,
        digests: BothSides<Digest>,
    ) {
        let now = self.now;
        let name = DatabasePeer { database, peer };
        self.comparison(name, |own| {
            let old = own.digests.replace(digests) != Some(digests)
                || own.so_far.state != CompareState::Done;
            if old && !own.runs() {
                own.begin(now);
            }
        });
        self.compare_tick();
    }

    /// Records dots that identify different blocks on this node and the peer.
    pub(super) fn two_blocks(&mut self, database: DatabaseId, peer: PeerId, dots: &[Dot]) {
        self.comparison(DatabasePeer { database, peer }, |own| {
            let room = MAX_TWO_BLOCKS.saturating_sub(own.so_far.two_blocks.len());
            own.so_far.two_blocks.extend(dots.iter().take(room));
        });
        self.compare_tick();
    }

    /// Clears earlier differences, because the replicas are now equal.
    pub(super) fn agrees(&mut self, database: DatabaseId, peer: PeerId) {
        let name = DatabasePeer { database, peer };
        let own = self.comparisons.own.get(&name);
        if own.is_some_and(|own| !own.asked_for && own.so_far.two_blocks.is_empty()) {
            self.comparisons.own.remove(&name);
        }
    }

    /// Applies `change` to the comparison of a database with a peer, starting one if needed. At the limit, evicts the oldest comparison,
    /// finished ones first.
    fn comparison(&mut self, name: DatabasePeer, change: impl FnOnce(&mut Own)) {
        let of = &mut self.comparisons;
        let now = self.now;
        if !of.own.contains_key(&name) && of.own.len() >= MAX_COMPARISONS {
            let oldest = of
                .own
                .iter()
                .min_by_key(|(_, own)| (own.runs(), own.age))
                .map(|(name, _)| *name);
            oldest.map(|name| of.own.remove(&name));
        }
        of.numbers += 1;
        let age = of.numbers;
        change(
            of.own
                .entry(name)
                .or_insert_with(|| Own::new(name.peer, age, now)),
        );
    }

    pub(super) fn comparisons_closed(&mut self, database: &DatabaseId) {
        self.comparisons
            .own
            .retain(|name, _| name.database != *database);
    }

    /// Suspends a comparison until the next session.
    pub(super) fn suspend_comparison(&mut self, database: DatabaseId, peer: PeerId) {
        let name = DatabasePeer { database, peer };
        if let Some(own) = self.comparisons.own.get_mut(&name) {
            own.step = Step::Due(self.now);
        }
    }

    /// Sends the range requests that are due.
    pub(super) fn compare_tick(&mut self) {
        let now = self.now;
        let mut asks = Vec::new();
        for (DatabasePeer { database, peer }, own) in self
            .comparisons
            .own
            .iter_mut()
            .filter(|(_, own)| own.runs())
        {
            let due = match own.step {
                Step::Due(at) | Step::Asked(_, at) => at <= now,
                Step::Reading(..) => false,
            };
            let connected = self
                .peers
                .get(peer)
                .is_some_and(|peer| peer.sessions.contains_key(database));
            if !due || !connected {
                continue;
            }
            let Some(span) = own.left.last().cloned() else {
                own.so_far.state = CompareState::Done;
                continue;
            };
            self.comparisons.numbers += 1;
            let number = self.comparisons.numbers;
            own.step = Step::Asked(number, now + RANGE_PATIENCE);
            asks.push((
                *peer,
                Frame::Ranges(*database, RangeFrame::Ask { number, span }),
            ));
        }
        for (peer, frame) in asks {
            self.send(peer, frame);
        }
    }

    pub(super) fn range_frame(&mut self, from: PeerId, database: DatabaseId, frame: RangeFrame) {
        let Some(session) = self.target(from, database) else {
            return;
        };
        match frame {
            RangeFrame::Ask { number, span } => {
                self.range_asked(session, from, database, number, span);
            }
            RangeFrame::Parts {
                number,
                vv_hash,
                parts,
                through,
            } => {
                // The request may have been abandoned.
                let Some(own) = self.asked(database, from, number) else {
                    return;
                };
                let mut span = own.left.last().cloned().unwrap_or_default();
                let outside = |part: &crate::wire::Part| {
                    Some(&part.through) <= span.after.as_ref()
                        || span
                            .through
                            .as_ref()
                            .is_some_and(|through| part.through > *through)
                };
                let stuck = through.is_some() && (through <= span.after || parts.is_empty());
                if stuck || parts.iter().any(outside) {
                    self.misbehaved(from, Misbehaviour::Range);
                    return;
                }
                own.step = Step::Reading(number, vv_hash, through.clone());
                if through.is_some() {
                    span.through = through;
                }
                let reader = RangeReader::Own(from, number);
                self.out.push(Output::ReadRange {
                    reader,
                    database,
                    task: RangeTask::Check(span, parts),
                });
            }
            RangeFrame::Refused { number, reason } => {
                let now = self.now;
                let Some(own) = self.asked(database, from, number) else {
                    return;
                };
                match reason {
                    RangeRefusal::Busy => own.step = Step::Due(now + Moment::from_secs(1)),
                    RangeRefusal::Unable => own.so_far.state = CompareState::PeerUnable,
                }
            }
        }
    }

    fn asked(&mut self, database: DatabaseId, peer: PeerId, number: u64) -> Option<&mut Own> {
        let name = DatabasePeer { database, peer };
        let own = self.comparisons.own.get_mut(&name)?;
        matches!(own.step, Step::Asked(asked, _) if asked == number && own.runs()).then_some(own)
    }

    fn range_asked(
        &mut self,
        session: SessionId,
        from: PeerId,
        database: DatabaseId,
        number: u64,
        span: Span,
    ) {
        if !self.count_request(session) {
            return;
        }
        let reads = &mut self.comparisons.reads;
        if reads.contains_key(&session) || reads.len() >= MAX_RANGE_READS {
            let reason = RangeRefusal::Busy;
            self.send(
                from,
                Frame::Ranges(database, RangeFrame::Refused { number, reason }),
            );
            self.report(Report::Busy(from, database));
            return;
        }
        reads.insert(session, number);
        let reader = RangeReader::Peer(session, number);
        self.out.push(Output::ReadRange {
            reader,
            database,
            task: RangeTask::Divide(span),
        });
    }

    /// Handles the result of a range read.
    pub(super) fn range_read(
        &mut self,
        reader: RangeReader,
        database: DatabaseId,
        read: Option<RangeRead>,
    ) {
        match reader {
            RangeReader::Peer(session, number) => {
                self.comparisons.reads.remove(&session);
                let Some(peer) = self.sessions.get(&session).map(|session| session.peer) else {
                    return;
                };
                let frame = match read {
                    Some(RangeRead {
                        vv_hash,
                        found: RangeFound::Parts(parts, through),
                    }) => RangeFrame::Parts {
                        number,
                        vv_hash,
                        parts,
                        through,
                    },
                    _ => RangeFrame::Refused {
                        number,
                        reason: RangeRefusal::Unable,
                    },
                };
                self.send(peer, Frame::Ranges(database, frame));
            }
            RangeReader::Own(peer, number) => self.range_checked(database, peer, number, read),
        }
    }

    fn range_checked(
        &mut self,
        database: DatabaseId,
        peer: PeerId,
        number: u64,
        read: Option<RangeRead>,
    ) {
        let now = self.now;
        let Some(own) = self
            .comparisons
            .own
            .get_mut(&DatabasePeer { database, peer })
            .filter(|own| own.runs())
        else {
            return;
        };
        let Step::Reading(asked, theirs, through) = &own.step else {
            return;
        };
        if *asked != number {
            return;
        }
        let theirs = *theirs;
        let through = through.clone();
        let Some(RangeRead {
            vv_hash,
            found: RangeFound::Differing(parts),
        }) = read
        else {
            own.so_far.state = CompareState::Unable;
            return;
        };
        if vv_hash != theirs {
            let wait = Backoff::new(RANGE_RETRY, RANGE_RETRY * 8).after(own.tries);
            own.tries += 1;
            let hashes = BothSides {
                ours: vv_hash,
                theirs,
            };
            own.still = if own.last == Some(hashes) {
                own.still + 1
            } else {
                0
            };
            own.last = Some(hashes);
            own.step = Step::Due(now + wait.max(RANGE_GAP));
            if own.tries >= MAX_RANGE_TRIES || own.still >= MAX_RANGE_STILL {
                own.so_far.state = CompareState::Moving;
            }
            return;
        }
        own.tries = 0;
        own.still = 0;
        if let (Some(span), Some(through)) = (own.left.pop(), through) {
            own.left.push(Span {
                after: Some(through),
                through: span.through,
            });
        }
        // `left` is a stack, so push in reverse to request the first part first.
        for part in parts.into_iter().rev() {
            own.narrow(part);
        }
        own.step = Step::Due(now + RANGE_GAP);
        if own.left.is_empty() {
            own.so_far.state = CompareState::Done;
        }
        // A correct peer never leaves this many ranges.
        if own.left.len() > MAX_RANGES_LEFT {
            self.misbehaved(peer, Misbehaviour::Range);
        }
    }
}
