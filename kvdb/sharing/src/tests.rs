//! The model of a group: nodes share, restrict, write, leave and restart in random order, and hear of it in random order.

mod owners;
mod returns;
mod splits;
mod tickets;
mod uses;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{ReplicaId, Signed, Signer, Verifier, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::internal::StreamNumber;
use kvdb_proto::replication::internal::{PeerConnection, PeerCopy, PeerStates};
use sha2::{Digest as _, Sha256, Sha512};

use super::declaration::block_rules;
use super::*;
use crate::codec::Standard;
use crate::testing::{assert_pinned, key, member};
use kvdb_proto::internal::admission::{InvitationId, InvitationSecret};
use kvdb_proto::internal::codec::Field as _;

const NODES: usize = 6;
const DAY: Duration = Duration::from_hours(24);

const ACTIVE: Presence = Presence {
    state: SubscriptionState::Active,
    name: None,
    addresses: Vec::new(),
};

/// Signs with a hash, which is much faster than Ed25519.
struct Fake([u8; 32]);

impl Signer for Fake {
    fn public_key(&self) -> [u8; 32] {
        self.0
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        Sha512::digest([&self.0, message].concat()).into()
    }
}

impl Verifier for Fake {
    fn verify(&mut self, batch: &[Signed]) -> Vec<bool> {
        let is_valid =
            |signed: &Signed| Self(signed.public_key).sign(&signed.message) == signed.signature;
        batch.iter().map(is_valid).collect()
    }
}

struct Node {
    id: PeerId,
    key: [u8; 32],
    group: Option<Group>,
    merged: VersionVector,
}

struct Written {
    author: PeerId,
    /// The author's term by its own roster.
    term: usize,
    needed: VersionVector,
}

/// A ticket that counts its uses. Unlike its issuer's record, this survives a restore.
struct Counted {
    uses: usize,
    admitted: BTreeSet<PeerId>,
}

#[derive(Default)]
struct World {
    nodes: Vec<Node>,
    /// Every block has a writer id of its own.
    blocks: BTreeMap<ReplicaId, Written>,
    /// The blocks that a writer has received before it heard that their author was restricted.
    accepted: VersionVector,
    counted: BTreeMap<InvitationId, Counted>,
    /// When the nodes last reconnected.
    connected_at: Duration,
    now: Duration,
    draws: u64,
}

fn founding(id: GroupId, charter: Charter) -> Founding {
    Founding {
        id,
        name: "notes".parse().unwrap(),
        generation: 0,
        charter,
    }
}

fn terms(right: Right, uses: u32) -> TicketTerms {
    TicketTerms {
        right,
        ttl: DAY,
        uses,
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let node = |number| Node {
            id: member(number),
            key: key(number),
            group: None,
            merged: VersionVector::default(),
        };
        let mut world = Self {
            nodes: (1..).take(NODES).map(node).collect(),
            draws: seed << 32,
            ..Self::default()
        };
        let me = world.id(0);
        world.with(0, |group, host| {
            *group = Some(Group::found(
                me,
                founding([7; 16], Charter::default()),
                host,
            ));
        });
        world
    }

    fn bytes(&mut self) -> [u8; 16] {
        self.draws += 1;
        *Sha256::digest(self.draws.to_be_bytes())
            .first_chunk()
            .unwrap()
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::from(self.bytes()[0]) % limit
    }

    fn id(&self, node: usize) -> PeerId {
        self.nodes[node].id
    }

    fn group(&self, node: usize) -> &Group {
        self.nodes[node].group.as_ref().unwrap()
    }

    /// The right that one node believes another to have, while both have a copy.
    fn right(&self, node: usize, of: usize) -> Option<Right> {
        let group = self.nodes[node].group.as_ref();
        let group =
            group.filter(|group| group.is_subscribed() && group.right() != Right::Removed)?;
        group.roster().subscribers().get(&self.id(of)).copied()
    }

    /// Whether one node lists another as a subscriber, or would if it knew that the other has returned.
    fn should_reach(&self, node: usize, other: usize) -> bool {
        let has_right = self
            .group(node)
            .roster()
            .rights()
            .contains_key(&self.id(other));
        self.right(node, other).is_some() || (has_right && self.right(other, other).is_some())
    }

    fn copy(&self, node: usize) -> LocalCopy {
        let merged = self.nodes[node].merged.clone();
        let authors = merged
            .iter()
            .map(|(id, _)| (id, self.blocks[&id].author))
            .collect();
        LocalCopy { merged, authors }
    }

    /// All nodes are connected. Only a rollback and a departure see sessions.
    fn peers(&self, node: usize) -> PeerStates {
        let connection = PeerConnection {
            since: self.connected_at,
            stream: Some(StreamNumber(1)),
            is_listed: false,
        };
        let others = ALL.into_iter().filter(|it| *it != node);
        PeerStates {
            connections: others.map(|it| (self.id(it), connection)).collect(),
            ..PeerStates::default()
        }
    }

    fn with<T>(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut Option<Group>, &mut Host<'_>) -> T,
    ) -> T {
        let copy = self.copy(node);
        let peers = &self.peers(node);
        let Node { key, group, .. } = &mut self.nodes[node];
        let mut host = Host {
            signer: &Fake(*key),
            verifier: &mut Fake(*key),
            now_ms: self.now.as_secs() * 1_000,
            copy: Some(&copy),
            peers,
        };
        let result = call(group, &mut host);
        if let Some(group) = group {
            group.observe(ACTIVE, &host);
            assert_routine_blocks_change_nothing(group, &mut host);
            for (id, _) in copy
                .merged
                .beyond(&self.accepted)
                .iter()
                .filter(|_| group.is_writer())
            {
                let block = &self.blocks[&id];
                if block.author != group.me && group.roster().term(&block.author) <= block.term {
                    self.accepted.raise(id, 1);
                }
            }
        }
        result
    }

    fn issue(&mut self, node: usize, right: Right) -> Option<Ticket> {
        self.issue_for(node, right, 1)
    }

    fn issue_for(&mut self, node: usize, right: Right, uses: u32) -> Option<Ticket> {
        let secret = InvitationSecret(self.bytes());
        let address = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
        let ticket = self.with(node, |group, host| {
            let tickets = group.as_mut()?.tickets();
            tickets
                .issue(secret, terms(right, uses), &[address], host)
                .ok()
        })?;
        let counted = Counted {
            uses: uses as usize,
            admitted: BTreeSet::new(),
        };
        self.counted.insert(ticket.id(), counted);
        Some(ticket)
    }

    fn issue_as_0_8_0(&mut self, node: usize, right: Right) -> Option<Ticket> {
        let secret = InvitationSecret(self.bytes());
        let address = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
        self.with(node, |group, host| {
            let group = group.as_mut()?;
            group
                .issue_as_0_8_0(secret, terms(right, 1), &[address], host)
                .ok()
        })
    }

    fn ask(&mut self, from: usize, to: usize, request: &Request) -> Response {
        let peer = self.id(from);
        let request = Request::decode(request.encode()).unwrap();
        let response = self.with(to, |group, host| match group {
            Some(group) => group.respond(peer, GroupProtocol::V3, &request, host),
            None => request.refusal(),
        });
        if let Request::Redeem(_, proof) = &request {
            self.check_uses(proof.id, peer, &response);
        }
        Response::decode(response.encode()).unwrap()
    }

    /// A ticket admits no more nodes than it has uses, and counts as used only for further nodes.
    fn check_uses(&mut self, ticket: InvitationId, peer: PeerId, response: &Response) {
        match (self.counted.get_mut(&ticket), response) {
            (Some(counted), Response::Admitted(..)) => {
                counted.admitted.insert(peer);
                assert!(counted.admitted.len() <= counted.uses, "too many nodes");
            }
            (counted, Response::Refused(TicketRefusal::Used)) => {
                let Counted { uses, admitted } = counted.expect("a ticket of 0.8.0 has no limit");
                assert!(admitted.len() == *uses && !admitted.contains(&peer));
            }
            _ => {}
        }
    }

    fn number(&self, peer: &PeerId) -> usize {
        (0..NODES).find(|it| self.id(*it) == *peer).unwrap()
    }

    fn redeem(&mut self, node: usize, ticket: &Ticket) -> Result<(), TicketRefusal> {
        self.redeem_at(node, self.number(&ticket.issuer), ticket)
            .unwrap()
    }

    /// `None` if that writer does not decide.
    fn redeem_at(
        &mut self,
        node: usize,
        writer: usize,
        ticket: &Ticket,
    ) -> Option<Result<(), TicketRefusal>> {
        let me = self.id(node);
        let by = self.id(writer);
        let ticket = &ticket.reveal().parse().unwrap();
        let admission = if let Some(enclosed) =
            TicketAdmission::enclosed(ticket, &me, &mut Fake([0; 32])).ok()?
        {
            enclosed
        } else {
            let named = Redeemer::all(ticket, &me)
                .into_iter()
                .find(|it| it.peer == by)?;
            match self.ask(node, writer, &named.request) {
                Response::Admitted(roster, target) => TicketAdmission { by, roster, target },
                Response::Refused(refusal) => return Some(Err(refusal)),
                _ => return None,
            }
        };
        Some(self.with(node, |group, host| {
            let joined = Group::join(me, ticket, admission, group.as_ref(), host);
            *group = Some(joined.map_err(|_| TicketRefusal::Unknown)?);
            Ok(())
        }))
    }

    fn issue_to(&mut self, node: usize, other: usize, right: Right) -> Option<Ticket> {
        let secret = InvitationSecret(self.bytes());
        let peer = self.id(other);
        self.with(node, |group, host| {
            group
                .as_mut()?
                .tickets()
                .issue_to(peer, None, secret, right, host)
                .ok()
        })
    }

    fn revoke(&mut self, node: usize, text: &str) -> bool {
        self.with(node, |group, host| {
            group
                .as_mut()
                .is_some_and(|group| group.tickets().revoke(text, host).is_ok())
        })
    }

    fn admit(&mut self, issuer: usize, node: usize, right: Right) {
        let ticket = self.issue(issuer, right).unwrap();
        self.redeem(node, &ticket).unwrap();
    }

    fn restrict(&mut self, node: usize, other: usize, right: Right) -> bool {
        let peer = self.id(other);
        self.with(node, |group, host| {
            group
                .as_mut()
                .is_some_and(|group| group.restrict(peer, right, host).is_ok())
        })
    }

    /// Returns whether a request was due.
    fn exchange(&mut self, from: usize, to: usize, is_answered: bool) -> bool {
        let peer = self.id(to);
        let Some(call) = self.nodes[from]
            .group
            .as_ref()
            .and_then(|it| it.request(&peer))
        else {
            return false;
        };
        let response = self.ask(from, to, &call.request);
        if is_answered {
            self.with(from, |group, host| {
                group
                    .as_mut()
                    .unwrap()
                    .responded(peer, &call, response, host);
            });
        }
        true
    }

    fn write(&mut self, node: usize) -> ReplicaId {
        let block = ReplicaId(self.bytes());
        let node = &mut self.nodes[node];
        let term = node
            .group
            .as_ref()
            .map_or(0, |group| group.roster().term(&node.id));
        self.blocks.insert(
            block,
            Written {
                author: node.id,
                term,
                needed: node.merged.clone(),
            },
        );
        node.merged.raise(block, 1);
        block
    }

    fn syncs(&self, a: usize, b: usize) -> bool {
        a != b && self.right(a, b).is_some() && self.right(b, a).is_some()
    }

    /// Replication's half of the rule. Returns whether a block was merged.
    fn sync(&mut self, from: usize, to: usize) -> bool {
        if !self.syncs(from, to) {
            return false;
        }
        let rules = block_rules(self.group(to).roster());
        let offered = self.copy(from);
        let counted = if rules.writers.contains(&self.id(from)) {
            offered.merged
        } else {
            offered.counted(&offered.merged, &rules)
        };
        let new = counted.beyond(&self.nodes[to].merged);
        for (block, _) in new.iter() {
            self.nodes[to].merged.merge(&self.blocks[&block].needed);
            self.nodes[to].merged.raise(block, 1);
        }
        if !new.is_empty() {
            self.with(to, |_, _| ());
        }
        !new.is_empty()
    }

    /// Returns whether a request was due.
    fn exchange_all(&mut self, a: usize, b: usize) -> bool {
        let rounds = (0..8).take_while(|_| self.exchange(a, b, true) | self.exchange(b, a, true));
        rounds.count() > 0
    }

    /// Rights come before data.
    fn meet(&mut self, from: usize, to: usize) {
        self.exchange_all(from, to);
        self.sync(from, to);
    }

    fn sessions(&self, node: usize) -> PeerStates {
        let mut peers = self.peers(node);
        for other in ALL.into_iter().filter(|it| self.syncs(node, *it)) {
            let id = self.id(other);
            let merged = self.nodes[other].merged.clone();
            peers.remembered.insert(id, merged.clone());
            peers.sessions.insert(
                id,
                PeerCopy {
                    durable: merged.clone(),
                    merged,
                    ..PeerCopy::default()
                },
            );
        }
        peers
    }

    fn roll_back(&mut self, node: usize) -> bool {
        let peers = &self.sessions(node);
        let due = (0..2).find_map(|_| {
            self.now += Duration::from_secs(3);
            let now = self.now;
            self.with(node, |group, host| {
                let verifier = &mut *host.verifier;
                group.as_mut()?.rollback(
                    &Host {
                        verifier,
                        peers,
                        ..*host
                    },
                    now,
                )
            })
        });
        let Some(plan) = due else { return false };
        self.nodes[node].merged = plan.accepted;
        self.with(node, |group, _| group.as_mut().unwrap().end_rollback());
        true
    }

    fn leave(&mut self, node: usize) {
        let copy = self.copy(node);
        let peers = &self.sessions(node);
        let Node { group, merged, .. } = &mut self.nodes[node];
        let view = SubscriptionView {
            group: group.as_ref(),
            copy: Some(&copy),
            peers,
            is_paused: false,
        };
        if view.unsent() == 0 {
            let kept = std::mem::take(merged);
            self.with(node, |group, host| {
                group.as_mut().map(|it| it.leave(&kept, host))
            });
        }
    }

    fn step(&mut self, tickets: &mut Vec<Ticket>) {
        let a = self.below(NODES);
        let right = [Right::Write, Right::Write, Right::Read][self.below(3)];
        let b = (a + 1 + self.below(NODES - 1)) % NODES;
        match self.below(35) {
            0 | 1 => tickets.extend(self.issue_as_0_8_0(a, right)),
            2 => tickets.extend(self.issue(a, right)),
            3 => tickets.extend(self.issue_for(a, right, 2)),
            4..9 => {
                if let Some(ticket) = tickets.last().filter(|it| it.issuer != self.id(a)) {
                    let issuer = self.number(&ticket.issuer);
                    _ = self
                        .redeem_at(a, b, ticket)
                        .or_else(|| self.redeem_at(a, issuer, ticket));
                }
            }
            9 => _ = self.restrict(a, b, Right::Read),
            10 => _ = self.restrict(a, b, Right::Removed),
            11..15 if self.writers().contains(&a) => _ = self.write(a),
            15..19 => self.meet(a, b),
            19 => _ = self.roll_back(a),
            20 => self.leave(a),
            21 | 22 => self.with(a, |group, _| _ = group.as_mut().map(Group::resume)),
            23 => {
                let me = self.id(a);
                self.with(a, |group, _| {
                    *group = group
                        .take()
                        .map(|group| Group::decode(me, group.encode()).unwrap());
                });
            }
            32 => {
                _ = tickets
                    .last()
                    .map(|ticket| self.revoke(a, &ticket.reveal()));
            }
            33 => {
                if let Some(ticket) = self.issue_to(a, b, right) {
                    _ = self.redeem(b, &ticket);
                    tickets.insert(0, ticket);
                }
            }
            // A ticket for one node may be used again at any time.
            34 => _ = tickets.iter().find_map(|it| self.redeem_at(a, a, it)),
            draw => _ = self.exchange(a, b, draw != 24),
        }
    }

    /// Connects the nodes until nothing more happens.
    fn settle(&mut self, nodes: &[usize]) {
        for _ in 0..2 {
            self.run(nodes);
            // A guest is disconnected after a while, and asks again.
            self.connected_at += DAY;
            for &node in nodes {
                self.with(node, |_, _| ());
            }
        }
        self.run(nodes);
    }

    /// Lets every node begin its next search for the nodes that have left.
    fn search_again(&mut self) {
        self.now += Duration::from_millis(search::ROUND_INTERVAL_MS);
        self.connected_at += DAY;
        for node in ALL {
            self.with(node, |_, _| ());
        }
    }

    fn describe(&self) -> String {
        let number = |peer: PeerId| self.number(&peer);
        let change = |change: &super::roster::Change| {
            format!(
                "{}:{:?}.{}.{} by {}",
                number(change.peer),
                change.right,
                change.admission,
                change.step,
                number(change.by)
            )
        };
        let line = |node: &Node| {
            let group = node.group.as_ref()?;
            let changes: Vec<_> = group.roster().changes.iter().map(change).collect();
            let present: Vec<_> = group
                .roster()
                .subscribers()
                .into_keys()
                .map(number)
                .collect();
            Some(format!(
                "{} {present:?} {} blocks {changes:?}\n",
                number(node.id),
                node.merged.len()
            ))
        };
        self.nodes.iter().filter_map(line).collect()
    }

    fn run(&mut self, nodes: &[usize]) {
        for _ in 0..100 {
            let mut is_busy = false;
            for group in self.nodes.iter_mut().filter_map(|it| it.group.as_mut()) {
                while group.forward(self.now) {
                    self.now += Duration::from_secs(1);
                }
            }
            for (&a, &b) in nodes.iter().flat_map(|a| nodes.iter().map(move |b| (a, b))) {
                // A removed node dials nobody, and is only told of its removal if it connects.
                let wants = |from: usize, to| {
                    self.nodes[from]
                        .group
                        .as_ref()
                        .is_some_and(|group| group.wanted_peers().contains_key(&self.id(to)))
                };
                if wants(a, b) || wants(b, a) {
                    is_busy |= self.exchange_all(a, b) | self.sync(a, b);
                }
            }
            if !is_busy && !nodes.iter().any(|it| self.roll_back(*it)) {
                return;
            }
        }
        panic!("the group never rests");
    }

    fn writers(&self) -> Vec<usize> {
        let nodes = 0..NODES;
        nodes
            .filter(|node| self.right(*node, *node).is_some() && self.group(*node).is_writer())
            .collect()
    }
}

const ALL: [usize; NODES] = [0, 1, 2, 3, 4, 5];

#[test]
fn subscribers_converge_whatever_they_heard_first() {
    let seeds = std::env::var("TIMES").map_or(1, |times| times.parse().unwrap()) * 40;
    let mut compared = 0;
    let mut refused = 0;
    for seed in 0..seeds {
        let mut world = World::new(seed);
        let mut tickets = Vec::new();
        (0..150).for_each(|_| world.step(&mut tickets));
        world.settle(&ALL);
        world.search_again();
        world.settle(&ALL);
        let writers = world.writers();
        for &writer in &writers {
            for (id, _) in world.nodes[writer].merged.beyond(&world.accepted).iter() {
                let block = &world.blocks[&id];
                let term = world.group(writer).roster().term(&block.author);
                assert!(
                    term <= block.term,
                    "seed {seed}: a refused block has reached {writer}\n{}",
                    world.describe()
                );
            }
        }
        let is_refused = |node: usize| {
            ALL.iter()
                .any(|peer| world.group(node).is_refused_by(&world.id(*peer)))
        };
        // A node that only a former writer has admitted is refused by the others.
        for &writer in writers.iter().filter(|it| !is_refused(**it)) {
            for other in ALL.into_iter().filter(|it| world.should_reach(writer, *it)) {
                let context = || {
                    format!(
                        "seed {seed}, nodes {writer} and {other}\n{}",
                        world.describe()
                    )
                };
                let ours = world.group(writer).roster();
                let theirs = world.group(other).roster();
                if theirs.right(&world.id(writer)) == Some(Right::Write) {
                    assert!(ours.rights() == theirs.rights(), "{}", context());
                    assert!(
                        world.nodes[writer].merged == world.nodes[other].merged,
                        "{}",
                        context()
                    );
                    assert!(
                        ours.extension.revocations == theirs.extension.revocations,
                        "{}",
                        context()
                    );
                    compared += u64::from(other != writer);
                } else {
                    // Writers that restrict each other split the group, unless a third writer is left that both sides accept.
                    let accepts = |node, peer| world.right(node, peer) == Some(Right::Write);
                    let is_common =
                        |third: &usize| accepts(writer, *third) && accepts(other, *third);
                    assert!(!writers.iter().any(is_common), "{}", context());
                }
            }
        }
        // Every other node now writes, and hands that to every reader.
        let Some(&writer) = writers.first() else {
            continue;
        };
        let others = ALL.into_iter().filter(|node| {
            world.group(writer).roster().right(&world.id(*node)) != Some(Right::Write)
        });
        let others = others.collect::<Vec<_>>();
        let blocks = others.iter().map(|it| world.write(*it)).collect::<Vec<_>>();
        for (&from, &to) in others
            .iter()
            .flat_map(|a| others.iter().map(move |b| (a, b)))
        {
            let merged = world.nodes[from].merged.clone();
            world.nodes[to].merged.merge(&merged);
            world.with(to, |_, _| ());
        }
        world.settle(&ALL);
        assert!(
            blocks
                .iter()
                .all(|it| world.nodes[writer].merged.get(it) == 0),
            "seed {seed}"
        );
        refused += blocks.len() as u64;
    }
    assert!(compared > seeds && refused > seeds, "{compared}, {refused}");
}

#[test]
fn node_is_admitted_by_a_subscriber_that_missed_its_issuer() {
    let mut world = World::new(0);
    world.admit(0, 1, Right::Write);
    world.admit(0, 2, Right::Write);
    world.admit(2, 3, Right::Read);
    let block = world.write(2);
    world.settle(&[0, 2, 3]);
    assert!(world.restrict(2, 0, Right::Removed));
    world.settle(&[2, 3]);
    world.settle(&[1, 3]);
    assert_eq!(
        world.group(1).roster().rights(),
        world.group(3).roster().rights()
    );
    assert_eq!(
        (world.right(1, 0), world.nodes[1].merged.get(&block)),
        (None, 1)
    );
}

#[test]
fn reader_discards_a_write_only_once_every_writer_has_refused_it() {
    let mut world = group_of_four();
    let kept = world.write(2);
    let lost = {
        world.sync(2, 1);
        world.write(2)
    };
    while world.sync(2, 3) {}
    assert!(world.restrict(0, 2, Right::Read));
    // Node 1 is away, and might have both.
    let away = world.nodes[1].group.take();
    world.settle(&[0, 2, 3]);
    assert_eq!(world.nodes[3].merged.len(), 2);
    world.nodes[1].group = away;
    (0..2).for_each(|_| _ = world.exchange(1, 0, true));
    world.settle(&ALL);
    for node in &world.nodes[..4] {
        assert_eq!((node.merged.get(&kept), node.merged.get(&lost)), (1, 0));
    }
}

/// Writers 0 to 2, and reader 3.
fn group_of_four() -> World {
    let mut world = World::new(0);
    for (node, right) in [(1, Right::Write), (2, Right::Write), (3, Right::Read)] {
        world.admit(0, node, right);
    }
    world.settle(&ALL);
    world
}

#[test]
fn removal_by_a_restored_writer_is_not_the_one_that_was_lifted() {
    let mut world = group_of_four();
    let backup = world.nodes[0].group.clone();
    assert!(world.restrict(0, 2, Right::Removed));
    world.admit(0, 2, Right::Write);
    world.settle(&ALL);
    assert_eq!(world.right(1, 2), Some(Right::Write));
    world.nodes[0].group = backup;
    assert!(world.restrict(0, 2, Right::Removed));
    world.settle(&ALL);
    assert_eq!((world.right(0, 2), world.right(1, 2)), (None, None));
}

#[test]
fn removed_node_cannot_return_by_omitting_a_basis() {
    let mut world = group_of_four();
    assert!(world.restrict(0, 2, Right::Removed) && world.restrict(1, 2, Right::Removed));
    world.admit(0, 2, Right::Write);
    let mut stripped = world.group(2).roster().clone();
    stripped.extension.bases.clear();
    world.ask(2, 1, &Request::Merge([7; 16], stripped));
    assert_eq!(world.right(1, 2), None);
}

#[test]
fn readmission_does_not_bring_in_what_the_node_did_to_the_roster() {
    let mut world = group_of_four();
    assert!(world.restrict(0, 2, Right::Removed) && world.restrict(2, 1, Right::Removed));
    world.meet(2, 3);
    world.admit(0, 2, Right::Write);
    world.meet(0, 1);
    world.settle(&ALL);
    assert!(
        (0..4).all(|node| world.right(node, 1) == Some(Right::Write)),
        "{}",
        world.describe()
    );
}

#[test]
fn refused_removal_is_reported_until_a_writer_decides() {
    for keeps in [false, true] {
        let mut world = group_of_four();
        assert!(world.restrict(0, 2, Right::Removed) && world.restrict(1, 0, Right::Removed));
        world.meet(0, 3);
        world.settle(&[1, 2, 3]);
        let disputed = |world: &World| {
            let group = Group::decode(world.id(1), world.group(1).encode()).unwrap();
            group
                .record
                .disputes
                .open(group.roster())
                .map(|it| world.number(&it.peer))
                .collect::<Vec<_>>()
        };
        assert_eq!(disputed(&world), [2]);
        assert!(if keeps {
            world.issue_to(1, 2, Right::Write).is_some()
        } else {
            world.restrict(1, 2, Right::Removed)
        });
        world.settle(&ALL);
        assert_eq!(
            (disputed(&world).len(), world.right(3, 2).is_some()),
            (0, keeps)
        );
    }
}

#[test]
fn ticket_names_no_relay_of_another_group() {
    let mut world = group_of_four();
    let addresses = [1, 5].map(|relay| {
        format!("/ip4/10.0.0.1/tcp/1/p2p/{}/p2p-circuit", world.id(relay))
            .parse()
            .unwrap()
    });
    let ticket = world.with(0, |group, host| {
        group.as_mut().unwrap().tickets().issue(
            InvitationSecret([1; 16]),
            terms(Right::Read, 1),
            &addresses,
            host,
        )
    });
    assert_eq!(ticket.unwrap().addresses, addresses[..1]);
}

#[test]
fn ticket_expires_and_a_restriction_anywhere_voids_it() {
    let mut world = World::new(0);
    let first = world.issue_for(0, Right::Write, 3).unwrap();
    for node in [1, 2] {
        world.redeem(node, &first).unwrap();
    }
    world.settle(&ALL);
    assert!(world.restrict(1, 2, Right::Removed));
    world.settle(&ALL);
    assert_eq!(world.group(2).right(), Right::Removed);
    for node in [2, 3] {
        assert_eq!(world.redeem(node, &first), Err(TicketRefusal::Unknown));
    }
    let mut second = world.issue_for(0, Right::Read, 2).unwrap();
    world.redeem(2, &second).unwrap();
    assert!(world.issue(2, Right::Read).is_none() && !world.restrict(2, 1, Right::Removed));
    world.now += DAY;
    assert_eq!(world.redeem(3, &second), Err(TicketRefusal::Expired));
    second.secret.0[0] ^= 1;
    assert_eq!(world.redeem(3, &second), Err(TicketRefusal::Unknown));
}

#[test]
fn stranger_learns_nothing_and_cannot_forge_an_admission() {
    let mut world = World::new(0);
    let founder = world.id(0);
    let stranger = world.id(5);
    let mut roster = world.group(0).roster().clone();
    let mut by_itself = roster.clone();
    world.with(5, |_, host| {
        roster.set_right(&[7; 16], founder, stranger, Right::Write, host);
        by_itself.set_right(&[7; 16], stranger, stranger, Right::Write, host);
    });
    for roster in [roster, by_itself] {
        assert_eq!(
            world.ask(5, 0, &Request::Merge([7; 16], roster)),
            Response::Unknown
        );
    }
    assert_eq!(
        world
            .group(0)
            .roster()
            .rights()
            .into_keys()
            .collect::<BTreeSet<_>>(),
        [founder].into()
    );
}

#[test]
fn ticket_and_record_keep_their_bytes() {
    let mut world = World::new(0);
    let ticket = world.issue_as_0_8_0(0, Right::Read).unwrap();
    let text = ticket.reveal();
    assert_eq!(
        format!(" {}\n{} ", &text[..40], &text[40..]).parse(),
        Ok(ticket.clone())
    );
    assert_eq!(
        text[..text.len() - 1].parse::<Ticket>(),
        Err(GroupError::Ticket)
    );
    assert!(
        Ticket::resembles(&text[..20])
            && !format!("{ticket:?}").contains(&format!("{:?}", ticket.secret.0))
    );
    let request = Redeemer::all(&ticket, &world.id(1)).remove(0).request;
    let peer = world.id(1);
    let current = world.ask(1, 0, &request).encode();
    let released = world.with(0, |group, host| {
        group
            .as_mut()
            .unwrap()
            .respond(peer, GroupProtocol::V1, &request, host)
    });
    let mut record = record::Record::decode(&world.id(0), world.group(0).encode()).unwrap();
    record.version = 1;
    let messages = [
        request.encode(),
        released.encode(),
        Standard.encode(&record),
        text.into(),
    ];
    assert!(messages[..3].iter().all(|it| read_any(it) == 1));
    assert_pinned(&messages, "ffc1e5ab93d07c49");
    let messages = [current, released_record(world.group(0))];
    assert!(messages.iter().all(|it| read_any(it) == 1));
    // Without their empty revocations and disputes, both still decode.
    let shorten = |bytes: &bytes::Bytes, by: usize| bytes.slice(..bytes.len() - by);
    let messages = [shorten(&messages[0], 1), shorten(&messages[1], 2)];
    assert!(messages.iter().all(|it| read_any(it) == 1));
    assert_pinned(&messages, "62547ca9c8add66b");
}

/// A founder's record in version 2, which lacks the nine bytes from the default charter on. Version 3 lacks the last five of those.
fn released_record(group: &Group) -> bytes::Bytes {
    let mut group = group.clone();
    for ticket in &mut group.record.tickets {
        ticket.uses = None;
    }
    let current = group.encode();
    let [4, fields @ .., 0x40, 0, 0x80, 0x80, 0x80, 0x80, 0, 1, 0] = &current[..] else {
        panic!("not a founder's record: {current:x?}");
    };
    let released = bytes::Bytes::from([&[2], fields].concat());
    let version_3 = [&[3], fields, &[0x40, 0, 0x80, 0x80]].concat();
    for bytes in [released.clone(), version_3.into()] {
        assert!(Group::decode(group.me, bytes).unwrap().is_stored_as(&group));
    }
    released
}

fn assert_routine_blocks_change_nothing(group: &Group, host: &mut Host<'_>) {
    let mut copy = host.copy.unwrap().clone();
    let routine = group.routine_blocks(&copy);
    if !routine.dominates(&copy.merged) {
        return;
    }
    copy.merged = routine;
    let mut later = group.clone();
    let verifier = &mut *host.verifier;
    later.observe(
        ACTIVE,
        &Host {
            copy: Some(&copy),
            verifier,
            ..*host
        },
    );
    assert_eq!(later.record, group.record);
    assert_eq!(later.wanted_blocks(), group.wanted_blocks());
}
