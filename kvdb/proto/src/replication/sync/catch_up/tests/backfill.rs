//! A first copy takes the history that its rows cover.

use crdt::testing::world::database;
use crdt::{Block, Zip215};

use super::super::backfill::HistoryCursor;
use super::*;
use crate::engine::machine::Work;

type Peer = Node<MemoryStore>;

fn state(node: &Peer) -> ReplicaState {
    let view = node.engine.store().view(&database()).unwrap();
    view.state().unwrap()
}

fn discard_history(node: &mut Peer) {
    let work = Work::Truncate {
        database: database(),
        through: u64::MAX,
        limit: usize::MAX,
    };
    node.turn(vec![work.into()]);
}

fn first_copy(writer: &Peer) -> Peer {
    let mut hub = Node::in_memory(database(), 9);
    hub.step(MirrorStep::Start {
        goal: Goal::Join,
        witness: None,
        sender: Bytes::new(),
        keys: 0,
        is_fresh: false,
        expects_backfill: true,
    });
    let mut link = Link::to(writer);
    while !link.advance(&mut hub, Goal::Join, 64 << 10) {}
    let outcome = link.finish(&mut hub, u64::MAX, |_| {});
    assert_eq!(outcome, SnapshotOutcome::Joined);
    hub
}

/// The frames that the writer sends for subscribers with these blocks.
fn frames(writer: &Peer, hub: &Peer, subscribers: &[VersionVector]) -> Vec<Vec<Block>> {
    let view = writer.engine.store().view(&database()).unwrap();
    let mut cursor = HistoryCursor::new(state(hub).floors, subscribers.to_vec());
    let frames = std::iter::repeat_with(|| cursor.read(&view).unwrap());
    let decode = |bytes| Block::from_store(bytes).unwrap();
    frames
        .take_while(|it| !it.is_empty())
        .map(|frame| frame.into_iter().map(decode).collect())
        .collect()
}

fn store(hub: &mut Peer, blocks: &[Block]) -> bool {
    let taken = hub.step(MirrorStep::Backfill(blocks.to_vec()));
    let view = hub.engine.store().view(&database()).unwrap();
    let verified = crate::verify::verify(&view, &database(), &mut Zip215(rand::rng()));
    assert!(verified.is_sound(), "{verified:?}");
    taken.is_backfilled
}

#[test]
fn backfill_resumes_and_ends_at_the_blocks_of_the_subscriber() {
    let [mut writer, mut other] = [1, 2].map(|number| Node::in_memory(database(), number));
    writer.write(vec![put(0, 10)], None);
    discard_history(&mut writer);
    writer.write(vec![put(1, 10)], None);
    let laptop = [state(&writer).merged()];
    for at in 0..600 {
        other.pull(&writer, usize::MAX);
        other.write(vec![put(at % 7, 600)], None);
        writer.write(vec![put(at % 5, 10)], None);
        writer.pull(&other, usize::MAX);
    }
    let mut hub = first_copy(&writer);
    writer.write(vec![put(2, 10)], None);
    hub.pull(&writer, usize::MAX);

    let interrupted = frames(&writer, &hub, &laptop);
    assert!(interrupted.len() > 2);
    assert!(store(&mut hub, &interrupted[0]));
    // A repeated frame is harmless, and a gap is refused.
    assert!(store(&mut hub, &interrupted[0]));
    assert!(!store(&mut hub, &interrupted[2]));
    for frame in frames(&writer, &hub, &laptop) {
        assert!(store(&mut hub, &frame));
    }
    assert_eq!(state(&hub).floors, laptop[0]);
    assert_eq!(state(&hub).meta.digest, state(&writer).meta.digest);
}

#[test]
fn copy_that_has_discarded_history_takes_none() {
    let mut writer = Node::in_memory(database(), 1);
    writer.write(vec![put(0, 10)], None);
    writer.write(vec![(put(0, 0).0, Op::Delete), put(1, 10)], None);
    let mut hub = first_copy(&writer);
    let frames = frames(&writer, &hub, &[VersionVector::default()]);
    discard_history(&mut hub);
    assert!(!store(&mut hub, &frames[0]));
    assert_eq!(state(&hub).meta.history_bytes, 0);
}

#[test]
fn writer_sends_no_more_than_the_current_values_and_a_mebibyte() {
    let mut writer = Node::in_memory(database(), 1);
    for at in 0..10 {
        writer.write(vec![put(at, 200_000)], None);
    }
    let subscribers = [VersionVector::default(), state(&writer).merged()];
    for overwrites in 0..=6 {
        let hub = first_copy(&writer);
        let sent = frames(&writer, &hub, &subscribers).concat().len();
        let first_writes = if overwrites < 6 { 10 } else { 0 };
        assert_eq!(sent, first_writes + overwrites);
        writer.write(vec![put(0, 200_000)], None);
    }
}

#[test]
fn writer_sends_nothing_for_a_subscriber_that_needs_rows_anyway() {
    let mut writer = Node::in_memory(database(), 1);
    writer.write(vec![put(0, 10)], None);
    discard_history(&mut writer);
    writer.write(vec![put(1, 10)], None);
    let hub = first_copy(&writer);
    assert!(frames(&writer, &hub, &[VersionVector::default()]).is_empty());
}
