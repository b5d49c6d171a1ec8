use std::collections::BTreeSet;
use std::sync::Arc;

use crdt::{Author, Block, Change, Draft, Ed25519Signer, Op, Parent, Signer as _, Stamp, Zip215};

use super::*;
use crate::access::Policy;

const DATABASE: DatabaseId = DatabaseId([7; 32]);

/// Three blocks of one writer.
fn chain() -> Vec<Block> {
    chain_of(&[(1, 1), (1, 2), (1, 3)])
}

/// Blocks with these authors and seqs, each on the one before.
fn chain_of(writes: &[(u8, u64)]) -> Vec<Block> {
    let mut blocks = Vec::<Block>::new();
    for &(author, seq) in writes {
        let signer = Ed25519Signer::from_seed([author; 32]);
        // The second block links its value.
        let len = if blocks.len() == 1 { 257 } else { 1 };
        let public_key = signer.public_key();
        let value = vec![b'v'; len].into();
        let parent = blocks.last().map(|previous| Parent {
            dot: previous.dot(),
            hash: previous.hash(),
        });
        let op = Op {
            key: "/k".parse().unwrap(),
            change: Change::Put {
                value,
                expiry: None,
            },
            superseded: Vec::new(),
            kept: Vec::new(),
        };
        let draft = Draft {
            database: DATABASE,
            author: Author {
                public_key,
                nonce: 1,
            },
            seq,
            stamp: Stamp(blocks.len() as u64 + 1),
            parents: Vec::from_iter(parent),
            ops: vec![op],
            answers: Vec::new(),
        };
        blocks.push(crdt::Block::seal_linked(draft, true, &signer).unwrap());
    }
    blocks
}

fn file(blocks: &[Block]) -> Vec<u8> {
    let mut file = car_header(&BTreeSet::from_iter(blocks.last().map(Block::hash)));
    for block in blocks {
        push_section(&mut file, block.hash(), block.bytes());
    }
    file
}

/// The number of blocks that a node with this version accepts.
fn check(file: &[u8], version: &str) -> Result<usize, CarError> {
    check_with(file, version, Policy::default())
}

fn check_with(file: &[u8], version: &str, policy: Policy) -> Result<usize, CarError> {
    let known = [(DATABASE, parse_version(version)?)].into();
    let policy = Arc::new(policy);
    let mut import = CarImport::begin(file, known, PeerId::random(), policy)?;
    let mut count = 0;
    loop {
        match import.step(&mut Zip215(rand::rng()))?.len() {
            0 => return Ok(count),
            more => count += more,
        }
    }
}

#[test]
fn every_truncation_and_every_changed_byte_is_refused() {
    let whole = file(&chain());
    assert_eq!(check(&whole, "").unwrap(), 3);
    for at in 0..whole.len() {
        let cut = check(&whole[..at], "");
        assert!(matches!(cut, Err(CarError::Truncated { .. })), "{at}");
        let mut changed = whole.clone();
        changed[at] ^= 1;
        assert!(check(&changed, "").is_err(), "{at}");
    }
}

#[test]
fn file_must_connect_to_the_version() {
    let blocks = chain();
    let last = file(&blocks[2..]);
    let first = blocks[0].dot();
    let error = check(&last, "").unwrap_err().to_string();
    assert!(error.contains(&format!(": {first} to 2;")), "{error}");
    let error = check(&last, &first.to_string()).unwrap_err().to_string();
    assert!(
        error.contains(&format!(": {};", blocks[1].dot())),
        "{error}"
    );
    assert_eq!(check(&last, &blocks[1].dot().to_string()).unwrap(), 1);
}

#[test]
fn block_of_another_author_needs_a_writer_that_builds_on_it() {
    let writer = crate::identity::peer_of(&Ed25519Signer::from_seed([1; 32]).public_key());
    let check = |writes| {
        let policy = Policy {
            allow: crate::access::Allow::Listed(writer.into_iter().collect()),
            ..Policy::default()
        };
        check_with(&file(&chain_of(writes)), "", policy)
    };
    assert_eq!(check(&[(2, 1), (3, 1), (1, 1)]).unwrap(), 3);
    assert!(matches!(
        check(&[(2, 1), (1, 1), (3, 1)]),
        Err(CarError::Author { .. })
    ));
}

#[test]
fn version_2_is_refused_by_name() {
    let error = check(b"\x0a\xa1\x67version\x02", "").unwrap_err();
    assert!(error.to_string().contains("CAR version 2"), "{error}");
}

#[test]
fn oversized_section_is_refused_before_it_is_read() {
    for length in [&[0xff, 0xff, 0xff, 0x7f][..], &[0xff; 10]] {
        let file = [&file(&[])[..], length].concat();
        assert!(matches!(check(&file, ""), Err(CarError::Malformed { .. })));
    }
}

#[test]
fn fuzz_corpus_is_read_or_refused() {
    let is_whole = |file: &&bytes::Bytes| {
        CarReader::open(&file[..]).is_ok_and(|mut reader| {
            std::iter::from_fn(|| reader.next_block().transpose()).all(|it| it.is_ok())
        })
    };
    assert!(crate::corpus::corpus("car").iter().filter(is_whole).count() > 0);
}
