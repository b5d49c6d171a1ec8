//! Blocks of version 3, whose address and signature cover large values through their hashes.

use bytes::Bytes;
use crdt::internal::links::{join, split};
use crdt::testing::Reference;
use crdt::{
    Author, Block, BlockHash, Change, DatabaseId, Draft, Ed25519Signer, Env, Input, Op,
    PendingLimits, Replica, ReplicaState, Signer as _, Source, Stamp, Store as _, WallTime, Zip215,
};
use sha2::{Digest as _, Sha256};

const DATABASE: DatabaseId = DatabaseId([7; 32]);

fn signer() -> Ed25519Signer {
    Ed25519Signer::from_seed([1; 32])
}

/// A block with a value of each length, at keys that are longer than a linked value.
fn block(lengths: &[usize]) -> Block {
    let op = |(number, len): (u8, &usize)| Op {
        key: format!("/{number}{}", "k".repeat(300)).parse().unwrap(),
        change: Change::Put {
            value: vec![number; *len].into(),
            expiry: None,
        },
        superseded: Vec::new(),
        kept: Vec::new(),
    };
    let draft = Draft {
        database: DATABASE,
        author: Author {
            public_key: signer().public_key(),
            nonce: 1,
        },
        seq: 1,
        stamp: Stamp(1),
        parents: Vec::new(),
        ops: (0..).zip(lengths).map(op).collect(),
        answers: Vec::new(),
    };
    Block::seal_linked(draft, true, &signer()).unwrap()
}

fn verify(bytes: impl Into<Bytes>) -> Option<Block> {
    Block::verify(bytes.into(), &mut Zip215(rand::rng())).ok()
}

#[test]
fn address_is_the_hash_of_the_block_with_links_in_place_of_large_values() {
    assert_eq!(block(&[256]).version(), 1);
    let block = block(&[256, 257]);
    let value = format!("590101{}", "01".repeat(257));
    let link = format!(
        "d82a58250001551220{}",
        hex::encode(Sha256::digest([1; 257]))
    );
    let expected = hex::decode(hex::encode(block.bytes()).replace(&value, &link)).unwrap();
    let (linked, values) = split(block.bytes());
    assert_eq!(
        (block.version(), &linked[..], values.len()),
        (3, &expected[..], 1)
    );
    assert_eq!(join(&linked, &values).as_ref(), Some(block.bytes()));
    let hashes = [
        block.hash(),
        BlockHash::of(block.bytes()),
        Block::from_store(block.bytes().clone()).unwrap().hash(),
        verify(block.bytes().clone()).unwrap().hash(),
    ];
    assert_eq!(hashes, [BlockHash(Sha256::digest(expected).into()); 4]);
    assert_eq!(verify(linked), None, "a block needs its values");
}

#[test]
fn signature_covers_every_byte() {
    let block = block(&[257]);
    for (at, bit) in (0..block.bytes().len()).flat_map(|at| [(at, 1), (at, 2)]) {
        let mut changed = block.bytes().to_vec();
        changed[at] ^= bit;
        assert_eq!(verify(changed), None, "byte {at}");
    }
}

#[test]
fn digest_does_not_depend_on_which_values_are_linked() {
    let block = block(&[0, 300, 256, 70_000, 5, 257]);
    let mut store = crdt::testing::MemoryStore::default();
    store.create(DATABASE);
    let mut replica = Replica::resume(DATABASE, ReplicaState::default(), PendingLimits::default());
    let env = &mut Env {
        now: WallTime(1),
        signer: &signer(),
        random: &mut || 1,
    };
    let input = Input::Blocks {
        blocks: vec![block.clone()],
        source: Source(1),
    };
    let view = store.view(&DATABASE).unwrap();
    let mut turn = replica.begin();
    replica.handle(input, env, &view, &mut turn).unwrap();
    assert_eq!(replica.meta().digest, Reference::fold([&block]).digest);
}
