//! Checks of format version 2 that the fuzz targets and the corpus tests share. Not part of the public API.
//!
//! Block validity does not cover the meaning of touches, requests and ballots, so the checks merge their input into a replica
//! and read back what it would store and send.

#![expect(clippy::unwrap_used, reason = "a check fails by panicking")]

use bytes::Bytes;
use crdt::ballots::Ballots;
use crdt::snapshot::{Chunk, chunk_hash, read_piece};
use crdt::testing::world::{Node, database, key, put};
use crdt::testing::{FakeSigner, Reference};
use crdt::{
    Author, Block, Change, Cursor, Draft, Env, Key, KeyRange, LocalOp, LocalWrite, Op, Order,
    Projection, RequestId, Stamp, Store as _, Token, View as _,
};

use super::layout::{self, Writer};

const MAX_PARTS: usize = 16;

/// Splits the input into parts, each preceded by a two-byte length.
fn parts(mut data: &[u8]) -> impl Iterator<Item = Bytes> {
    let next = move || {
        let (len, rest) = data.split_first_chunk()?;
        let part;
        (part, data) = rest.split_at(rest.len().min(usize::from(u16::from_be_bytes(*len))));
        Some(Bytes::copy_from_slice(part))
    };
    std::iter::from_fn(next).take(MAX_PARTS)
}

/// Merges the parts that are blocks, ignoring signatures, then touches a key. Returns how many blocks were merged.
pub fn merge_blocks(data: &[u8]) -> usize {
    let mut node = Node::new(1);
    let blocks = parts(data).filter_map(|part| Block::from_store(part).ok());
    // The engine gives a replica only the blocks of its own database.
    for block in blocks.filter(|block| block.database() == database()) {
        node.deliver(vec![block], 1);
    }
    let merged = node.blocks().len();
    node.group(vec![(
        Some(RequestId([1; 16])),
        vec![LocalOp::touch(key("/k"), None)],
    )]);
    check_state(&node);
    merged
}

/// Stores the parts as ballot records, and takes over as decider. Returns whether that recovered a proposal.
pub fn take_over(data: &[u8]) -> bool {
    let mut node = Node::new(1);
    for (seq, value) in (1..).zip(parts(data)) {
        let draft = Draft {
            database: database(),
            author: Author {
                public_key: [9; 32],
                nonce: 0,
            },
            seq,
            stamp: Stamp(seq),
            parents: Vec::new(),
            ops: vec![Op {
                key: Key::ballots(),
                change: Change::Put {
                    value,
                    expiry: None,
                },
                superseded: Vec::new(),
                kept: (1..seq).collect(),
            }],
            answers: Vec::new(),
        };
        node.deliver(vec![Block::seal(draft, &FakeSigner([9; 32])).unwrap()], 1);
    }
    let recovered = decide(&mut node);
    check_state(&node);
    recovered
}

/// Runs one term as the only voter.
fn decide(node: &mut Node) -> bool {
    let read = |node: &Node| Ballots::read(database(), &node.store.view(&database()).unwrap());
    let mut env = Env {
        now: node.now,
        signer: &FakeSigner([1; 32]),
        random: &mut || 7,
    };
    let before = read(node).unwrap();
    let (term, promise) = before.promise(0, &mut env).unwrap();
    assert!(before.highest().is_none_or(|(it, _)| it < term.ballot()));
    node.deliver(vec![promise], 1);
    let write = LocalWrite {
        token: Token(1),
        request: Some(RequestId([1; 16])),
        ops: vec![put("/k", "v")],
    };
    let proposal = {
        let view = node.store.view(&database()).unwrap();
        read(node)
            .unwrap()
            .propose(&term, &[write], &mut env, &view)
    };
    let Some(proposal) = proposal.unwrap() else {
        return false;
    };
    node.deliver(proposal.blocks, 1);
    let chosen = read(node).unwrap().unfinished().map(|(_, blocks)| blocks);
    if proposal.recovers {
        assert_eq!(chosen, before.unfinished().map(|(_, blocks)| blocks));
    }
    node.deliver(chosen.unwrap_or_default(), 1);
    proposal.recovers
}

/// Asserts that the state matches the merged blocks, and that its records and its snapshot can be decoded again.
fn check_state(node: &Node) {
    let reference = Reference::fold(&node.blocks());
    assert_eq!(node.replica.meta().digest, reference.digest);
    let view = node.store.view(&database()).unwrap();
    let mut writer = Writer::default();
    for found in view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows) {
        let (key, row) = found.unwrap();
        let stored = layout::read_row_key(writer.row_key(0, &key).bytes());
        assert_eq!(stored.as_ref(), Ok(&key));
        for expiry in row.siblings().iter().filter_map(|sibling| sibling.expiry) {
            let index = writer.expiry_key(0, expiry, &key).bytes();
            let stored = layout::read_expiry(index, &[layout::RECORD_VERSION]);
            assert_eq!(stored, Ok((expiry, key.clone())));
        }
    }
    for (_, record) in view.requests(None).map(Result::unwrap) {
        let stored = layout::read_request(writer.request(&record).bytes());
        assert_eq!(stored, Ok(record));
    }
    let state = view.state().unwrap();
    let mut next = Some(Cursor::Replicas(None));
    while let Some(cursor) = next {
        let piece = read_piece(&view, &state, &cursor, 256).unwrap();
        Chunk::verify(&database(), chunk_hash(&piece.bytes), piece.bytes).unwrap();
        next = piece.next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::corpus;

    #[test]
    fn blocks_from_fuzzing_leave_a_readable_state() {
        let inputs = corpus("version2");
        let merged: usize = inputs.iter().map(|data| merge_blocks(data)).sum();
        assert!(merged > inputs.len(), "only {merged} blocks were merged");
    }

    #[test]
    fn decider_takes_over_from_ballot_records_from_fuzzing() {
        let inputs = corpus("ballots");
        let recovered = inputs.iter().filter(|data| take_over(data)).count();
        assert!(recovered > 0, "no proposal was recovered");
    }
}
