use crdt::testing::FakeSigner;
use crdt::testing::world::{database, key};
use crdt::{Author, Block, Change, Dot, Draft, Ed25519Signer, Op, Signer as _, Stamp};

use super::super::origins::Origins;
use super::{blocks, writer};
use crate::engine::types::Progress;
use crate::identity::peer_of;
use crate::limits::replication::{MAX_STRANGE_ENTRIES, REPORT_INTERVAL};
use crate::replication::Moment;

fn public_key() -> [u8; 32] {
    Ed25519Signer::from_seed([1; 32]).public_key()
}

fn block(public_key: [u8; 32], nonce: u64, seq: u64) -> Block {
    let op = Op {
        key: key("/k"),
        change: Change::Put {
            value: "v".into(),
            expiry: None,
        },
        superseded: Vec::new(),
        kept: Vec::new(),
    };
    let draft = Draft {
        database: database(),
        author: Author { public_key, nonce },
        seq,
        stamp: Stamp(seq),
        parents: Vec::new(),
        ops: vec![op],
        answers: Vec::new(),
    };
    Block::seal(draft, &FakeSigner(public_key)).unwrap()
}

#[test]
fn only_the_first_arrival_of_a_block_counts() {
    let mut origins = Origins::default();
    let key = public_key();
    let arrivals = [2, 2, 1, 3].map(|seq| origins.receive(&block(key, 0, seq)));
    assert_eq!(arrivals, [peer_of(&key), None, None, peer_of(&key)]);
    assert!(arrivals[0].is_some());
}

#[test]
fn block_that_was_imported_or_written_here_has_no_remote_author() {
    let mut origins = Origins::default();
    let received = block(public_key(), 0, 2);
    let dot = |seq| Dot {
        seq,
        ..received.dot()
    };
    assert_eq!(origins.remote_author(&dot(1)), None);
    let author = origins.receive(&received);
    assert_eq!(origins.remote_author(&dot(2)), author.as_ref());
    assert_eq!(origins.remote_author(&dot(3)), None);
    // A peer can send this node's own block back to it.
    let written = Progress {
        sealed: vec![received.clone()],
        ..Progress::default()
    };
    origins.advance(&blocks(&[]), &written, Moment::ZERO);
    origins.advance(&blocks(&[]), &Progress::default(), Moment::ZERO);
    assert_eq!(origins.remote_author(&dot(2)), None);
}

#[test]
fn block_whose_key_is_no_identity_is_not_recorded() {
    let mut keys = (0..=u8::MAX).map(|byte| [byte; 32]);
    let block = block(keys.find(|key| peer_of(key).is_none()).unwrap(), 0, 1);
    let mut origins = Origins::default();
    assert_eq!(origins.receive(&block), None);
    assert_eq!(origins.author(&block.dot().replica), None);
}

#[test]
fn writers_are_remembered_up_to_a_limit() {
    let mut origins = Origins::default();
    let key = public_key();
    let mut writers = Vec::new();
    for nonce in 0..=MAX_STRANGE_ENTRIES as u64 {
        let block = block(key, nonce, 1);
        origins.receive(&block);
        assert!(origins.author(&block.dot().replica).is_some());
        writers.push(block.dot().replica);
    }
    let known = writers
        .iter()
        .filter(|writer| origins.author(writer).is_some());
    assert!(known.count() <= MAX_STRANGE_ENTRIES);
}

#[test]
fn peer_lags_only_once_its_report_is_overdue() {
    let mut origins = Origins::default();
    // This node merges one block a second, and the peer has reported the first 100.
    for seq in 1..=300 {
        let now = Moment::from_secs(seq);
        origins.advance(&blocks(&[seq - 1]), &Progress::default(), now);
        let mut theirs = blocks(&[seq.min(100)]);
        origins.add_unreported(&mut theirs, &blocks(&[seq]), now);
        let unreported_for = now.saturating_sub(Moment::from_secs(101));
        if unreported_for <= REPORT_INTERVAL {
            assert_eq!(theirs, blocks(&[seq]));
        } else if unreported_for >= REPORT_INTERVAL + Moment::from_secs(10) {
            assert_eq!(theirs, blocks(&[100]), "{seq}");
        }
    }
}

#[test]
fn own_blocks_and_old_blocks_are_never_assumed_to_be_at_a_peer() {
    let mut origins = Origins::default();
    origins.own_writer = Some(writer(0));
    origins.advance(&blocks(&[]), &Progress::default(), Moment::ZERO);
    for (now, assumed) in [(REPORT_INTERVAL, [0, 1]), (2 * REPORT_INTERVAL, [0, 0])] {
        let mut theirs = blocks(&[]);
        origins.add_unreported(&mut theirs, &blocks(&[1, 1]), now);
        assert_eq!(theirs, blocks(&assumed));
    }
}
