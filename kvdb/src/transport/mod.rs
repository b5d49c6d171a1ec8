//! Runs [`kvdb_proto::replication`] over libp2p.

mod app_streams;
mod driver;
mod event_source;
mod gate;
mod handle;
mod handshakes;
mod health;
mod options;
pub(crate) mod purge;
mod streams;
mod swarm;
#[cfg(test)]
mod testing;
mod throttle;

pub use app_streams::Streams;
pub use driver::spawn;
pub use event_source::EventSource;
pub use gate::ConnectionPin;
pub use handle::{DialError, DurableChange, DurableChanges, NetHandle};
pub use options::{NetworkError, NetworkKey, NetworkOptions};
