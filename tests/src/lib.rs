//! Support for tests and benchmarks, and the manual's Rust examples as doctests.

mod writers;

pub use writers::add_past_writers;

#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

#[cfg(doctest)]
#[doc = include_str!("../../docs/libraries.md")]
struct Libraries;
