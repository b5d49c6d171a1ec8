//! A decider takes over from any ballot records.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    kvdb_proto::format::internal::take_over(data);
});
