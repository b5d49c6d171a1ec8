//! Admission control for new writers and unmergeable blocks.

use crdt::{Author, Change, Draft, Ed25519Signer, Key, Op, Signer as _, Stamp};

use super::hostile::{against, hello};
use super::*;
use crate::limits::replication::{
    MAX_CREDIT_DELAY, MAX_STRANGE_ENTRIES, MAX_WRITERS_LET_IN, NEW_WRITERS_PER_PEER,
    NEW_WRITERS_PER_PEER_PER_SECOND, UNREADY_BYTES_PER_PEER,
};

/// A block of the writer with this nonce, whose parents are whatever was before.
fn block(nonce: u64, seq: u64, len: usize) -> Block {
    let signer = Ed25519Signer::from_seed([77; 32]);
    let author = Author {
        public_key: signer.public_key(),
        nonce,
    };
    let change = Change::Put {
        value: vec![b'v'; len].into(),
        expiry: None,
    };
    let op = Op {
        key: Key::parse("/k").unwrap(),
        change,
        superseded: Vec::new(),
        kept: Vec::new(),
    };
    let database = database("d");
    let stamp = Stamp(seq);
    let draft = Draft {
        database,
        author,
        seq,
        stamp,
        parents: Vec::new(),
        ops: vec![op],
        answers: Vec::new(),
    };
    Block::seal(draft, &signer).unwrap()
}

/// A node that a peer speaks to: the peer's frames go in, and what the node has to do is done.
struct Fixture {
    world: World,
    peer: PeerId,
}

impl Fixture {
    fn new() -> Self {
        let mut world = against(vec![hello(), Frame::Open(database("d"))]);
        let peer = world.nodes[1].id;
        while world.step() {}
        Self { world, peer }
    }

    fn blocks(&mut self, blocks: &[Block]) {
        let blocks = blocks.iter().map(|block| block.bytes().clone()).collect();
        self.world.receive(
            0,
            self.peer,
            &Frame::Blocks {
                database: database("d"),
                blocks,
            },
        );
        while self.world.step() {}
        assert_eq!(self.world.nodes[0].cut, []);
    }

    fn writers(&self) -> u64 {
        self.world.nodes[0]
            .engine
            .replica(&database("d"))
            .vv()
            .len() as u64
    }

    fn session(&self) -> &Session {
        self.world.nodes[0]
            .machine
            .session_of(&self.peer, &database("d"))
            .unwrap()
    }

    fn deferred(&self) -> bool {
        self.world.nodes[0]
            .reports
            .iter()
            .any(|report| matches!(report, Report::WritersPutOff(..)))
    }
}

#[test]
fn new_writers_beyond_the_burst_are_deferred() {
    let mut fixture = Fixture::new();
    let own = fixture.writers();
    let all = NEW_WRITERS_PER_PEER;
    let more = 100;
    for nonces in (0..all).collect::<Vec<_>>().chunks(500) {
        fixture.blocks(
            &nonces
                .iter()
                .map(|nonce| block(*nonce, 1, 1))
                .collect::<Vec<_>>(),
        );
    }
    assert_eq!((fixture.writers() - own, fixture.deferred()), (all, false));
    let rest: Vec<Block> = (all..all + more).map(|nonce| block(nonce, 1, 1)).collect();
    fixture.blocks(&rest);
    assert_eq!((fixture.writers() - own, fixture.deferred()), (all, true));
    let session = fixture.session();
    let now = fixture.world.now;
    assert!(
        !session.is_synced() && session.round.due.is_some(),
        "what was put off is asked for again"
    );
    assert_eq!(
        session.receiver.consumed, session.receiver.received,
        "and the credit for it comes back"
    );
    // A writer that is known already writes on.
    fixture.blocks(&[block(3, 2, 1)]);
    assert_eq!(
        fixture.session().receiver.consumed,
        fixture.session().receiver.received
    );
    assert!(fixture.world.nodes[0].machine.locals()[&database("d")].covers(&block(3, 2, 1).dot()));
    // With time some of the others come in, as often as they are sent.
    fixture.world.now = now + Duration::from_secs(5);
    fixture.blocks(&rest);
    assert_eq!(
        fixture.writers() - own,
        all + 5 * NEW_WRITERS_PER_PEER_PER_SECOND
    );
    // Whom this node was told to connect to may bring any number.
    let peer = fixture.peer;
    fixture.world.nodes[0].machine.trust(peer);
    fixture.blocks(&rest);
    assert_eq!(fixture.writers() - own, all + more);
}

#[test]
fn oldest_admitted_writer_is_evicted_at_the_limit() {
    let mut fixture = Fixture::new();
    let peer = fixture.peer;
    let now = fixture.world.now;
    let machine = &mut fixture.world.nodes[0].machine;
    // Or what one peer may bring would end first.
    machine.trust(peer);
    let mut lets_in = |writer: usize, seq| {
        let replica = ReplicaId((writer as u128 + 1).to_be_bytes());
        machine.lets_in(peer, database("d"), &Dot { replica, seq }, now)
    };
    assert!((0..MAX_WRITERS_LET_IN).all(|writer| lets_in(writer, 1)));
    assert!(
        (0..MAX_WRITERS_LET_IN).all(|writer| lets_in(writer, 2)),
        "what follows a first block may come at once"
    );
    assert!(lets_in(MAX_WRITERS_LET_IN, 1) && lets_in(MAX_WRITERS_LET_IN, 2));
    assert!(
        !lets_in(0, 2) && lets_in(1, 2),
        "only the first is forgotten"
    );
    // It is no worse off than one that nobody has heard of.
    assert!(lets_in(0, 1) && lets_in(0, 2) && !lets_in(1, 2));
}

#[test]
fn a_later_block_of_an_unknown_writer_does_not_fill_the_pool() {
    let mut fixture = Fixture::new();
    fixture.blocks(&(2..500).map(|seq| block(1, seq, 10)).collect::<Vec<_>>());
    assert_eq!(
        fixture.world.nodes[0]
            .engine
            .replica(&database("d"))
            .pending(),
        (0, 0)
    );
    assert!(!fixture.session().is_synced());
    // In order it is merged, in one frame or in several.
    fixture.blocks(&[block(1, 1, 10), block(1, 2, 10)]);
    fixture.blocks(&[block(1, 3, 10)]);
    assert!(fixture.world.nodes[0].machine.locals()[&database("d")].covers(&block(1, 3, 10).dot()));
}

#[test]
fn session_becomes_synced_under_continuous_writes() {
    let mut fixture = Fixture::new();
    let replica = block(1, 1, 10).dot().replica;
    let list = |seq| Frame::HaveList {
        database: database("d"),
        entries: vec![HaveEntry {
            replica,
            seq,
            floor: 0,
        }],
        last: true,
    };
    for first in [1, 11, 21] {
        // Each comparison finds the peer ahead.
        fixture.world.receive(0, fixture.peer, &list(first + 9));
        for seq in first..first + 9 {
            fixture.blocks(&[block(1, seq, 10)]);
            assert!(!fixture.session().is_synced(), "{seq}");
        }
        fixture.blocks(&[block(1, first + 9, 10)]);
        assert!(fixture.session().is_synced());
    }
    // What is known not to be whole is never taken for all.
    fixture.blocks(&[block(1, 32, 10)]);
    assert!(!fixture.session().is_synced());
    fixture.blocks(&[block(1, 31, 10)]);
    assert!(
        !fixture.session().is_synced(),
        "before they are compared again"
    );
}

#[test]
fn oversized_version_vectors_are_truncated_without_ending_sync() {
    let db = database("d");
    let entry = |part: usize, n: usize| {
        ReplicaId(((part * MAX_FRAME_ENTRIES + n + 1) as u128).to_be_bytes())
    };
    let parts = 0..200_usize;
    let ack = |part| {
        let durable = (0..MAX_FRAME_ENTRIES)
            .map(|n| (entry(part, n), 1))
            .collect();
        Frame::Ack {
            database: db,
            consumed: 0,
            durable,
        }
    };
    let list = |part| {
        let entries = (0..MAX_FRAME_ENTRIES)
            .map(|n| HaveEntry {
                replica: entry(part, n),
                seq: 1,
                floor: 0,
            })
            .collect();
        Frame::HaveList {
            database: db,
            entries,
            last: part == 199,
        }
    };
    let frames = [hello(), Frame::Open(db)]
        .into_iter()
        .chain(parts.clone().map(list))
        .chain(parts.map(ack))
        .collect();
    let world = against(frames);
    assert_eq!(world.nodes[0].cut, []);
    let other = world.nodes[1].id;
    let session = world.nodes[0].machine.session_of(&other, &db).unwrap();
    let most = 1 + MAX_STRANGE_ENTRIES;
    // What it acknowledges it has.
    assert!(
        session.sender.assumed.len() <= 2 * most && session.durable.entries.len() <= most,
        "{}",
        session.sender.assumed.len()
    );
    assert!(
        session.durable.truncated && !session.is_synced(),
        "that there is more is remembered"
    );
}

#[test]
fn unknown_block_writers_are_bounded() {
    let mut fixture = Fixture::new();
    // Not the first block of any of them, so that none becomes known.
    for nonces in (0..MAX_STRANGE_ENTRIES as u64 + 500)
        .collect::<Vec<_>>()
        .chunks(500)
    {
        fixture.blocks(
            &nonces
                .iter()
                .map(|nonce| block(*nonce, 2, 1))
                .collect::<Vec<_>>(),
        );
        fixture.world.pass(MAX_CREDIT_DELAY);
    }
    assert_eq!(
        fixture.session().sender.assumed.len(),
        1 + MAX_STRANGE_ENTRIES
    );
}

#[test]
fn truncated_acknowledgements_are_resent_once_writers_are_known() {
    let db = database("d");
    let many: Vec<Block> = (0..MAX_STRANGE_ENTRIES as u64 + 500)
        .map(|nonce| block(nonce, 1, 1))
        .collect();
    for is_newcomer in [false, true] {
        let mut world = World::of(2);
        (0..2).for_each(|n| world.open(n, db));
        if !is_newcomer {
            world.share_first_block(db);
        }
        for blocks in many.chunks(500) {
            world.import(0, db, blocks.to_vec());
        }
        while world.step() {}
        world.connect(0, 1);
        world.settle();
        world.assert_equal(&db);
        assert_eq!(world.nodes[1].begun > 0, is_newcomer);
        let known = world.nodes[1].machine.durable(&peer(1), &db).unwrap();
        assert!(
            many.iter().all(|block| known.covers(&block.dot())),
            "{} of {}",
            known.len(),
            many.len()
        );
    }
}

#[test]
fn credit_for_unmergeable_blocks_is_delayed() {
    let mut fixture = Fixture::new();
    fixture.blocks(&[block(1, 1, 1)]);
    let mut sent = 0;
    let mut seq = 3;
    while fixture.session().receiver.withheld_until.is_none() {
        let orphan = block(1, seq, 60_000);
        assert!(
            sent <= UNREADY_BYTES_PER_PEER + 60_500,
            "{sent} bytes came for nothing, and nothing is late"
        );
        fixture.blocks(std::slice::from_ref(&orphan));
        sent += orphan.bytes().len() as u64;
        seq += 1;
    }
    assert!(sent > UNREADY_BYTES_PER_PEER, "{sent}");
    let before = fixture.session().receiver.acked;
    assert!(before < fixture.session().receiver.received);
    let wake = fixture.world.nodes[0].machine.wake().unwrap();
    assert!(wake <= fixture.world.now + MAX_CREDIT_DELAY);
    fixture.world.pass(MAX_CREDIT_DELAY);
    assert_eq!(
        fixture.session().receiver.acked,
        fixture.session().receiver.received,
        "late, but not lost"
    );
    // Who does not wait for it breaks the protocol.
    while fixture.session().receiver.withheld_until.is_none() {
        fixture.blocks(&[block(1, seq, 60_000)]);
        seq += 1;
    }
    for _ in 0..5 {
        let more = Frame::Blocks {
            database: database("d"),
            blocks: vec![block(1, seq, 60_000).bytes().clone()],
        };
        fixture.world.receive(0, fixture.peer, &more);
        while fixture.world.step() {}
        seq += 1;
    }
    assert!(matches!(
        fixture.world.nodes[0].cut[..],
        [(_, DisconnectReason::Misbehaved(Misbehaviour::Credit))]
    ));
}

#[test]
fn a_database_that_cannot_be_merged_into_stops_no_other() {
    let mut world = World::of(2);
    let damaged = database("damaged");
    let whole = database("whole");
    for db in [damaged, whole] {
        (0..2).for_each(|n| world.open(n, db));
        (0..100).for_each(|i| world.put(0, db, &format!("/k{i}"), 10_000));
        while world.step() {}
        world.make_early(db);
    }
    world.nodes[1].engine.corrupt = Some(damaged);
    world.connect(0, 1);
    world.pass(MAX_CREDIT_DELAY / 2);
    assert_eq!(
        world.nodes[0].engine.replica(&whole).vv(),
        world.nodes[1].engine.replica(&whole).vv()
    );
    assert!(
        world.nodes.iter().all(|node| node.cut.is_empty()),
        "the stream stands"
    );
    let first = world.nodes[0].id;
    let second = world.nodes[1].id;
    assert!(
        world.nodes[0]
            .machine
            .durable(&second, &damaged)
            .unwrap()
            .is_empty(),
        "nothing is said to be on disk"
    );
    let session = world.nodes[1].machine.session_of(&first, &damaged).unwrap();
    assert!(
        session.receiver.withheld_until.is_some() && !session.is_synced(),
        "it is tried again, but not at once"
    );
    world.nodes[1].engine.corrupt = None;
    world.settle();
    world.assert_equal(&damaged);
}

#[test]
fn rounds_of_a_healthy_session_are_rarer_with_many_writers() {
    let rounds = |writers: u128| {
        let mut world = World::of(2);
        let db = database("d");
        for n in 0..2 {
            world.nodes[n].engine.open(db);
            let mut opened = world.nodes[n].engine.take_events().remove(0);
            let EngineEvent::Opened(_, progress) = &mut opened else {
                panic!("not an opening")
            };
            progress.vv = (0..writers)
                .map(|id| (crdt::ReplicaId(id.to_le_bytes()), 1))
                .collect();
            world.input(n, Input::News(opened));
        }
        world.connect(0, 1);
        world.settle();
        world.nodes[0].sent.clear();
        let other = world.nodes[1].id;
        for second in 0..20 {
            world.input(0, Input::StartSync(db, other, Some([second; 32])));
            world.pass(Duration::from_secs(1));
        }
        world.nodes[0].sent["have"]
    };
    assert_eq!(rounds(10), 20);
    assert!((4..=5).contains(&rounds(20_000)));
}
