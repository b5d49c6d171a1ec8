//! Agreed writes on their way from a member to an edge replica.

use bytes::Bytes;
use crdt::ballots::Ballots;
use crdt::limits::MAX_VALUE_BYTES;
use crdt::{Change, Ed25519Signer, Env, Key, LocalOp, LocalWrite, Token, WallTime};

use super::*;
use crate::replication::sync::peer::READS_CHOSEN;

const MEMBER: usize = 0;
const REPLICA: usize = 1;
const PAUSE: Duration = Duration::from_secs(20);

struct Link {
    world: World,
    db: DatabaseId,
}

impl Link {
    fn new() -> Self {
        Self::without(0)
    }

    /// Neither node announces these features.
    fn without(features: u64) -> Self {
        let mut world = World::of(2);
        let db = database("d");
        (0..2).for_each(|n| world.open(n, db));
        world.share_first_block(db);
        let member = world.nodes[MEMBER].id;
        let replica = world.nodes[REPLICA].id;
        world.change_access(REPLICA, |policy| {
            policy.rules.role = LocalRole::Replica;
            policy.rules.peers.insert(member, Access::Member);
        });
        world.change_access(MEMBER, |policy| {
            let access = Access::Replica {
                databases: [db].into(),
                read_only: false,
            };
            policy.rules.peers.insert(replica, access);
        });
        world.connect(MEMBER, REPLICA);
        for node in &mut world.nodes {
            for frame in node.links.values_mut().flatten() {
                if let AnyFrame::Sync(Frame::Hello(hello)) = frame {
                    hello.features &= !features;
                }
            }
        }
        world.pass(PAUSE);
        world.log.clear();
        Self { world, db }
    }

    fn ballots(&self) -> Ballots {
        let store = self.world.nodes[MEMBER].engine.store();
        Ballots::read(self.db, &store.view(&self.db).unwrap()).unwrap()
    }

    /// Starts a term at the member, and proposes a put of this many random bytes. Returns the blocks that store the proposal.
    fn propose(&mut self, len: usize) -> Vec<Block> {
        let signer = Ed25519Signer::from_seed([9; 32]);
        let nonce = self.world.nodes[MEMBER].vv(&self.db).len() as u64;
        let mut random = || nonce;
        let mut env = Env {
            now: WallTime(1),
            signer: &signer,
            random: &mut random,
        };
        let (term, promise) = self.ballots().promise(0, &mut env).unwrap();
        self.world.import(MEMBER, self.db, vec![promise]);
        let value: Vec<u8> = (0..len).map(|_| rand::random()).collect();
        let change = Change::Put {
            value: value.into(),
            expiry: None,
        };
        let write = LocalWrite {
            token: Token(0),
            request: None,
            ops: vec![LocalOp::new(Key::parse("/agreed").unwrap(), change)],
        };
        let proposal = {
            let store = self.world.nodes[MEMBER].engine.store();
            let view = store.view(&self.db).unwrap();
            self.ballots().propose(&term, &[write], &mut env, &view)
        };
        let blocks = proposal.unwrap().unwrap().blocks;
        self.world.import(MEMBER, self.db, blocks.clone());
        blocks
    }

    fn proposed(&self) -> Vec<Block> {
        self.ballots().unfinished().unwrap().1
    }

    fn choose(&mut self) {
        let blocks = self.proposed();
        self.world.import(MEMBER, self.db, blocks);
    }

    /// Waits until the replica has all blocks, and returns the bytes that it has been sent.
    #[track_caller]
    fn sync(&mut self) -> usize {
        self.world.pass(PAUSE);
        self.world.assert_equal(&self.db);
        let received = self.world.log.iter().filter(|it| it.to == REPLICA);
        received.map(|it| it.frame.encode().len()).sum()
    }

    fn references(&self) -> usize {
        let frames = self.world.log.iter().map(|it| &it.frame);
        frames
            .filter(|it| matches!(it, AnyFrame::CatchUp(_, CatchUpFrame::Chosen(_))))
            .count()
    }

    fn send_reference(&mut self, to: usize, dot: Dot) {
        let from = self.world.nodes[1 - to].id;
        let frame = AnyFrame::CatchUp(self.db, CatchUpFrame::Chosen(dot));
        self.world.receive_any(to, from, &frame);
    }

    #[track_caller]
    fn assert_refused(&self, by: usize, expected: &str) {
        let cut = &self.world.nodes[by].cut;
        assert_eq!(cut.len(), 1);
        assert!(cut[0].1.to_string().contains(expected), "{cut:?}");
    }
}

#[test]
fn proposal_arrives_alone_and_its_block_as_a_dot() {
    // The largest value needs a proposal in two parts.
    for len in [10, 10_000, MAX_VALUE_BYTES] {
        let mut link = Link::new();
        link.propose(len);
        link.sync();
        link.world.put(MEMBER, link.db, "/plain", 10);
        link.sync();
        assert_eq!(link.references(), 0);
        link.choose();
        let bytes = link.sync();
        assert!(link.references() > 0);
        assert!(bytes < len + 4_000, "{bytes} bytes for {len}");
    }
}

#[test]
fn replica_that_catches_up_from_the_history_receives_each_value_once() {
    let mut link = Link::new();
    link.world.disconnect(MEMBER, REPLICA);
    for _ in 0..40 {
        link.propose(10_000);
        link.choose();
    }
    link.world.pass(PAUSE);
    link.world.connect(MEMBER, REPLICA);
    let bytes = link.sync();
    assert!(link.references() >= 40);
    // Each write has a term of its own here, which costs about 3 kB.
    assert!(bytes < 40 * 15_000, "{bytes} bytes");
}

#[test]
fn small_block_stays_in_the_frame_of_its_proposal() {
    let mut link = Link::new();
    link.propose(10);
    link.choose();
    link.sync();
    assert_eq!(link.references(), 0);
}

#[test]
fn block_is_sent_whole_if_an_earlier_session_had_its_proposal() {
    let mut link = Link::new();
    link.propose(10_000);
    link.sync();
    link.world.disconnect(MEMBER, REPLICA);
    link.world.connect(MEMBER, REPLICA);
    link.choose();
    link.sync();
    assert_eq!(link.references(), 0);
}

#[test]
fn block_is_sent_whole_without_the_feature() {
    let mut link = Link::without(READS_CHOSEN);
    link.propose(10_000);
    link.sync();
    link.choose();
    link.sync();
    assert_eq!(link.references(), 0);
}

#[test]
fn dot_that_is_not_the_next_proposed_block_ends_the_stream() {
    for (to, is_sent, offset) in [(REPLICA, false, 0), (REPLICA, true, 1), (MEMBER, true, 0)] {
        let mut link = Link::new();
        link.propose(10);
        if is_sent {
            link.sync();
        }
        let mut dot = link.proposed()[0].dot();
        dot.seq += offset;
        link.send_reference(to, dot);
        link.assert_refused(to, "is not the next block");
    }
}

#[test]
fn proposed_block_is_taken_only_once() {
    let mut link = Link::new();
    link.propose(10);
    link.sync();
    let dot = link.proposed()[0].dot();
    link.send_reference(REPLICA, dot);
    assert!(link.world.nodes[REPLICA].cut.is_empty());
    link.send_reference(REPLICA, dot);
    link.assert_refused(REPLICA, "is not the next block");
}

#[test]
fn signature_of_a_block_from_a_proposal_is_checked() {
    let mut link = Link::new();
    let mut proposal = link.propose(10_000)[0].bytes().to_vec();
    // This byte is within the proposed value. The test's driver does not verify the proposal itself.
    proposal[5_000] ^= 1;
    let frame = Frame::Blocks {
        database: link.db,
        blocks: vec![Bytes::from(proposal)],
    };
    let member = link.world.nodes[MEMBER].id;
    link.world.receive(REPLICA, member, &frame);
    let dot = link.proposed()[0].dot();
    link.send_reference(REPLICA, dot);
    link.assert_refused(REPLICA, "signature");
}

#[test]
fn chosen_frame_survives_its_encoding_and_a_cut_one_is_an_error() {
    let dot = Link::new().propose(10)[0].dot();
    let frame = AnyFrame::CatchUp(database("d"), CatchUpFrame::Chosen(dot));
    let bytes = frame.encode();
    for len in 0..bytes.len() {
        assert!(AnyFrame::decode(bytes.slice(..len)).is_err(), "{len}");
    }
    assert_eq!(AnyFrame::decode(bytes), Ok(frame));
}
