//! Text files and watch tokens are rejected or round-trip; write-ahead logs are classified correctly.
#![no_main]

use kvdb_proto::expiry::internal as copies;
use kvdb_proto::format::watermark::Watermark;
use kvdb_proto::format::{manifest, peer_addresses, peer_progress, shard_index, wal};
use kvdb_proto::purge::{PurgeMachine, Request};
use libfuzzer_sys::fuzz_target;
use sha2::{Digest as _, Sha256};

fuzz_target!(|data: &[u8]| {
    Watermark::decode(data);
    if let Some(survey) = copies::Survey::decode(data.to_vec().into()) {
        assert_eq!(copies::Survey::decode(survey.encode()), Some(survey));
    }
    if let Some(request) = copies::Request::decode(data.to_vec().into()) {
        assert_eq!(copies::Request::decode(request.encode()), Some(request));
    }
    if let Some(request) = Request::decode(data.to_vec().into()) {
        assert_eq!(Request::decode(request.encode()), Some(request));
    }
    if let Some(machine) = PurgeMachine::decode(&[data, &Sha256::digest(data)].concat().into()) {
        let saved = machine.encode();
        assert_eq!(PurgeMachine::decode(&saved).unwrap().encode(), saved);
    }
    wal::judge_any(data);
    let text = String::from_utf8_lossy(data);
    manifest::read_any(&text);
    peer_addresses::read_any(&text);
    peer_progress::read_any(&text);
    shard_index::read_any(&text);
    kvdb_proto::watch::read_any(&text);
});
