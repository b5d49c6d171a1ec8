//! Decodes the messages between members: frames, heartbeats, calls and reads; and those between subscribers.
#![no_main]

use crdt::Zip215;
use hoarder_proto::wire::{DeltaCodec, Heartbeat, read_any};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    read_any(data);
    kvdb_sharing::read_any(data);
    hoarder_proto::replicas::read_any(data);
    hoarder_proto::internal::decode_checksums(data);
    // As a stream of messages separated by 0xff.
    let [mut codec, mut sender, mut receiver] = <[DeltaCodec; 3]>::default();
    let messages = data.split(|byte| *byte == 0xff);
    let frames = messages.map_while(|message| codec.decode(message.to_vec().into()).ok());
    for frame in frames.flatten() {
        let again = sender.encode(frame.clone()).into_iter();
        let decoded = again.filter_map(|message| receiver.decode(message).unwrap());
        assert!(decoded.eq([frame]));
    }
    if let Ok(heartbeat) = Heartbeat::decode(data.to_vec().into()) {
        let _ = heartbeat.verify(&mut Zip215(rand::rng()));
    }
});
