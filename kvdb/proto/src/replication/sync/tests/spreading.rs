//! Spreading among standalone peers: the rules of `docs/design/sync.md`, and peers that break them.

use super::hostile::{against, hello};
use super::world::Sent;
use super::*;
use crate::limits::replication::REPORT_INTERVAL;
use crate::replication::sync::peer::SPREADS;
use crate::wire::spread::{Feed, SpreadFrame};

const SECOND: Duration = Duration::from_secs(1);

/// Nodes that are all connected and in sync, with an empty log. Each node's oldest sessions are with the lowest other nodes.
fn mesh(nodes: usize) -> (World, DatabaseId) {
    let mut world = World::of(nodes);
    let db = database("d");
    (0..nodes).for_each(|n| world.open(n, db));
    for a in 0..nodes {
        for b in a + 1..nodes {
            world.connect(a, b);
            while world.step() {}
        }
    }
    world.pass(10 * SECOND);
    world.log.clear();
    (world, db)
}

fn spread_frame(sent: &Sent) -> Option<&SpreadFrame> {
    match &sent.frame {
        AnyFrame::CatchUp(_, CatchUpFrame::Spread(frame)) => Some(frame),
        _ => None,
    }
}

fn spread(db: DatabaseId, frame: SpreadFrame) -> AnyFrame {
    AnyFrame::CatchUp(db, CatchUpFrame::Spread(frame))
}

impl World {
    /// The sender of each block that was sent to this node.
    fn block_senders(&self, to: usize) -> Vec<usize> {
        let sent = self.log.iter().filter(|sent| sent.to == to);
        sent.flat_map(|sent| vec![sent.from; sent.blocks()])
            .collect()
    }

    /// The peers from which this node has pulled.
    fn pulled_by(&self, from: usize) -> Vec<usize> {
        let sent = self.log.iter().filter(|sent| sent.from == from);
        let pulls = sent.filter(|sent| spread_frame(sent) == Some(&SpreadFrame::Pull));
        pulls.map(|sent| sent.to).collect()
    }

    /// The feeds that this node's peers send it.
    fn feeds_to(&self, n: usize, db: &DatabaseId) -> Vec<Feed> {
        let id = self.nodes[n].id;
        let sessions = self
            .nodes
            .iter()
            .filter_map(|it| it.machine.session_of(&id, db));
        sessions.map(|it| it.sender.feed.clone()).collect()
    }

    /// The peers that have acknowledged all of this node's blocks to it.
    fn confirming(&self, n: usize, db: &DatabaseId) -> Vec<usize> {
        let blocks = self.nodes[n].vv(db);
        let confirms = |other: &usize| {
            let durable = self.nodes[n].machine.durable(&self.nodes[*other].id, db);
            durable.is_some_and(|it| it.dominates(&blocks))
        };
        (0..self.nodes.len()).filter(confirms).collect()
    }

    /// The link stops carrying frames, and neither end notices.
    fn stall(&mut self, a: usize, b: usize) {
        for [n, other] in [[a, b], [b, a]] {
            let other = self.nodes[other].id;
            self.nodes[n].stalled.insert(other);
        }
    }

    /// Writes at a node and runs without any timer. Returns the senders of the block to the node `to`.
    fn senders_of_next_block(&mut self, author: usize, to: usize, db: DatabaseId) -> Vec<usize> {
        self.log.clear();
        self.put(author, db, "/next", 10);
        while self.step() {}
        self.block_senders(to)
    }
}

#[test]
fn node_is_selective_only_while_it_has_more_than_four_peers() {
    let (mut world, db) = mesh(6);
    let feeds = world.feeds_to(5, &db);
    assert!(matches!(
        feeds[..],
        [
            Feed::AllBut(_),
            Feed::AllBut(_),
            Feed::Own,
            Feed::Own,
            Feed::Own
        ]
    ));
    world.disconnect(4, 5);
    while world.step() {}
    assert_eq!(world.feeds_to(5, &db), vec![Feed::All; 4]);
}

#[test]
fn node_with_two_peers_is_selective_while_large_blocks_arrive() {
    let (mut world, db) = mesh(3);
    world.put(0, db, "/first", 512 << 10);
    while world.step() {}
    assert!(!world.feeds_to(2, &db).contains(&Feed::All));

    // The author's next block is late, but the other peer does not relay it.
    world.log.clear();
    world.stall(0, 2);
    world.put(0, db, "/second", 512 << 10);
    while world.step() {}
    world.pass(SECOND / 4);
    assert_eq!(world.block_senders(2), [0]);

    world.nodes.iter_mut().for_each(|node| node.stalled.clear());
    world.pass(15 * SECOND);
    assert_eq!(world.feeds_to(2, &db), vec![Feed::All; 2]);
    world.assert_equal(&db);
}

#[test]
fn node_that_is_slow_to_merge_large_blocks_does_not_pull_them_again() {
    let (mut world, db) = mesh(3);
    world.put(0, db, "/first", 512 << 10);
    while world.step() {}
    world.nodes[2].engine_hangs = true;
    for n in 0..4 {
        world.put(0, db, &format!("/{n}"), 512 << 10);
    }
    world.pass(9 * SECOND);
    assert_eq!(world.pulled_by(2), [0_usize; 0]);
    world.nodes[2].engine_hangs = false;
    world.pass(15 * SECOND);
    world.assert_equal(&db);
}

#[test]
fn member_relays_a_large_block_only_to_a_member_that_makes_no_progress() {
    let (mut world, db) = mesh(3);
    for n in 0..3 {
        let others = (0..3).filter(|other| *other != n);
        let others: Vec<_> = others.map(|other| world.nodes[other].id).collect();
        world.change_access(n, |policy| {
            for id in others {
                policy.rules.peers.insert(id, Access::Member);
            }
        });
    }
    world.pass(10 * SECOND);
    world.log.clear();
    world.stall(0, 2);
    world.put(0, db, "/k", 512 << 10);
    world.pass(SECOND / 2);
    assert_eq!(world.block_senders(2), [0]);
    world.pass(SECOND);
    assert_eq!(world.block_senders(2), [0, 1]);

    // The member is now taken to be cut off from the author.
    world.log.clear();
    world.put(0, db, "/next", 512 << 10);
    world.pass(SECOND / 4);
    assert!(world.block_senders(2).contains(&1));
}

#[test]
fn peers_of_release_0_5_do_not_count_and_members_are_never_selective() {
    let db = database("d");
    for (old_peers, is_member, is_selective) in
        [(1, false, true), (2, false, false), (0, true, false)]
    {
        let mut releases = [Release::Current; 7];
        releases[7 - old_peers..].fill(Release::V0_5);
        let mut world = World::mixed(&releases, 1);
        if is_member {
            world.change_access(0, |policy| {
                drop(policy.rules.peers.insert(peer(2), Access::Member));
            });
        }
        (0..7).for_each(|n| world.open(n, db));
        (1..7).for_each(|n| world.connect(0, n));
        world.settle();
        (0..7).for_each(|n| world.put(n, db, "/k", 10));
        world.settle();
        world.assert_equal(&db);
        assert_eq!(
            world.log.iter().any(|sent| spread_frame(sent).is_some()),
            is_selective
        );
    }
}

#[test]
fn write_costs_one_frame_to_each_peer_and_one_back() {
    let (mut world, db) = mesh(8);
    for author in [7, 0, 7] {
        world.log.clear();
        world.put(author, db, "/k", 10);
        while world.step() {}
        assert_eq!(world.confirming(author, &db).len(), 7);
        for n in (0..8).filter(|n| *n != author) {
            assert_eq!(world.block_senders(n), [author]);
        }
        assert!(
            world
                .log
                .iter()
                .all(|sent| [sent.from, sent.to].contains(&author))
        );
        world.log.clear();
        world.pass(REPORT_INTERVAL);
        assert!(world.log.iter().all(|it| it.blocks() == 0));
    }
}

#[test]
fn forwarders_report_within_three_seconds_and_the_others_once_a_minute() {
    let (mut world, db) = mesh(8);
    world.put(7, db, "/k", 10);
    world.pass(3 * SECOND + SECOND / 10);
    let early = world.confirming(6, &db);
    assert!(early.starts_with(&[0, 1]) && early.len() < 7, "{early:?}");
    world.pass(REPORT_INTERVAL);
    assert!((0..8).all(|n| world.confirming(n, &db).len() == 7));
    world.log.clear();
    let mut times = BTreeSet::new();
    for second in 0..=REPORT_INTERVAL.as_secs() {
        world.put(7, db, "/k", 10);
        world.pass(SECOND);
        for sent in world
            .log
            .drain(..)
            .filter(|sent| sent.to == 6 && (2..6).contains(&sent.from))
        {
            assert!(matches!(sent.frame, AnyFrame::Sync(Frame::Ack { .. })));
            assert!(times.insert([sent.from as u64, second]));
        }
    }
    let seconds: BTreeSet<u64> = times.iter().map(|[_, second]| *second).collect();
    assert!(times.len() == 4 && seconds.len() > 1, "{times:?}");
}

#[test]
fn caller_that_waits_for_another_nodes_block_gets_reports_at_once() {
    for is_merged in [true, false] {
        let (mut world, db) = mesh(7);
        world.put(6, db, "/k", 10);
        if is_merged {
            while world.step() {}
            assert!(world.confirming(5, &db).is_empty());
        }
        let blocks = world.nodes[6].vv(&db);
        world.call(5, |machine, now| machine.hurry(db, &blocks, now));
        while world.step() {}
        assert_eq!(world.confirming(5, &db), [0, 1, 2, 3, 4, 6]);
    }
}

#[test]
fn node_that_stops_exchanges_reports_with_every_peer() {
    let (mut world, db) = mesh(7);
    world.put(6, db, "/k", 10);
    while world.step() {}
    assert!((0..6).all(|n| world.confirming(n, &db).is_empty()));
    world.call(5, |machine, _| machine.exchange_reports());
    while world.step() {}
    assert_eq!(world.confirming(5, &db), [0, 1, 2, 3, 4, 6]);
    assert!((0..5).all(|n| world.confirming(n, &db).contains(&5)));
}

#[test]
fn author_without_a_session_is_forwarded_by_one_peer() {
    let (mut world, db) = mesh(8);
    world.disconnect(6, 7);
    world.pass(SECOND);
    let first = world.senders_of_next_block(7, 6, db);
    assert!(matches!(first[..], [0 | 1] | [0, 1] | [1, 0]), "{first:?}");
    let source = world.senders_of_next_block(7, 6, db);
    assert!(matches!(source[..], [0 | 1]), "{source:?}");
    assert_eq!(world.senders_of_next_block(7, 6, db), source);
    world.assert_equal(&db);
    world.connect(6, 7);
    world.pass(10 * SECOND);
    // The forwarder is released once the author has been the first to deliver.
    let forwarder = world.nodes[source[0]].id;
    world.nodes[6].stalled.insert(forwarder);
    world.senders_of_next_block(7, 6, db);
    world.nodes[6].stalled.clear();
    while world.step() {}
    assert_eq!(world.senders_of_next_block(7, 6, db), [7]);
}

#[test]
fn block_lost_on_a_dead_link_is_pulled_from_a_peer_that_then_forwards_its_author() {
    let (mut world, db) = mesh(8);
    world.stall(6, 7);
    world.put(7, db, "/k", 10);
    world.pass(SECOND / 4);
    assert!(!world.equal(&db));
    world.pass(3 * SECOND + SECOND / 2);
    world.assert_equal(&db);
    let [supplier] = world.pulled_by(6)[..] else {
        panic!("{:?}", world.pulled_by(6))
    };
    assert_eq!(world.block_senders(6), [7, supplier]);
    assert_eq!(world.senders_of_next_block(7, 6, db), [7, supplier]);
    world.assert_equal(&db);
}

#[test]
fn node_whose_forwarders_are_dead_too_gets_the_block_within_a_minute() {
    let (mut world, db) = mesh(8);
    for other in [0, 1, 7] {
        world.stall(6, other);
    }
    world.put(7, db, "/k", 10);
    world.pass(REPORT_INTERVAL + SECOND);
    world.assert_equal(&db);
    assert_eq!(world.pulled_by(6).len(), 1);
}

#[test]
fn node_that_wakes_gets_its_backlog_from_one_peer() {
    const BACKLOG: usize = 40;
    let (mut world, db) = mesh(8);
    world.share_first_block(db);
    (0..7).for_each(|n| world.disconnect(n, 7));
    (0..BACKLOG).for_each(|i| world.put(0, db, &format!("/k{i}"), 100));
    world.settle();
    world.log.clear();
    (0..7).for_each(|n| world.connect(n, 7));
    // The sessions begin before any log read has finished.
    let mut reads = Vec::new();
    while world.step() {
        for (n, node) in world.nodes.iter_mut().enumerate() {
            let held = node.jobs.extract_if(.., |job| job.is_log_read());
            reads.extend(held.map(|job| (n, job)));
        }
    }
    for (n, job) in reads {
        world.nodes[n].jobs.push(job);
    }
    world.pass(2 * SECOND);
    world.assert_equal(&db);
    let [supplier] = world.pulled_by(7)[..] else {
        panic!("{:?}", world.pulled_by(7))
    };
    assert_eq!(world.block_senders(7), [supplier; BACKLOG]);
}

#[test]
fn node_that_stops_being_selective_gets_the_blocks_that_its_feeds_left_out() {
    let (mut world, db) = mesh(6);
    world.stall(4, 5);
    world.put(4, db, "/k", 10);
    while world.step() {}
    assert!(!world.equal(&db));
    world.disconnect(4, 5);
    world.pass(SECOND);
    world.assert_equal(&db);
}

#[test]
fn peer_that_reports_blocks_and_never_sends_them_is_rarely_asked_and_hides_no_block() {
    let (mut world, db) = mesh(8);
    let session = world.nodes[0].machine.session_of(&peer(7), &db).unwrap();
    let lie = Frame::Ack {
        database: db,
        consumed: session.receiver.consumed,
        durable: vec![
            (ReplicaId([1; 16]), u64::MAX >> 1),
            (ReplicaId([2; 16]), u64::MAX >> 1),
        ],
    };
    world.receive(6, peer(1), &lie);
    world.pass(5 * REPORT_INTERVAL);
    let pulls = world.pulled_by(6);
    assert!(
        (5..=12).contains(&pulls.len()) && pulls.iter().all(|n| *n == 0),
        "{pulls:?}"
    );
    world.stall(6, 7);
    world.put(7, db, "/k", 10);
    world.pass(5 * SECOND);
    world.assert_equal(&db);
}

fn every_spread_frame() -> [SpreadFrame; 5] {
    let writers = (0..MAX_FRAME_ENTRIES as u128).map(|number| ReplicaId(number.to_be_bytes()));
    let authors = (0..).map(u32::to_be_bytes).take(MAX_FRAME_ENTRIES);
    [
        SpreadFrame::Feed(Feed::All),
        SpreadFrame::Feed(Feed::AllBut(authors.collect())),
        SpreadFrame::Pull,
        SpreadFrame::Report(writers.map(|it| (it, u64::MAX >> 1)).collect()),
        SpreadFrame::Feed(Feed::Own),
    ]
}

#[test]
fn flood_of_spread_frames_causes_no_work_and_no_response() {
    let (mut world, db) = mesh(2);
    world.put(0, db, "/k", 10);
    world.settle();
    world.log.clear();
    for _ in 0..20 {
        for frame in every_spread_frame() {
            world.receive_any(0, peer(2), &spread(db, frame));
        }
    }
    assert!(world.log.is_empty() && world.nodes[0].jobs.is_empty());
    assert_eq!(world.feeds_to(1, &db), [Feed::Own]);
    assert_eq!(world.senders_of_next_block(0, 1, db), [0]);
}

#[test]
fn spread_frame_needs_a_hello_with_the_feature_and_an_offered_database() {
    let db = database("d");
    for frame in every_spread_frame() {
        for (before, to, how) in [
            (vec![], db, Misbehaviour::BeforeHello),
            (vec![hello()], database("other"), Misbehaviour::NotOpen),
        ] {
            let mut world = against(before);
            world.receive_any(0, peer(2), &spread(to, frame.clone()));
            assert_eq!(
                world.nodes[0].cut,
                [(peer(2), DisconnectReason::Misbehaved(how))]
            );
        }
        let mut of_member = Release::Current.hello();
        of_member.features &= !SPREADS;
        let mut world = against(vec![Frame::Hello(of_member), Frame::Open(db)]);
        world.receive_any(0, peer(2), &spread(db, frame));
        let sender = &world.nodes[0]
            .machine
            .session_of(&peer(2), &db)
            .unwrap()
            .sender;
        assert!(!sender.is_selected() && !sender.is_pulled);
    }
}

#[test]
fn oversized_or_truncated_spread_frame_is_invalid() {
    let db = database("d");
    for frame in every_spread_frame() {
        let bytes = spread(db, frame.clone()).encode();
        assert_eq!(
            AnyFrame::decode(bytes.clone()),
            Ok(spread(db, frame.clone()))
        );
        assert!(AnyFrame::decode(bytes.slice(..bytes.len() - 1)).is_err());
        let oversized = match frame {
            SpreadFrame::Feed(Feed::AllBut(mut authors)) => {
                authors.insert([u8::MAX; 4]);
                SpreadFrame::Feed(Feed::AllBut(authors))
            }
            SpreadFrame::Report(mut blocks) => {
                blocks.push((ReplicaId([u8::MAX; 16]), 1));
                SpreadFrame::Report(blocks)
            }
            _ => continue,
        };
        assert!(AnyFrame::decode(spread(db, oversized).encode()).is_err());
    }
}

/// Links end, hang and return, and nodes restart and compact, while the number of a node's peers crosses the threshold in both directions.
#[test]
fn group_converges_soon_after_any_faults() {
    const NODES: usize = 7;
    for seed in fault_seeds(15) {
        let mut world = World::seeded(NODES, seed);
        let db = database("d");
        (0..NODES).for_each(|n| world.open(n, db));
        for a in 0..NODES {
            (a + 1..NODES).for_each(|b| world.connect(a, b));
        }
        for _ in 0..60 {
            let a = world.random(NODES);
            let b = (a + 1 + world.random(NODES - 1)) % NODES;
            match world.random(16) {
                0..=2 if world.is_connected(a, b) => world.disconnect(a, b),
                0..=5 if !world.is_connected(a, b) => world.connect(a, b),
                3 => world.stall(a, b),
                6 if world.random(3) == 0 => world.restart(a, &[db]),
                7 => world.truncate(a, db, u64::MAX),
                8 => world.pass(SECOND),
                _ => world.put(a, db, &format!("/k{b}"), 10),
            }
            for _ in 0..world.random(60) {
                world.step();
            }
        }
        world.nodes.iter_mut().for_each(|node| node.stalled.clear());
        for n in 1..NODES {
            if !world.is_connected(n - 1, n) {
                world.connect(n - 1, n);
            }
        }
        world.pass(2 * REPORT_INTERVAL);
        world.assert_equal(&db);
    }
}
