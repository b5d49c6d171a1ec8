//! A first copy is rows. Node 0 is the sender unless a test says otherwise.

use super::*;
use crate::access::LocalRole;
use crate::access::edge::Scope;
use crate::access::groups::{Subscribers, WantedBlocks};
use crate::limits::replication::{MAX_VIEWS_PER_DATABASE, NEW_HOLDER_BYTES};

const PASSWORD: &[u8] = b"correct horse";
const MINUTE: Duration = Duration::from_secs(60);

impl World {
    fn put_and_delete_password(&mut self, n: usize, db: DatabaseId) {
        self.nodes[n].engine.put(db, "/password", PASSWORD);
        self.delete(n, db, "/password");
        self.put(n, db, "/kept", 10);
        while self.step() {}
    }

    /// Whether any frame to this node has had the password.
    fn got_password(&self, n: usize) -> bool {
        let mut frames = self.log.iter().filter(|sent| sent.to == n);
        frames.any(|sent| {
            let plain = match &sent.frame {
                AnyFrame::Packed(frame) => frame.encode(),
                frame => frame.encode(),
            };
            plain.windows(PASSWORD.len()).any(|it| it == PASSWORD)
        })
    }

    /// Makes a node see a ticket group, whose rosters it has exchanged on all current streams.
    fn set_group(&mut self, n: usize, db: DatabaseId, writers: &[usize], readers: &[usize]) {
        let id = |n: &usize| self.nodes[*n].id;
        let others = writers.iter().chain(readers).filter(|it| **it != n);
        let streams = self.nodes[n].machine.peers.iter();
        let earlier = self.nodes[n].machine.access.rules.groups.shared.get(&db);
        let subscribers = Subscribers {
            peers: others.map(id).collect(),
            writers: writers.iter().map(id).collect(),
            exchanged: streams.map(|(peer, it)| (*peer, it.stream)).collect(),
            wanted: earlier.map_or_default(|it| it.wanted),
            ..Subscribers::default()
        };
        self.change_access(n, |policy| policy.rules.groups.share(db, subscribers));
    }

    /// Does what a node's group does at its admission, and at its first copy.
    fn want(&mut self, n: usize, db: DatabaseId, wanted: WantedBlocks) {
        self.change_access(n, |policy| {
            policy.rules.groups.shared.entry(db).or_default().wanted = wanted;
        });
    }

    fn connect_group(
        &mut self,
        pair: [usize; 2],
        db: DatabaseId,
        writers: &[usize],
        readers: &[usize],
    ) {
        self.connect(pair[0], pair[1]);
        for n in pair {
            self.set_group(n, db, writers, readers);
        }
    }

    fn restart_with_progress(&mut self, n: usize, db: DatabaseId) {
        let progress = self.nodes[n].machine.peer_progress();
        self.restart(n, &[db]);
        self.nodes[n].machine.recall(progress);
    }

    fn wipe(&mut self, n: usize, db: DatabaseId) {
        self.nodes[n].engine = TestEngine::new(100);
        self.restart(n, &[db]);
    }
}

fn opened(mut world: World) -> (World, DatabaseId) {
    let db = database("d");
    (0..world.nodes.len()).for_each(|n| world.open(n, db));
    (world, db)
}

fn with_password(world: World) -> (World, DatabaseId) {
    let (mut world, db) = opened(world);
    world.put_and_delete_password(0, db);
    (world, db)
}

#[test]
fn newcomer_of_any_release_gets_rows_at_once_and_then_blocks() {
    for release in [Release::Current, Release::V0_5] {
        for seed in 0..10 {
            let (mut world, db) = with_password(World::mixed(&[Release::Current, release], seed));
            world.connect(0, 1);
            while world.step() {}
            world.assert_equal(&db);
            assert_eq!(world.nodes[0].count("blocks"), 0);
            assert!(!world.got_password(1));
            world.put(0, db, "/later", 10);
            world.put(1, db, "/own", 10);
            world.settle();
            world.assert_equal(&db);
            assert_eq!([world.nodes[0].begun, world.nodes[1].begun], [0, 1]);
            let mut reports = world.nodes.iter().flat_map(|node| &node.reports);
            assert!(reports.all(|it| matches!(it, Report::Synced(..))));
        }
    }
}

#[test]
fn newcomer_gets_no_block_if_it_declines_or_the_rows_fail() {
    for sender_fails in [false, true] {
        let (mut world, db) = with_password(World::of(2));
        world.opens_views = !sender_fails;
        world.nodes[1].engine.joins_fail = !sender_fails;
        world.connect(0, 1);
        world.pass(MINUTE);
        let newcomer = world.nodes[1].id;
        world.receive_any(0, newcomer, &AnyFrame::CatchUp(db, CatchUpFrame::Decline));
        world.put(0, db, "/later", 10);
        world.pass(MINUTE);
        assert_eq!(world.nodes[0].count("blocks"), 0);
        world.opens_views = true;
        world.nodes[1].engine.joins_fail = false;
        world.pass(15 * MINUTE);
        world.assert_equal(&db);
        assert!(!world.got_password(1));
    }
}

/// The newcomers have blocks of their own and of each other, and the sender may have those too.
#[test]
fn no_cut_restart_or_other_newcomer_opens_the_history() {
    const PAIRS: [[usize; 2]; 3] = [[0, 1], [0, 2], [1, 2]];
    for seed in fault_seeds(200) {
        let (mut world, db) = with_password(World::seeded(3, seed));
        for _ in 0..20 {
            let n = world.random(3);
            let [a, b] = PAIRS[n];
            match world.random(6) {
                0..=2 if world.is_connected(a, b) => world.disconnect(a, b),
                0..=2 => world.connect(a, b),
                3 => world.restart_with_progress(n, db),
                _ => world.put(n, db, &format!("/k{n}"), 10),
            }
            for _ in 0..world.random(40) {
                world.step();
            }
        }
        for [a, b] in PAIRS {
            if !world.is_connected(a, b) {
                world.connect(a, b);
            }
        }
        world.settle();
        world.assert_equal(&db);
        assert!(!world.got_password(1) && !world.got_password(2));
    }
}

#[test]
fn sender_that_began_with_rows_keeps_older_independent_blocks_from_a_newcomer() {
    let (mut world, db) = opened(World::of(3));
    world.put(0, db, "/first", 10);
    let own = world.nodes[1].engine.put(db, "/own", b"v");
    world.queue_events(1);
    world.import(0, db, vec![own]);
    world.truncate(0, db, u64::MAX);
    let put = world.nodes[2].engine.put(db, "/password", PASSWORD);
    let replacement = world.nodes[2].engine.put(db, "/password", b"v");
    world.import(0, db, vec![put, replacement]);
    world.restart(0, &[db]);
    world.connect(0, 1);
    world.settle();
    assert_eq!(world.nodes[1].vv(&db), world.nodes[0].vv(&db));
    assert!(!world.got_password(1));
}

#[test]
fn rows_of_a_peer_that_is_behind_do_not_open_the_history_of_a_connected_one() {
    let (mut world, db) = opened(World::of(3));
    let first = world.nodes[0].engine.put(db, "/first", b"v");
    world.queue_events(0);
    world.import(2, db, vec![first]);
    world.put_and_delete_password(0, db);
    world.nodes[0].views_hang = true;
    world.connect(0, 1);
    world.connect(2, 1);
    while world.step() {}
    world.nodes[0].views_hang = false;
    world.pass(30 * MINUTE);
    world.assert_equal(&db);
    assert!(!world.got_password(1));
}

#[test]
fn newcomer_among_many_peers_gets_rows_once() {
    for seed in 0..10 {
        let (mut world, db) = opened(World::seeded(7, seed));
        (1..6).for_each(|n| world.connect(0, n));
        world.settle();
        world.put_and_delete_password(0, db);
        world.settle();
        (0..6).for_each(|n| world.connect(n, 6));
        world.settle();
        world.put(1, db, "/later", 10);
        world.settle();
        world.assert_equal(&db);
        assert!(!world.got_password(6));
        assert_eq!(world.nodes[6].begun, 1);
    }
}

#[test]
fn edge_replica_shares_no_view_that_is_older_than_itself() {
    let last = MAX_VIEWS_PER_DATABASE + 1;
    let (mut world, db) = opened(World::of(last + 1));
    world.nodes[0].engine.put(db, "/password", PASSWORD);
    for n in 1..=last {
        let replica = world.nodes[n].id;
        let access = Access::Replica {
            databases: [db].into(),
            read_only: true,
        };
        world.change_access(0, |policy| drop(policy.rules.peers.insert(replica, access)));
    }
    // Each of these replicas keeps a view of its own open.
    for n in 1..last {
        world.put(0, db, "/k", 10);
        world.nodes[n].engine_hangs = true;
        while world.step() {}
        world.connect(0, n);
        while world.step() {}
    }
    assert_eq!(world.nodes[0].views.len(), MAX_VIEWS_PER_DATABASE);
    world.delete(0, db, "/password");
    while world.step() {}
    world.connect(0, last);
    while world.step() {}
    (1..last).for_each(|n| world.nodes[n].engine_hangs = false);
    world.settle();
    world.assert_equal(&db);
    assert!(!world.got_password(last));
}

#[test]
fn peer_that_joined_an_empty_database_gets_blocks_until_it_loses_its_copy() {
    let (mut world, db) = opened(World::of(2));
    world.connect(0, 1);
    world.settle();
    world.disconnect(0, 1);
    world.put_and_delete_password(0, db);
    world.put(0, db, "/large", 2 * NEW_HOLDER_BYTES);
    while world.step() {}
    world.restart_with_progress(0, db);
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    assert_eq!(world.nodes[1].begun, 0);
    assert!(world.got_password(1));
    world.wipe(1, db);
    world.log.clear();
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    assert!(!world.got_password(1));
}

#[test]
fn reader_that_was_off_at_the_first_write_carries_it_to_a_writer_that_it_has_never_met() {
    let (mut world, db) = opened(World::of(3));
    (0..3).for_each(|n| world.set_group(n, db, &[0, 1], &[2]));
    world.put_and_delete_password(0, db);
    for writer in 0..2 {
        world.restart_with_progress(2, db);
        world.connect_group([writer, 2], db, &[0, 1], &[2]);
        world.settle();
    }
    world.assert_equal(&db);
    assert!(world.nodes.iter().all(|node| node.begun == 0));
}

#[test]
fn reader_that_joined_an_empty_group_carries_the_first_write_of_a_writer_that_had_not_heard_of_it()
{
    let (mut world, db) = opened(World::of(3));
    world.set_group(1, db, &[0, 1], &[]);
    world.want(2, db, WantedBlocks::Since(crdt::WallTime(1)));
    world.put(1, db, "/first", 10);
    while world.step() {}
    for writer in [1, 0] {
        world.connect_group([writer, 2], db, &[0, 1], &[2]);
        world.settle();
        world.disconnect(writer, 2);
    }
    world.assert_equal(&db);
}

#[test]
fn node_that_lacked_nothing_at_its_admission_gets_older_blocks_as_rows() {
    for is_connected_first in [false, true] {
        let (mut world, db) = opened(World::of(3));
        world.want(1, db, WantedBlocks::Since(crdt::WallTime(u64::MAX >> 16)));
        if is_connected_first {
            world.connect_group([0, 1], db, &[0, 1, 2], &[]);
            world.settle();
        }
        world.put_and_delete_password(2, db);
        world.connect_group([0, 2], db, &[0, 1, 2], &[]);
        world.settle();
        if !is_connected_first {
            world.connect_group([0, 1], db, &[0, 1, 2], &[]);
        }
        world.settle();
        world.assert_equal(&db);
        assert!(world.got_password(0) && !world.got_password(1));
    }
}

#[test]
fn node_that_lacked_nothing_gets_a_long_history_only_if_all_of_it_is_later() {
    for (written_ms, is_earlier) in [(10, true), (100, false)] {
        let (mut world, db) = opened(World::of(3));
        world.want(1, db, WantedBlocks::Since(crdt::WallTime(50)));
        world.nodes[0].engine.now = crdt::WallTime(100);
        for number in 0..40 {
            world.put(0, db, &format!("/{number}"), 200_000);
        }
        world.nodes[2].engine.now = crdt::WallTime(written_ms);
        let put = world.nodes[2].engine.put(db, "/password", PASSWORD);
        let replacement = world.nodes[2].engine.put(db, "/password", b"v");
        world.import(0, db, vec![put, replacement]);
        while world.step() {}
        world.connect_group([0, 1], db, &[0, 2], &[1]);
        world.settle();
        assert_eq!(world.nodes[1].vv(&db), world.nodes[0].vv(&db));
        assert_eq!(world.nodes[1].begun, usize::from(is_earlier));
        assert_eq!(world.got_password(1), !is_earlier);
    }
}

#[test]
fn readmitted_subscriber_that_kept_its_copy_gets_rows_and_no_blocks_from_a_reader() {
    const WRITERS: &[usize] = &[0, 1];
    let (mut world, db) = opened(World::of(3));
    world.share_first_block(db);
    world.connect_group([0, 2], db, WRITERS, &[2]);
    world.put_and_delete_password(0, db);
    world.settle();
    world.want(1, db, WantedBlocks::None);
    world.connect_group([1, 2], db, WRITERS, &[2]);
    world.pass(MINUTE);
    world.connect_group([0, 1], db, WRITERS, &[2]);
    world.settle();
    world.assert_equal(&db);
    assert!(!world.got_password(1));
}

#[test]
fn founder_gets_blocks_from_a_subscriber_that_wrote_before_its_first_copy() {
    let (mut world, db) = with_password(World::of(2));
    world.put(1, db, "/own", 10);
    while world.step() {}
    world.want(1, db, WantedBlocks::None);
    world.connect_group([0, 1], db, &[0, 1], &[]);
    world.settle();
    world.assert_equal(&db);
    assert_eq!([world.nodes[0].begun, world.nodes[1].begun], [0, 1]);
    assert!(!world.got_password(1));
}

#[test]
fn reader_takes_a_newer_writers_rows_only_if_no_writer_has_the_blocks() {
    const WRITERS: &[usize] = &[0, 1];
    for is_founder_on in [true, false] {
        let (mut world, db) = opened(World::of(3));
        world.connect_group([0, 2], db, &[0], &[2]);
        world.put(0, db, "/first", 10);
        world.settle();
        world.disconnect(0, 2);
        world.put(0, db, "/missed", 10);
        while world.step() {}
        world.want(1, db, WantedBlocks::None);
        world.connect_group([0, 1], db, WRITERS, &[2]);
        world.settle();
        world.connect_group([1, 2], db, WRITERS, &[2]);
        world.pass(Duration::from_secs(1));
        if is_founder_on {
            world.connect_group([0, 2], db, WRITERS, &[2]);
        }
        world.pass(Duration::from_secs(5));
        world.assert_equal(&db);
        assert_eq!(world.nodes[2].begun, usize::from(!is_founder_on));
    }
}

#[test]
fn newcomer_waits_for_a_writer_and_then_gets_a_readers_later_blocks() {
    const WRITERS: &[usize] = &[0, 2];
    let (mut world, db) = opened(World::of(3));
    world.connect_group([0, 1], db, &[0], &[1]);
    world.put_and_delete_password(0, db);
    world.settle();
    assert!(world.got_password(1));
    world.disconnect(0, 1);
    world.want(2, db, WantedBlocks::None);
    world.connect_group([1, 2], db, WRITERS, &[1]);
    world.pass(10 * MINUTE);
    assert!(world.nodes[2].vv(&db).is_empty());
    let seen = |n: usize, other: usize| {
        let states = world.nodes[n]
            .machine
            .peer_states(&db, BTreeMap::new(), world.now);
        states.sessions[&world.nodes[other].id].clone()
    };
    assert!(seen(2, 1).has_refused_rows && seen(1, 2).needs_rows);
    world.connect_group([0, 2], db, WRITERS, &[1]);
    world.settle();
    world.want(2, db, WantedBlocks::All);
    world.disconnect(0, 2);
    world.connect_group([0, 1], db, WRITERS, &[1]);
    world.put(0, db, "/later", 10);
    world.settle();
    world.assert_equal(&db);
    assert!(!world.got_password(2));
}

#[test]
fn limited_replica_gives_its_site_no_history_but_its_unsent_writes() {
    let (mut world, db) = opened(World::of(3));
    let replica = Access::Replica {
        databases: [db].into(),
        read_only: false,
    };
    world.connect(0, 2);
    world.settle();
    world.put_and_delete_password(0, db);
    world.settle();
    world.disconnect(0, 2);
    world.put(0, db, "/unsent", 10);
    while world.step() {}
    let newcomer = world.nodes[1].id;
    world.change_access(0, |policy| {
        policy.rules.role = LocalRole::Replica;
        policy.rules.peers.insert(newcomer, replica);
        policy.rules.edge.own.insert(db, Scope::default());
    });
    world.nodes[0].views_hang = true;
    world.connect(0, 1);
    world.pass(Duration::from_secs(1));
    assert_eq!(world.nodes[0].count("rows"), 0);
    assert!(world.nodes[1].vv(&db).is_empty());
    world.connect(1, 2);
    world.pass(30 * MINUTE);
    world.assert_equal(&db);
    assert!(!world.got_password(1));
}

#[test]
fn member_gets_a_short_history_as_blocks_and_a_long_one_as_rows_unless_it_is_an_upload() {
    for role in [LocalRole::Full, LocalRole::Replica] {
        for keys in [NEW_HOLDER_BYTES / 2_000, NEW_HOLDER_BYTES / 1_000] {
            let (mut world, db) = opened(World::of(2));
            (0..keys).for_each(|i| world.put(0, db, &format!("/k{i}"), 1_000));
            while world.step() {}
            let member = world.nodes[1].id;
            world.change_access(0, |policy| {
                policy.rules.role = role;
                policy.rules.peers.insert(member, Access::Member);
            });
            world.connect(0, 1);
            world.settle();
            world.assert_equal(&db);
            let is_rows = role == LocalRole::Full && keys == NEW_HOLDER_BYTES / 1_000;
            assert_eq!(world.nodes[0].count("rows") > 0, is_rows);
            assert_eq!(world.nodes[0].count("blocks") == 0, is_rows);
        }
    }
}
