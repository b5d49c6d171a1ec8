//! The checks that the fuzz target and the corpus test share.
//!
//! Redis requests parse alike however they are split, within the limit. Their words survive as keys and values, and work as
//! patterns. The rehearsal of a Lua pattern finds the matches that Lua finds.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a check fails by panicking"
)]

use bytes::BytesMut;

use super::request::{self, Decoder, ProtocolError, Request};
use super::script::pattern;
use super::{glob, key, value};

const LIMIT: usize = 2_000;

fn decode(input: &[u8], step: usize) -> (Vec<Request>, Option<ProtocolError>) {
    let mut decoder = Decoder::default();
    let mut buffer = BytesMut::new();
    let mut requests = Vec::new();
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

fn compare_with_lua(pattern: &[u8], text: &[u8]) {
    thread_local!(static LUA: mlua::Lua = mlua::Lua::new());
    let mut steps = 0;
    let ours = pattern::rehearse(
        pattern::PatternCall {
            text,
            pattern,
            start: 0,
            limit: usize::MAX,
            mode: pattern::Mode::Match,
        },
        &mut |more| {
            steps += more;
            steps < 20_000
        },
    );
    let Some(ours) = ours else { return };
    let arguments = (mlua::BString::from(text), mlua::BString::from(pattern), "");
    if let Ok(theirs) = LUA.with(|lua| {
        lua.load("return select(2, string.gsub(...))")
            .call::<usize>(arguments)
    }) {
        assert_eq!(ours, theirs);
    }
}

fn check_values(data: &[u8]) {
    let stored = [&value::encode_hash(&value::Fields::new()), data].concat();
    if let Some(fields) = value::decode_hash(&stored) {
        assert_eq!(
            value::decode_hash(&value::encode_hash(&fields)),
            Some(fields)
        );
    }
    let string = value::encode_string(&stored.clone().into());
    assert_eq!(value::type_name(&string), "string");
    assert_eq!(value::decode_string(string), Some(stored.into()));
}

/// Panics if the input breaks one of the rules above.
pub fn check_redis(data: &[u8]) {
    check_values(data);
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

        let pattern = &request[0];
        let name = &request[request.len() - 1];
        compare_with_lua(pattern, name);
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
}

#[test]
fn fuzz_corpus_passes() {
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
    for file in std::fs::read_dir(format!("{package}/../fuzz/corpus/redis")).unwrap() {
        check_redis(&std::fs::read(file.unwrap().path()).unwrap());
    }
}
