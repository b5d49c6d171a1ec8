//! A batch or multi-key request body is parsed or rejected without a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    kvdb_client::api::check_batch_body(data);
    drop(kvdb_client::api::GetMany::read(data));
    drop(kvdb_client::api::WriteMany::read(data));
});
