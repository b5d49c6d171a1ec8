//! Single-decree Paxos on the set of founding members.
//!
//! Every node polls the seeds, and both sides of an exchange send their whole [`Vote`], which serves as prepare, promise, accept
//! and acknowledgement. Only seeds propose and decide, because only they are sure to be heard by all.
//!
//! A quorum has at least the expected number of nodes, including a majority of the seed addresses. Two quorums therefore
//! intersect if the nodes agree on the seeds, or if there are fewer than twice as many nodes as expected.
//!
//! Each vote is stored in `fleet.vote` before it is sent. A seed proposes only after it has tried all other seeds, and never after a member
//! of an existing fleet has responded. The founders then start like a fleet with a configured member list, and admit the remaining nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kvdb_proto::{Multiaddr, PeerId};

use super::{Hello, JoinRefusal, Response, Roster};
use crate::Moment;
use crate::limits::MAX_MEMBERS;
use crate::registry::majority;
use crate::wire::WireError;
use crate::wire::codec::{Field as _, Standard, records};

/// A node that has been silent this long is not counted.
const PRESENCE: Duration = Duration::from_secs(5);
/// A ballot without progress is replaced after a random time between this timeout and twice this timeout.
const BALLOT_TIMEOUT: Duration = Duration::from_secs(2);

/// A Paxos ballot. The default value precedes all real ballots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Ballot {
    round: u32,
    proposer: Option<PeerId>,
}

/// An acceptor's state. It must be on disk before it is sent or acted on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vote {
    promised: Ballot,
    accepted: Ballot,
    /// The accepted value, sorted; empty if there is none.
    founders: Vec<PeerId>,
}

records! {
    Vote [] "a vote" [promised, accepted, founders];
    Ballot [round: "a round", proposer];
}

impl Vote {
    /// The stored form.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Parses the stored form.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(bytes)?)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seed {
    Untried,
    Silent,
    Node(PeerId),
}

/// The size of a group of nodes, relative to a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The nodes in the group.
    pub nodes: usize,
    /// The seed addresses that lead to them.
    pub seeds: usize,
    /// The number of seed addresses that form a majority.
    pub seeds_needed: usize,
}

/// Another node's latest vote, and when it arrived.
#[derive(Debug)]
struct HeardVote {
    vote: Vote,
    at: Moment,
}

/// One node's part in choosing the founders. The caller authenticates all messages.
#[derive(Debug)]
pub struct Election {
    me: PeerId,
    expect: usize,
    vote: Vote,
    changed: Moment,
    timeout: Duration,
    seeds: BTreeMap<Multiaddr, Seed>,
    others: BTreeMap<PeerId, HeardVote>,
    /// The fleet exists or its founders are chosen, so this node proposes nothing more.
    over: bool,
    outcome: Option<Result<Roster, JoinRefusal>>,
}

impl Election {
    /// Resumes from the stored vote. `random` staggers competing proposers.
    pub fn new(me: PeerId, expect: usize, vote: Vote, random: u8, now: Moment) -> Self {
        Self {
            me,
            expect,
            vote,
            changed: now,
            timeout: BALLOT_TIMEOUT + BALLOT_TIMEOUT * u32::from(random) / 256,
            seeds: BTreeMap::new(),
            others: BTreeMap::new(),
            over: false,
            outcome: None,
        }
    }

    /// The state to persist after each call.
    pub fn vote(&self) -> &Vote {
        &self.vote
    }

    /// The members to start with, once this node is a founder or was admitted; or a permanent refusal.
    pub fn outcome(&self) -> Option<&Result<Roster, JoinRefusal>> {
        self.outcome.as_ref()
    }

    /// How close the nodes that are present are to a quorum.
    pub fn progress(&self) -> Progress {
        self.measure(&self.voters(|_| true))
    }

    /// Replaces the resolved seed addresses.
    pub fn set_seeds(&mut self, addresses: &BTreeSet<Multiaddr>) {
        self.seeds.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.seeds.entry(address.clone()).or_insert(Seed::Untried);
        }
    }

    /// The request for a seed.
    pub fn hello(&self, seed: Multiaddr) -> Hello {
        Hello {
            expect: self.expect,
            seed,
            vote: self.vote.clone(),
        }
    }

    /// Responds to another node's request.
    pub fn on_hello(&mut self, from: PeerId, hello: Hello, now: Moment) -> Response {
        if hello.expect != self.expect {
            return Response::Refused(JoinRefusal::WrongSize);
        }
        self.locate(&hello.seed, self.me);
        self.merge(from, hello.vote, now);
        self.advance(now);
        Response::Forming(Box::new(self.vote.clone()))
    }

    /// Handles a seed's response.
    pub fn on_response(&mut self, seed: &Multiaddr, from: PeerId, response: Response, now: Moment) {
        self.locate(seed, from);
        match response {
            Response::Forming(vote) => self.merge(from, *vote, now),
            Response::Member(roster) => self.finish(roster),
            Response::Refused(refusal @ (JoinRefusal::Removed | JoinRefusal::Full)) => {
                self.over = true;
                self.outcome = Some(Err(refusal));
            }
            Response::Refused(JoinRefusal::Unavailable) => self.over = true,
            Response::Refused(_) | Response::Replica(_) => {}
        }
        self.advance(now);
    }

    /// Records that a seed address leads to this node.
    pub fn on_own_address(&mut self, seed: &Multiaddr, now: Moment) {
        self.locate(seed, self.me);
        self.advance(now);
    }

    /// Records that a seed gave no authentic response.
    pub fn on_failure(&mut self, seed: &Multiaddr, now: Moment) {
        if let Some(state @ Seed::Untried) = self.seeds.get_mut(seed) {
            *state = Seed::Silent;
        }
        self.advance(now);
    }

    fn locate(&mut self, seed: &Multiaddr, peer: PeerId) {
        if let Some(state) = self.seeds.get_mut(seed) {
            *state = Seed::Node(peer);
        }
    }

    /// Runs the Paxos acceptor on another node's vote.
    fn merge(&mut self, from: PeerId, vote: Vote, now: Moment) {
        if vote.accepted >= self.vote.promised && vote.accepted > self.vote.accepted {
            self.vote.accepted = vote.accepted;
            self.vote.founders.clone_from(&vote.founders);
            self.changed = now;
        }
        if vote.promised > self.vote.promised {
            self.vote.promised = vote.promised;
            self.changed = now;
        }
        if self.others.len() + 1 < MAX_MEMBERS || self.others.contains_key(&from) {
            self.others.insert(from, HeardVote { vote, at: now });
        }
    }

    /// Runs the Paxos proposer and learner.
    fn advance(&mut self, now: Moment) {
        self.others.retain(|_, heard| now < heard.at + PRESENCE);
        let has_seed = |wanted| self.seeds.values().any(|seed| *seed == wanted);
        // An untried seed may belong to an existing fleet.
        if self.over || has_seed(Seed::Untried) || !has_seed(Seed::Node(self.me)) {
            return;
        }
        let stalled = self.vote.promised.round == 0 || now >= self.changed + self.timeout;
        if stalled && self.is_quorum(&self.voters(|_| true)) {
            self.vote.promised = Ballot {
                round: self.vote.promised.round.saturating_add(1),
                proposer: Some(self.me),
            };
            self.changed = now;
        }
        self.propose(now);
        if !self.vote.founders.is_empty()
            && self.is_quorum(&self.voters(|vote| vote.accepted == self.vote.accepted))
        {
            self.over = true;
            // A node that is not a founder waits until a founder admits it.
            if self.vote.founders.contains(&self.me) {
                let founders = self.vote.founders.iter();
                self.finish(founders.map(|peer| (*peer, Vec::new())).collect());
            }
        }
    }

    fn propose(&mut self, now: Moment) {
        let ballot = self.vote.promised;
        let promises = self.voters(|vote| vote.promised == ballot);
        if ballot.proposer != Some(self.me)
            || self.vote.accepted == ballot
            || !self.is_quorum(&promises)
        {
            return;
        }
        self.vote.founders = match promises.values().max_by_key(|vote| vote.accepted) {
            // An earlier ballot may have chosen this value.
            Some(vote) if !vote.founders.is_empty() => vote.founders.clone(),
            _ => promises.into_keys().collect(),
        };
        self.vote.accepted = ballot;
        self.changed = now;
    }

    fn finish(&mut self, mut roster: Roster) {
        for (address, seed) in &self.seeds {
            if let Seed::Node(peer) = seed
                && let Some(known) = roster.get_mut(peer)
                && !known.contains(address)
            {
                known.insert(0, address.clone());
            }
        }
        self.over = true;
        self.outcome.get_or_insert(Ok(roster));
    }

    fn voters(&self, agrees: impl Fn(&Vote) -> bool) -> BTreeMap<PeerId, &Vote> {
        let others = self.others.iter().map(|(peer, heard)| (*peer, &heard.vote));
        let all = others.chain([(self.me, &self.vote)]);
        all.filter(|(_, vote)| agrees(vote)).collect()
    }

    fn measure(&self, voters: &BTreeMap<PeerId, &Vote>) -> Progress {
        let counts = |seed: &&Seed| matches!(seed, Seed::Node(peer) if voters.contains_key(peer));
        Progress {
            nodes: voters.len(),
            seeds: self.seeds.values().filter(counts).count(),
            seeds_needed: majority(self.seeds.len()),
        }
    }

    fn is_quorum(&self, voters: &BTreeMap<PeerId, &Vote>) -> bool {
        let progress = self.measure(voters);
        progress.nodes >= self.expect && progress.seeds >= progress.seeds_needed
    }
}
