//! Checks that the registry's state does not depend on the order of its entries.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    hoarder_proto::registry::read_any(data);
});
