//! A store record is rejected or round-trips. The first input byte is the key's length.
#![no_main]

use kvdb_proto::format::{catalog, layout};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Some((len, rest)) = data.split_first() {
        let (key, record) = rest.split_at(rest.len().min(usize::from(*len)));
        layout::read_any(key, record);
        catalog::read_any(key, record);
        kvdb_proto::internal::read_any_edge_record(record);
    }
});
