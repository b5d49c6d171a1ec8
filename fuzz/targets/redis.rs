//! Redis requests, keys, values and patterns are rejected or round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| daemon::fuzzing::check_redis(data));
