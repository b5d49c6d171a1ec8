//! The files beside RocksDB's records, and the tokens of watches: read or refused, and what is read has one meaning.
#![no_main]
#![allow(dead_code, unused_imports, reason = "a part of kvdb")]

// Of libp2p only names and addresses are needed.
extern crate self as libp2p;
extern crate self as rocksdb;

#[path = "../../kvdb/src/known/file.rs"]
mod known;
#[path = "../../kvdb/src/limits.rs"]
mod limits;
#[path = "../../kvdb/src/backup/manifest.rs"]
mod manifest;
#[path = "../../kvdb/src/remembered/file.rs"]
mod remembered;
#[path = "../../kvdb/src/shards/notes.rs"]
mod shards;
mod store;
#[path = "../../kvdb/src/watch/token.rs"]
mod token;

use libfuzzer_sys::fuzz_target;

pub use libp2p_identity::PeerId;
pub use multiaddr::{self, Multiaddr};
pub use store::{Error, ErrorKind};

/// As `kvdb` has it.
mod net {
    pub mod sync {
        use std::collections::BTreeMap;
        pub type Holders = BTreeMap<crdt::DatabaseId, BTreeMap<crate::PeerId, crdt::VersionVector>>;
    }
}

/// Nothing is written here.
mod identity {
    pub fn write_synced(_: &std::path::Path, _: &std::path::Path, _: &[u8]) -> std::io::Result<()> {
        Ok(())
    }
}

fuzz_target!(|data: &[u8]| {
    store::judge_log(data);
    let text = String::from_utf8_lossy(data);
    for read_any in [
        known::read_any,
        manifest::read_any,
        remembered::read_any,
        shards::read_any,
        token::read_any,
    ] {
        read_any(&text);
    }
});
