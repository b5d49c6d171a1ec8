//! Decodes the messages between members: frames, heartbeats, calls and reads.
#![no_main]

use crdt::Zip215;
use hoarder_proto::wire::{Heartbeat, read_any};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    read_any(data);
    if let Ok(heartbeat) = Heartbeat::decode(data.to_vec().into()) {
        let _ = heartbeat.verify(&mut Zip215(rand::rng()));
    }
});
