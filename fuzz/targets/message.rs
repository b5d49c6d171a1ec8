//! A gossip message has one encoding.
#![no_main]

use bytes::Bytes;
use crdt::Zip215;
use kvdb_proto::replication::wire::Message;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Ok(message) = Message::decode(Bytes::copy_from_slice(data)) {
        assert_eq!(message.encode(), data, "two encodings of {message:?}");
        if let Message::Announce(announce) = message {
            let _ = announce.verify(&mut Zip215(rand::rng()));
        }
    }
});
