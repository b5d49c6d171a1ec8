//! A model of four subscribers that meet in pairs, leave and return. Node 0 counts.

use std::collections::BTreeSet;

use crdt::{Dot, ReplicaId};

use super::*;
use crate::access::groups::StreamNumber;

const EXPIRY: WallTime = WallTime(12);
const NODES: usize = 4;
/// The author of an update that kept the old expiry.
const AUTHOR: usize = 1;
const RENEWAL: Dot = Dot {
    replica: ReplicaId([1; 16]),
    seq: 1,
};
/// The touch by which the author passes the renewal on.
const PASSED_ON: Dot = Dot {
    replica: ReplicaId([2; 16]),
    seq: 1,
};

#[derive(Default, Clone)]
struct Node {
    blocks: VersionVector,
    /// How often each node has left or returned, as far as this one has heard.
    moves: [u8; NODES],
}

struct Model {
    peers: [PeerId; NODES],
    nodes: [Node; NODES],
    visits: Visits,
    now: WallTime,
    /// The mutation: the roster shows only who is subscribed now.
    hides_changes: bool,
}

impl Model {
    fn new(hides_changes: bool) -> Self {
        Self {
            peers: std::array::from_fn(|_| PeerId::random()),
            nodes: Default::default(),
            visits: Visits::default(),
            now: WallTime(0),
            hides_changes,
        }
    }

    fn has_left(&self, viewer: usize, node: usize) -> bool {
        self.nodes[viewer].moves[node] % 2 == 1
    }

    fn sync(&mut self, one: usize, other: usize) {
        let mut both = self.nodes[one].clone();
        both.blocks.merge(&self.nodes[other].blocks);
        both.moves = std::array::from_fn(|at| both.moves[at].max(self.nodes[other].moves[at]));
        if [one, other].contains(&AUTHOR) && both.blocks.covers(&RENEWAL) {
            both.blocks.raise(PASSED_ON.replica, PASSED_ON.seq);
        }
        self.nodes[one] = both.clone();
        self.nodes[other] = both;
    }

    /// The last node leaves through another one, or returns through it.
    fn leave_or_return(&mut self, through: usize) {
        self.nodes[NODES - 1].moves[NODES - 1] += 1;
        self.sync(NODES - 1, through);
    }

    fn visit(&mut self, node: usize) -> WallTime {
        self.sync(0, node);
        let subscribed = (1..NODES).filter(|it| !self.has_left(0, *it));
        let mut roster = Subscribers {
            peers: subscribed.map(|it| self.peers[it]).collect(),
            exchanged: [(self.peers[node], StreamNumber(1))].into(),
            ..Subscribers::default()
        };
        if !self.hides_changes {
            roster.membership[..NODES].copy_from_slice(&self.nodes[0].moves);
        }
        let survey = Survey {
            merged: self.nodes[0].blocks.clone(),
            common: Some(self.nodes[0].blocks.clone()),
            reached: [self.peers[0], self.peers[node]].into(),
            absent: BTreeSet::new(),
        };
        self.visits.follow(&roster);
        self.visits.count(&survey, self.now, &roster)
    }
}

#[test]
fn random_meetings_lose_no_renewal_and_two_rounds_free_the_value() {
    for seed in 1..3_000_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |bound: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            usize::try_from(state >> 40).unwrap() % bound
        };
        let mut model = Model::new(false);
        let mut is_renewed = false;
        for now in 1..40 {
            model.now = WallTime(now);
            let node = 1 + below(NODES - 1);
            match below(6) {
                0 => model.leave_or_return(below(NODES - 1)),
                _ if model.has_left(node, node) => {}
                1 if model.now < EXPIRY && node != AUTHOR => {
                    model.nodes[node].blocks.raise(RENEWAL.replica, RENEWAL.seq);
                    is_renewed = true;
                }
                2 => model.sync(node, 1 + below(NODES - 2)),
                _ => {
                    let is_freed = model.visit(node) >= EXPIRY;
                    let is_lost = is_renewed && !model.nodes[0].blocks.covers(&PASSED_ON);
                    assert!(!(is_freed && is_lost), "seed {seed}");
                }
            }
        }
        (1..NODES).for_each(|node| model.sync(0, node));
        let turns = (1..NODES).chain(1..NODES);
        let released = turns.map(|node| model.visit(node)).max();
        assert!(released >= Some(EXPIRY), "seed {seed}");
    }
}

#[test]
fn node_that_returns_and_leaves_unseen_starts_the_count_again() {
    for hides_changes in [false, true] {
        let mut model = Model::new(hides_changes);
        model.leave_or_return(0);
        model.leave_or_return(2);
        model.nodes[3].blocks.raise(RENEWAL.replica, RENEWAL.seq);
        model.now = EXPIRY;
        model.visit(AUTHOR);
        // Node 2 hears of the departure, but only the author gets the renewal.
        model.leave_or_return(AUTHOR);
        model.nodes[2].moves = model.nodes[3].moves;
        assert_eq!(model.visit(2) >= EXPIRY, hides_changes);
    }
}

/// Three subscribers, of which the first is connected to the counting node.
fn roster() -> Subscribers {
    let peers: BTreeSet<_> = (0..3).map(|_| PeerId::random()).collect();
    Subscribers {
        exchanged: [(*peers.first().unwrap(), StreamNumber(1))].into(),
        peers,
        ..Subscribers::default()
    }
}

fn survey<'a>(reached: impl IntoIterator<Item = &'a PeerId>) -> Survey {
    Survey {
        reached: reached.into_iter().copied().collect(),
        ..Survey::default()
    }
}

#[test]
fn subscriber_behind_another_counts_only_if_all_are_reached() {
    let mut roster = roster();
    let peers = Vec::from_iter(roster.peers.clone());
    let mut visits = Visits::default();
    visits.follow(&roster);
    visits.count(&survey(&peers[..2]), EXPIRY, &roster);
    roster.exchanged = [(peers[2], StreamNumber(2))].into();
    let released = visits.count(&survey(&peers[2..]), EXPIRY, &roster);
    assert_eq!(released, WallTime(0));
    assert_eq!(visits.count(&survey(&peers), EXPIRY, &roster), EXPIRY);
}

#[test]
fn nothing_is_freed_while_a_copy_awaits_a_node_outside_the_roster() {
    let roster = roster();
    let mut visits = Visits::default();
    visits.follow(&roster);
    let mut survey = survey(&roster.peers);
    survey.absent.insert(PeerId::random());
    assert_eq!(visits.count(&survey, EXPIRY, &roster), WallTime(0));
}

#[test]
fn copy_that_has_lost_blocks_starts_the_count_again() {
    let roster = roster();
    let mut visits = Visits::default();
    visits.follow(&roster);
    let mut whole = survey(&roster.peers);
    whole.merged.raise(RENEWAL.replica, RENEWAL.seq);
    whole.common = Some(whole.merged.clone());
    assert_eq!(visits.count(&whole, EXPIRY, &roster), EXPIRY);
    assert_eq!(visits.count(&survey([]), EXPIRY, &roster), WallTime(0));
}
