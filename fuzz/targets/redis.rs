//! Redis requests parse alike however they are split, within the limit. Their words survive as keys, and work as patterns.
#![no_main]

// The daemon's crate needs RocksDB, but these modules do not.
#[path = "../../daemon/src/redis/glob.rs"]
mod glob;
#[path = "../../daemon/src/redis/key.rs"]
mod key;
#[path = "../../daemon/src/redis/request.rs"]
mod request;

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use request::{Decoder, ProtocolError, Request};

const LIMIT: usize = 2_000;

fn decode(input: &[u8], step: usize) -> (Vec<Request>, Option<ProtocolError>) {
    let (mut decoder, mut buffer, mut requests) = (Decoder::default(), BytesMut::new(), Vec::new());
    for chunk in input.chunks(step) {
        buffer.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut buffer, LIMIT) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(error) => return (requests, Some(error)),
            }
        }
        assert!(decoder.size <= LIMIT);
    }
    (requests, None)
}

fuzz_target!(|data: &[u8]| {
    let whole = decode(data, data.len() + 1);
    assert_eq!(whole, decode(data, 1 + data.len() % 7));
    for request in whole.0 {
        assert!(!request.is_empty() && request::size(&request) <= LIMIT);
        let mut encoded = format!("*{}\r\n", request.len()).into_bytes();
        for word in &request {
            encoded.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        assert_eq!(
            decode(&encoded, encoded.len()),
            (vec![request.clone()], None)
        );

        let (pattern, name) = (&request[0], &request[request.len() - 1]);
        let Ok(path) = key::encode(name) else {
            continue;
        };
        assert_eq!(key::decode(path.as_str()).as_deref(), Some(&name[..]));
        if glob::matches(pattern, name) {
            assert!(glob::can_start_with(pattern, &name[..name.len() / 2]));
            let (prefix, stem) = key::range(&glob::literal_prefix(pattern)).unwrap();
            assert!(prefix.covers(&path) && path.as_str().starts_with(&stem));
        }
    }
});
