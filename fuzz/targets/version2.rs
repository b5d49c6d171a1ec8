//! Blocks with touches, requests and ballots merge into a state that can be stored and read again.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    kvdb_proto::format::internal::merge_blocks(data);
});
