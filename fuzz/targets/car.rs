//! A CAR file is refused, or its blocks round-trip. The checks of an import never panic.
#![no_main]

use std::collections::BTreeSet;
use std::sync::Arc;

use crdt::{Block, BlockHash, Signed, Verifier, VersionVector};
use kvdb_proto::identity::peer_of;
use kvdb_proto::internal::car::{
    CarError, CarImport, CarReader, car_header, parse_version, push_section, version_text,
};
use libfuzzer_sys::fuzz_target;

/// The fuzzer cannot sign.
struct Credulous;

impl Verifier for Credulous {
    fn verify(&mut self, batch: &[Signed]) -> Vec<bool> {
        vec![true; batch.len()]
    }
}

fn read(file: &[u8]) -> Result<Vec<bytes::Bytes>, CarError> {
    let mut reader = CarReader::open(file)?;
    std::iter::from_fn(|| reader.next_block().transpose()).collect()
}

fn write(blocks: &[bytes::Bytes]) -> Vec<u8> {
    let last = blocks.last().map(|it| BlockHash::of(it));
    let mut file = car_header(&BTreeSet::from_iter(last));
    for block in blocks {
        push_section(&mut file, BlockHash::of(block), block);
    }
    file
}

fuzz_target!(|data: &[u8]| {
    if let Ok(version) = parse_version(&String::from_utf8_lossy(data)) {
        assert_eq!(parse_version(&version_text(&version)).unwrap(), version);
    }
    // Nor can it hash, so other input becomes the only block of a file.
    let blocks = read(data).unwrap_or_else(|_| vec![data.to_vec().into()]);
    let file = write(&blocks);
    assert_eq!(read(&file).unwrap(), blocks);
    let Some(Ok(first)) = blocks.first().cloned().map(Block::from_store) else {
        return;
    };
    if let Some(me) = peer_of(&first.author().public_key) {
        let known = [(first.database(), VersionVector::default())].into();
        let mut import = CarImport::begin(&file[..], known, me, Arc::default()).unwrap();
        while import.step(&mut Credulous).is_ok_and(|it| !it.is_empty()) {}
    }
});
