//! A batch request body is parsed or rejected without a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    kvdb_client::api::check_batch_body(data);
});
