//! Whatever members say to each other has one encoding: frames, heartbeats, calls and what they carry.
#![no_main]
#![allow(dead_code, unused_imports, reason = "a part of hoarder")]

extern crate self as kvdb;

mod members;

use bytes::Bytes;
use crdt::{Key, Zip215};
use libfuzzer_sys::fuzz_target;

pub use members::*;
use wire::{Answer, Ask, Beat, Frame, Get, Operation, Refusal, Reply, frame_len, header};

fuzz_target!(|data: &[u8]| {
    let bytes = || Bytes::copy_from_slice(data);
    if let Ok(frame) = Frame::decode(bytes()) {
        let again = frame.encode();
        assert_eq!(again, data, "two encodings of {frame:?}");
        assert_eq!(frame_len(header(&again).unwrap()).unwrap(), data.len());
    }
    if let Ok(beat) = Beat::decode(bytes()) {
        assert_eq!(beat.encode(), data, "two encodings of {beat:?}");
        let _ = beat.verify(&mut Zip215(rand::rng()));
    }
    if let Ok(operation) = Operation::decode(bytes()) {
        assert_eq!(operation.encode(), data, "two encodings of {operation:?}");
    }
    if let Ok(answer) = Answer::decode(bytes()) {
        assert_eq!(answer.encode(), data, "two encodings of {answer:?}");
    }
    if let Ok(get) = Get::decode(bytes()) {
        assert_eq!(get.encode(), data, "two encodings of {get:?}");
    }
    if let Ok(ask) = Ask::decode(bytes()) {
        // A key, a prefix or a place may be written in several ways.
        assert_eq!(Ask::decode(ask.encode()).unwrap(), ask);
    }
    if let Ok(reply) = Reply::decode(bytes()) {
        assert_eq!(Reply::decode(reply.encode()).unwrap(), reply);
    }
    if let Ok(outcomes) = wire::decode_outcomes(bytes()) {
        assert_eq!(
            wire::encode_outcomes(&outcomes),
            data,
            "two encodings of {outcomes:?}"
        );
    }
    // Ops may say nothing in more than one way.
    if let Ok(ops) = wire::decode_ops(bytes()) {
        assert_eq!(wire::decode_ops(wire::encode_ops(&ops)).unwrap(), ops);
    }
    if let Ok(refusal) = Refusal::decode(bytes()) {
        // Its words are read as well as may be, and cut.
        Refusal::decode(refusal.encode()).unwrap();
    }
    let key = Key::parse("/k").unwrap();
    if let Ok(entry) = wire::decode_entry(&key, bytes()) {
        assert_eq!(
            wire::encode_entry(&entry),
            data,
            "two encodings of an entry"
        );
    }
});
