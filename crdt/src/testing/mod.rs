//! Shared test support: an in-memory store, store conformance tests, a reference model and fake signatures.

mod contract;
mod fake;
mod memory;
mod reference;
mod rig;
mod snapshots;
mod walk;
#[doc(hidden)]
pub mod world;

pub use contract::{ContractCheck, checks, store_contract};
pub use fake::{FakeSigner, FakeVerifier};
pub use memory::{MemoryStore, MemoryStoreError, MemoryView};
pub use reference::Reference;
pub use rig::{ContractHost, Rig};
pub use walk::walk;
