//! Checking a table or blob file never panics, and reads nothing outside the file.
#![no_main]

use kvdb_proto::internal::checksums::check_any;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    check_any(data);
});
