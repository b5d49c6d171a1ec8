//! The Rust programs of the last release's manual, each as a module. `tests/e2e/released/test_manual.py` lists them.

#![allow(dead_code, unreachable_pub, reason = "most programs are only compiled")]

include!(concat!(env!("KVDB_TEST_MANUAL"), "/programs.rs"));
