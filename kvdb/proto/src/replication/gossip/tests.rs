use crdt::{Digest, Ed25519Signer, ReplicaId, Zip215};

use super::super::local::Local;
use super::*;
use crate::engine::types::EngineEvent;
use crate::limits::replication::{DEAF_AFTER_INTERVALS, GOSSIP_BLOCKS_PER_SECOND};
use crate::replication::testing::{ToyEngine, database};

const INTERVAL: Duration = Duration::from_secs(10);

fn peer(seed: u8) -> PeerId {
    peer_of(&Ed25519Signer::from_seed([seed; 32]).public_key()).unwrap()
}

fn machine(seed: u8) -> GossipMachine {
    let options = GossipOptions {
        boot: u64::from(seed),
        interval: INTERVAL,
    };
    let signer = Ed25519Signer::from_seed([seed; 32]);
    GossipMachine::new(
        peer(seed),
        options,
        Box::new(signer),
        Box::new(Zip215(rand::make_rng::<rand::rngs::StdRng>())),
        Box::new(|| 300),
    )
}

fn secs(secs: u64) -> Moment {
    Duration::from_secs(secs)
}

struct Node {
    machine: GossipMachine,
    engine: ToyEngine,
    locals: Locals,
}

impl Node {
    fn new(seed: u8, db: DatabaseId) -> Self {
        let mut node = Self {
            machine: machine(seed),
            engine: ToyEngine::new(seed),
            locals: Locals::new(),
        };
        let EngineEvent::Opened(_, progress) = node.engine.open(db) else {
            panic!()
        };
        node.locals.insert(db, Local::opened(&progress));
        assert_eq!(
            node.handle(Input::Opened(db), secs(0)),
            [Output::Subscribe(db)]
        );
        node
    }

    fn handle(&mut self, input: Input<'_>, now: Moment) -> Vec<Output> {
        self.machine.handle(input, &self.locals, now)
    }

    fn put(&mut self, db: DatabaseId, len: usize, fed: bool, now: Moment) -> (Block, Vec<Output>) {
        let (block, news) = self.engine.put(db, "/k", &vec![0; len]);
        let EngineEvent::Advanced(_, progress) = news else {
            panic!()
        };
        self.locals.get_mut(&db).unwrap().advance(&progress);
        (
            block,
            self.handle(
                Input::Advanced {
                    database: db,
                    progress: &progress,
                    fed,
                },
                now,
            ),
        )
    }

    fn message(
        &mut self,
        db: DatabaseId,
        from: PeerId,
        data: &Bytes,
        now: Moment,
    ) -> (Verdict, Vec<Output>) {
        let mut outputs = self.handle(
            Input::Message {
                database: db,
                from,
                data: data.clone(),
            },
            now,
        );
        let Output::Verdict(verdict) = outputs.remove(0) else {
            panic!()
        };
        (verdict, outputs)
    }
}

fn published(outputs: &[Output]) -> Vec<Bytes> {
    outputs
        .iter()
        .filter_map(|output| {
            if let Output::Publish(_, data) = output {
                Some(data.clone())
            } else {
                None
            }
        })
        .collect()
}

#[test]
fn block_is_published_validated_and_delivered_once() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let mut b = Node::new(2, db);
    let (block, outputs) = a.put(db, 10, false, secs(1));
    let data = published(&outputs).remove(0);
    let (verdict, outputs) = b.message(db, peer(3), &data, secs(1));
    assert_eq!(verdict, Verdict::Accept);
    assert_eq!(
        outputs,
        [Output::Deliver {
            database: db,
            from: peer(3),
            author: peer(1),
            block: block.clone()
        }]
    );
    let (_, news) = b.engine.deliver(db, vec![block], crdt::Source(1));
    let Some(EngineEvent::Advanced(_, progress)) = news else {
        panic!()
    };
    b.locals.get_mut(&db).unwrap().advance(&progress);
    // Known by now: not passed on.
    assert_eq!(
        b.message(db, peer(3), &data, secs(2)),
        (Verdict::Ignore, vec![])
    );
}

#[test]
fn a_block_that_waits_for_others_starts_a_sync_with_its_author_if_connected() {
    let db = database("d");
    let mut b = Node::new(2, db);
    let held = Input::Delivered {
        database: db,
        from: peer(3),
        author: peer(1),
        merged: false,
    };
    assert_eq!(
        b.handle(held, secs(1)),
        [Output::StartSync(db, peer(3), None)]
    );
    b.handle(Input::Connected(peer(1)), secs(1));
    let held = Input::Delivered {
        database: db,
        from: peer(3),
        author: peer(1),
        merged: false,
    };
    assert_eq!(
        b.handle(held, secs(1)),
        [Output::StartSync(db, peer(1), None)]
    );
}

#[test]
fn malformed_forged_and_foreign_messages_are_rejected() {
    let db = database("d");
    let other = database("other");
    let mut a = Node::new(1, db);
    let mut b = Node::new(2, db);
    let (block, _) = a.put(db, 10, false, secs(0));
    let mut forged = block.bytes().to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let foreign = Node::new(3, other).put(other, 10, false, secs(0)).0;
    let announce = |database, change: fn(&mut Announce)| {
        let mut announce = Announce {
            database,
            publisher: [0; 32],
            boot: 1,
            counter: 1,
            heads_hash: [0; 32],
            vv_hash: [0; 32],
            digest: Digest(0),
            interval_ms: 10_000,
            signature: [0; 64],
        }
        .signed(&Ed25519Signer::from_seed([1; 32]));
        change(&mut announce);
        Message::Announce(Box::new(announce)).encode()
    };
    for (what, data) in [
        ("no message", Bytes::from_static(b"xyz")),
        ("a forged block", Message::Block(forged.into()).encode()),
        (
            "a block of another database",
            Message::Block(foreign.bytes().clone()).encode(),
        ),
        (
            "an announcement of another database",
            announce(other, |_| {}),
        ),
        (
            "a changed announcement",
            announce(db, |announce| announce.counter += 1),
        ),
        (
            "another's name",
            announce(db, |announce| {
                announce.publisher = Ed25519Signer::from_seed([3; 32]).public_key();
            }),
        ),
    ] {
        assert_eq!(
            b.message(db, peer(3), &data, secs(1)),
            (Verdict::Reject, vec![]),
            "{what}"
        );
    }
    assert_eq!(
        b.message(db, peer(3), &announce(db, |_| {}), secs(1)).0,
        Verdict::Accept
    );
}

#[test]
fn more_and_larger_blocks_than_gossip_takes_are_announced_within_the_gap() {
    let db = database("d");
    let mut a = Node::new(1, db);
    assert!(published(&a.put(db, MAX_GOSSIP_BLOCK_BYTES, false, secs(1)).1).is_empty());
    assert_eq!(a.machine.wake(), Some(secs(1)));
    let sent = published(&a.handle(Input::Tick, secs(1)));
    assert!(matches!(
        Message::decode(sent[0].clone()),
        Ok(Message::Announce(_))
    ));
    let sent: usize = (0..100)
        .map(|_| published(&a.put(db, 10, false, secs(1)).1).len())
        .sum();
    assert_eq!(sent as u64, GOSSIP_BLOCKS_PER_SECOND);
    // The next announcement keeps its distance.
    assert_eq!(a.machine.wake(), Some(secs(1) + MIN_ANNOUNCE_GAP));
    assert!(a.handle(Input::Tick, secs(1)).is_empty());
}

#[test]
fn blocks_on_live_feeds_are_not_published() {
    let db = database("d");
    let mut a = Node::new(1, db);
    assert!(a.put(db, 10, true, secs(1)).1.is_empty());
    assert!(a.machine.wake().unwrap() > secs(5));
}

/// When a node announces, from one time to another.
fn announced(node: &mut Node, from: u64, to: u64) -> Vec<u64> {
    let mut times = Vec::new();
    while let Some(now) = node.machine.wake().filter(|at| *at <= secs(to)) {
        times.extend(
            published(&node.handle(Input::Tick, now))
                .iter()
                .map(|_| now.as_secs() - from),
        );
    }
    times
}

#[test]
fn announcements_repeat_by_the_interval_while_something_changes_and_each_is_new() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let mut all = std::collections::BTreeSet::new();
    for now in 0..100 {
        a.put(db, 10, true, secs(now));
        all.extend(published(&a.handle(Input::Tick, secs(now))));
    }
    assert_eq!(all.len(), 9);
}

#[test]
fn idle_announcements_back_off_until_a_change_or_new_subscriber() {
    let db = database("d");
    let mut a = Node::new(1, db);
    assert_eq!(
        announced(&mut a, 0, 1_300),
        [10, 20, 40, 80, 160, 320, 620, 920, 1_220]
    );
    a.put(db, 10, true, secs(1_300));
    assert_eq!(announced(&mut a, 1_300, 1_400), [10, 20, 40, 80]);
    a.handle(Input::Subscribed(peer(2), db), secs(1_400));
    assert_eq!(announced(&mut a, 1_400, 1_450), [10, 20, 40]);
}

#[test]
fn idle_standalone_peer_sends_no_more_announcements_in_a_larger_group() {
    let sent = |peers: u8, is_in_fleet| {
        let db = database("d");
        let mut a = Node::new(1, db);
        a.machine.is_in_fleet = is_in_fleet;
        for other in 2..=peers {
            a.handle(Input::Subscribed(peer(other), db), secs(0));
        }
        announced(&mut a, 0, 3_600);
        announced(&mut a, 3_600, 14_400).len() * usize::from(peers - 1)
    };
    assert!(sent(40, false) <= sent(8, false));
    assert_eq!(sent(40, true), 39 * 36);
}

#[test]
fn liveness_timeout_follows_the_announced_interval() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let mut b = Node::new(2, db);
    a.handle(Input::Connected(peer(2)), secs(0));
    a.handle(Input::Subscribed(peer(2), db), secs(0));
    let reconnects = |outputs: &[Output]| outputs.contains(&Output::Reconnect(peer(2)));
    let mut last = 0;
    for now in 0..10_000 {
        for data in published(&b.handle(Input::Tick, secs(now))) {
            // One of two is lost.
            last += 1;
            if last % 2 == 0 {
                a.message(db, peer(2), &data, secs(now));
            }
        }
        assert!(!reconnects(&a.handle(Input::Tick, secs(now))), "at {now} s");
    }
    let silent = (10_000..12_000).find(|now| reconnects(&a.handle(Input::Tick, secs(*now))));
    assert!(silent.is_some());
}

#[test]
fn the_first_announcement_that_comes_through_starts_a_sync() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let mut b = Node::new(2, db);
    b.handle(Input::Connected(peer(1)), secs(0));
    let mut announcements = Vec::new();
    for n in 1..=51 {
        a.put(db, 10, true, secs(n));
        a.machine.announce_at(db, secs(n));
        announcements.extend(published(&a.handle(Input::Tick, secs(n))));
    }
    assert_eq!(announcements.len(), 51);
    let hash = a.locals[&db].summary().vv_hash;
    let (verdict, outputs) = b.message(db, peer(3), &announcements[50], secs(60));
    assert_eq!(
        (verdict, outputs),
        (
            Verdict::Accept,
            vec![Output::StartSync(db, peer(1), Some(hash))]
        )
    );
    // Older ones are stale now, and the same again is too.
    for stale in [&announcements[49], &announcements[50], &announcements[0]] {
        assert_eq!(
            b.message(db, peer(3), stale, secs(61)),
            (Verdict::Ignore, vec![])
        );
    }
}

#[test]
fn announcements_of_an_earlier_boot_are_stale_too() {
    let db = database("d");
    let mut first = Node::new(1, db);
    let mut again = Node::new(1, db);
    let mut b = Node::new(2, db);
    again.machine.options.boot = 77;
    let announce = |node: &mut Node, n| {
        node.machine.announce_at(db, secs(n));
        published(&node.handle(Input::Tick, secs(n))).remove(0)
    };
    let old = [announce(&mut first, 1), announce(&mut first, 2)];
    let new = announce(&mut again, 3);
    for data in [&old[0], &old[1], &new] {
        assert_eq!(b.message(db, peer(1), data, secs(4)).0, Verdict::Accept);
    }
    for data in [&old[0], &old[1], &new] {
        assert_eq!(b.message(db, peer(1), data, secs(5)).0, Verdict::Ignore);
    }
}

#[test]
fn announcements_after_reopening_are_not_stale() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let mut b = Node::new(2, db);
    for n in [1, 2] {
        a.machine.announce_at(db, secs(n));
        let said = published(&a.handle(Input::Tick, secs(n))).remove(0);
        assert_eq!(b.message(db, peer(1), &said, secs(n)).0, Verdict::Accept);
        a.handle(Input::Closed(db), secs(n));
        a.handle(Input::Opened(db), secs(n));
    }
}

#[test]
fn equal_vectors_with_another_digest_are_a_disagreement() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let mut b = Node::new(2, db);
    let odd = Progress {
        digest: Digest(9),
        ..Progress::default()
    };
    a.locals.get_mut(&db).unwrap().advance(&odd);
    let now = a.machine.wake().unwrap();
    let data = published(&a.handle(Input::Tick, now)).remove(0);
    assert_eq!(
        b.message(db, peer(3), &data, now).1,
        [Output::Disagreement(db, peer(1))]
    );
}

#[test]
fn silent_subscriber_is_synced_and_reconnected_with_backoff() {
    let db = database("d");
    let mut a = Node::new(1, db);
    let time_limit = INTERVAL * DEAF_AFTER_INTERVALS;
    a.handle(Input::Connected(peer(2)), secs(0));
    a.handle(Input::Subscribed(peer(2), db), secs(0));
    let deaf = [
        Output::StartSync(db, peer(2), None),
        Output::Reconnect(peer(2)),
    ];
    let mut found = Vec::new();
    for now in 1..1_000 {
        let outputs = a.handle(Input::Tick, secs(now));
        if outputs.ends_with(&deaf) {
            found.push(now);
        }
    }
    let step = time_limit.as_secs();
    assert_eq!(found, [step, 3 * step, 7 * step, 15 * step]);
    // A word from it, and the patience begins again; it is not the first one, since the peer may just speak seldom.
    a.handle(
        Input::Message {
            database: db,
            from: peer(2),
            data: Bytes::from_static(b"x"),
        },
        secs(1_000),
    );
    assert!(
        !a.handle(Input::Tick, secs(1_000 + 16 * step - 1))
            .ends_with(&deaf)
    );
    assert!(
        a.handle(Input::Tick, secs(1_000 + 16 * step))
            .ends_with(&deaf)
    );
    // Gone, or no longer subscribed: nothing is expected.
    a.handle(Input::Unsubscribed(peer(2), db), secs(2_000));
    assert!(!a.handle(Input::Tick, secs(9_000)).ends_with(&deaf));
}

#[test]
fn gossip_is_rate_limited_and_sync_recovers_the_excess() {
    let db = database("d");
    let mut node = Node::new(1, db);
    let block = Node::new(2, db).put(db, 100, false, secs(1)).0;
    let data = Message::Block(block.bytes().clone()).encode();
    let flood = peer(3);
    let honest = peer(4);
    let pause = |outputs: &[Output]| {
        let pauses = outputs.iter().filter_map(|output| {
            if let Output::Pause(_, pause) = output {
                Some(*pause)
            } else {
                None
            }
        });
        pauses.sum::<Duration>()
    };
    for _ in 0..GOSSIP_COST_PER_PEER / GOSSIP_BLOCK_COST {
        let (verdict, outputs) = node.message(db, flood, &data, secs(1));
        assert_eq!(
            (verdict, pause(&outputs)),
            (Verdict::Accept, Duration::ZERO)
        );
    }
    // What was on its way is looked at, and the next is read later each time.
    let each = Duration::from_secs(GOSSIP_BLOCK_COST)
        / u32::try_from(GOSSIP_COST_PER_PEER_PER_SECOND).unwrap();
    let mut ahead = each;
    while ahead <= MAX_GOSSIP_AHEAD {
        let (verdict, outputs) = node.message(db, flood, &data, secs(1));
        assert_eq!(
            (verdict, pause(&outputs)),
            (Verdict::Accept, ahead.min(MAX_GOSSIP_PAUSE))
        );
        ahead += each;
    }
    let left_to_sync = vec![
        Output::Pause(flood, MAX_GOSSIP_PAUSE),
        Output::StartSync(db, flood, None),
    ];
    // Not even what is no message is looked at.
    for data in [&data, &Bytes::from_static(b"rubbish")] {
        assert_eq!(
            node.message(db, flood, data, secs(1)),
            (Verdict::Ignore, left_to_sync.clone())
        );
    }
    assert_eq!(
        node.message(db, honest, &data, secs(1)).0,
        Verdict::Accept,
        "nobody else pays for it"
    );
    let (verdict, outputs) = node.message(db, flood, &data, secs(3));
    assert_eq!(
        (verdict, pause(&outputs)),
        (Verdict::Accept, Duration::ZERO)
    );
    // Many identities that keep to their share are too many together. Then nobody is held up for it who does.
    let strangers = (0..100)
        .map(|n| peer(100 + n))
        .flat_map(|stranger| std::iter::repeat_n(stranger, 10));
    let judged = strangers
        .filter(|stranger| node.message(db, *stranger, &data, secs(10)).0 == Verdict::Accept)
        .count();
    assert_eq!(judged as u64, GOSSIP_COST / GOSSIP_BLOCK_COST);
    assert_eq!(
        node.message(db, honest, &data, secs(10)),
        (Verdict::Ignore, vec![Output::StartSync(db, honest, None)])
    );
}

#[test]
fn publishers_are_remembered_up_to_a_limit() {
    let rate = Rate::new(secs(0));
    let active_at = secs(0);
    let announce_at = secs(0);
    let publishers = BTreeMap::new();
    let mut topic = Topic {
        rate,
        active_at,
        announce_at,
        announced_at: None,
        publishers,
    };
    let announce = |n: usize, boot| {
        let mut publisher = [0; 32];
        publisher[..16].copy_from_slice(&ReplicaId((n as u128).to_be_bytes()).0);
        let database = database("d");
        let heads_hash = [0; 32];
        let vv_hash = [0; 32];
        let digest = Digest(0);
        Announce {
            database,
            publisher,
            boot,
            counter: 1,
            heads_hash,
            vv_hash,
            digest,
            interval_ms: 1,
            signature: [0; 64],
        }
    };
    for n in 0..MAX_PUBLISHERS_PER_DATABASE + 5 {
        topic.remember(&announce(n, 0));
        assert!(
            topic.is_stale(&announce(n, 0)),
            "the newest is always remembered"
        );
    }
    assert_eq!(topic.publishers.len(), MAX_PUBLISHERS_PER_DATABASE);
    for boot in 0..100 {
        topic.remember(&announce(7, boot));
    }
    assert_eq!(
        topic.publishers[&announce(7, 0).publisher].len(),
        MAX_BOOTS_PER_PUBLISHER
    );
}
