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
