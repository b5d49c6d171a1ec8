//! Hostile peers against a real process.
//!
//! The victim must keep serving with bounded memory and converge with honest nodes. A peer that
//! violates the protocol gets an error and is disconnected.

pub(crate) mod arena;
mod blocks;
mod frames;
mod gossip;
mod peer;
pub(crate) mod storms;

// The benchmark includes this module, but has neither these tests' dependencies nor a use for them.
#[cfg(test)]
mod catch_up;
#[cfg(test)]
mod groups;
#[cfg(test)]
mod packed;
#[cfg(test)]
mod spread;
