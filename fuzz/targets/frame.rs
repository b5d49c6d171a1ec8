//! A sync frame has one encoding, and a catch-up or packed frame survives its own.
#![no_main]

use bytes::Bytes;
use kvdb_proto::replication::internal::catch_up::AnyFrame;
use kvdb_proto::replication::wire::{Frame, PROTOCOL_VERSION, frame_len, header};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Some(head) = data.first_chunk::<4>()
        && let Ok(len) = frame_len(*head)
    {
        assert_eq!(u32::from_be_bytes(*head) as usize, len);
    }
    // A position may share less than it could with the one before.
    if let Ok(frame @ (AnyFrame::CatchUp(..) | AnyFrame::Packed(_))) =
        AnyFrame::decode(Bytes::copy_from_slice(data))
    {
        assert_eq!(AnyFrame::decode(frame.encode()), Ok(frame));
    }
    if let Ok(frame) = Frame::decode(Bytes::copy_from_slice(data)) {
        // Error frames and other versions' hellos are decoded leniently.
        match &frame {
            Frame::Error { .. } => return,
            Frame::Hello(hello) if hello.version != PROTOCOL_VERSION => return,
            _ => {}
        }
        let again = frame.encode();
        assert_eq!(again, data, "two encodings of {frame:?}");
        assert_eq!(frame_len(header(&again).unwrap()).unwrap(), data.len());
    }
});
