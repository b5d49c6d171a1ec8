//! Runs [`kvdb_proto::engine`] on threads and publishes its results to readers and replication.

mod driver;
mod events;
pub(crate) mod shared;

pub use crate::compat::engine_aliases::*;
pub use driver::EngineHandle;
pub use events::EventReceiver;
