//! Runs [`kvdb_proto::replication`] over libp2p.

mod app_streams;
mod coalescing;
mod driver;
mod endpoint;
mod errors;
mod event_loop;
mod event_source;
mod exchange;
mod fallback;
mod gate;
mod handle;
mod handshakes;
mod health;
mod links;
mod logins;
mod muxer;
mod options;
mod ping;
mod proxy;
pub(crate) mod purge;
mod routing;
mod slow_frames;
mod stack;
mod streams;
pub(crate) mod survey;
mod swarm;
#[cfg(test)]
mod testing;
mod throttle;
mod tunnels;
mod twins;
mod verifier;
mod websocket;

pub use app_streams::{Streams, lacks_protocol, predates_0_5, runs_0_5_or_later};
pub use driver::spawn;
pub(crate) use driver::spawn_with;
pub use event_loop::EventLoop;
pub use event_source::EventSource;
pub use exchange::Exchange;
pub use gate::ConnectionPin;
pub(crate) use gate::GateControl;
pub use handle::{DialError, DurableChange, DurableChanges, NetHandle};
pub(crate) use links::OpenError;
pub(crate) use options::check_advertised;
pub use options::{DialOptions, NetworkError, NetworkKey, NetworkOptions, trust_bundle};
pub use proxy::{LOGIN_REJECTED, Proxy, proxy_local_addresses};
