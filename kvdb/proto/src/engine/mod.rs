//! The engine's state machine: the single serialized path for every change to a database.

mod advice;
pub mod events;
pub mod growth;
pub mod history;
#[doc(hidden)]
pub mod internal;
mod job;
mod join;
pub mod machine;
pub(crate) mod mirror;
mod oversized;
pub mod queue;
mod space;
mod sync_ledger;
pub mod sync_schedule;
#[cfg(test)]
pub(crate) mod tests;
mod turn;
pub mod types;
pub(crate) mod views;
