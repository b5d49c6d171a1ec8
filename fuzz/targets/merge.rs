//! Replicas converge under any sequence of writes, deliveries and restarts.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| crdt::testing::walk(data));
