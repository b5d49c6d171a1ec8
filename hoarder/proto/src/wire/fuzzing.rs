//! The decoder checks that the fuzz target and the corpus test share.

use bytes::Bytes;
use crdt::{Key, WallTime};
use kvdb_proto::watch::internal::Marked;

use super::channels::ChannelFrame;
use super::ops::{decode_write, encode_write};
use super::read::{decode_marked, encode_marked};
use super::selection::{decode_keys, encode_keys};
use super::{
    Answer, Body, Frame, Get, Heartbeat, Operation, Refusal, decode_entry, decode_ops,
    decode_outcomes, encode_entry, encode_ops, encode_outcomes, frame_len, header,
};
use crate::read::{Request, Response, Version};

/// Runs every decoder on arbitrary bytes, and returns how many accepted them.
pub fn read_any(data: &[u8]) -> usize {
    let bytes = || Bytes::copy_from_slice(data);
    let canonical = [
        Frame::decode(bytes()).map(|frame| frame.encode()),
        ChannelFrame::decode(bytes()).map(|frame| frame.encode()),
        Heartbeat::decode(bytes()).map(|heartbeat| heartbeat.encode()),
        Operation::decode(bytes()).map(|operation| operation.encode()),
        Answer::decode(bytes()).map(|answer| answer.encode()),
        decode_write(bytes()).map(|ops| encode_write(&ops, WallTime(0))),
        Get::decode(bytes()).map(|get| get.encode()),
        decode_outcomes(bytes()).map(|outcomes| encode_outcomes(&outcomes)),
    ];
    let entry =
        Key::parse("/k").map(|key| decode_entry(&key, bytes()).map(|entry| encode_entry(&entry)));
    let body = match Body::decode(bytes()) {
        Ok(Body::Agreement(message)) => Some(message.encode()),
        Ok(Body::Delegation(message)) => Some(message.encode()),
        Ok(Body::Time(message)) => Some(message.encode()),
        Ok(Body::Operation(write, bound @ Some(_))) => Some(write.encode_bounded(bound)),
        _ => None,
    };
    let mut accepted = 0;
    for encoded in canonical.into_iter().chain(entry).flatten().chain(body) {
        assert_eq!(encoded, data, "one value has two encodings");
        assert_eq!(header(&encoded).and_then(frame_len), Ok(data.len()));
        accepted += 1;
    }
    // These have several encodings, and error messages may be truncated.
    let lenient = [
        decode_ops(bytes()).map(|ops| assert_eq!(decode_ops(encode_ops(&ops)), Ok(ops))),
        Refusal::decode(bytes()).map(|refusal| assert!(Refusal::decode(refusal.encode()).is_ok())),
        Request::decode(bytes())
            .map(|request| assert_eq!(Request::decode(request.encode()), Ok(request))),
        decode_keys(bytes()).map(|keys| assert!(encode_keys(&keys).is_none_or(|it| it == data))),
        decode_marked(bytes()).map(check_response),
    ];
    if let Ok(Body::Impairments(report)) = Body::decode(bytes()) {
        assert!(Body::decode(super::impairments::encode(&report)).is_ok());
        accepted += 1;
    }
    accepted + lenient.into_iter().flatten().count() + crate::join::read_any(data)
}

fn check_response(response: Marked<Response>) {
    assert!(Response::decode(encode_marked(&response, Version::V1)).is_ok());
    let again = decode_marked(encode_marked(&response, Version::V2));
    match (again.as_ref().map(|it| &it.event), &response.event) {
        (Ok(Response::Failed(again)), Response::Failed(first)) => {
            assert_eq!(again.kind, first.kind);
        }
        _ => assert_eq!(again, Ok(response)),
    }
}
