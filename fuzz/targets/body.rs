//! Any body of a batch is one, or a problem.
#![no_main]
#![allow(dead_code, unused_imports, reason = "a part of the daemon and of kvdb")]

extern crate self as kvdb;

#[path = "../../kvdb/src/batch.rs"]
mod batch;
#[path = "../../kvdb/src/clock.rs"]
mod clock;
#[path = "../../daemon/src/limits.rs"]
mod daemon_limits;
#[path = "../../daemon/src/http/batch/document.rs"]
mod document;
#[path = "../../kvdb/src/limits.rs"]
mod kvdb_limits;
#[path = "../../daemon/src/problem.rs"]
mod problem;

use libfuzzer_sys::fuzz_target;

pub use batch::{Batch, Op};
pub use crdt::{Dot, Key};
pub use kvdb_client::encoding;

/// The limits of both crates.
mod limits {
    pub use crate::daemon_limits::*;
    pub use crate::kvdb_limits::MAX_WATCH_VALUE_BYTES;
}

/// As the daemon has it.
mod http {
    pub mod terms {
        use crate::problem::{Code, Problem};
        pub fn dot(text: &str) -> Result<crdt::Dot, Problem> {
            text.parse()
                .map_err(|error| Problem::new(Code::BadRequest, format!("{text:?}: {error}")))
        }
        impl From<crdt::KeyError> for Problem {
            fn from(error: crdt::KeyError) -> Self {
                Self::new(Code::BadKey, error.to_string())
            }
        }
    }
}

fuzz_target!(|data: &[u8]| {
    document::read_any(data);
});
