//! Configuration: [`Settings`] from the file, environment and flags resolve to a validated [`DaemonConfig`].

mod bootstrap;
mod chain;
mod compat;
mod dial;
mod faults;
mod fleet;
mod log;
mod origin;
mod redis;
mod resolve;
mod restored;
mod schema;
mod setting;
mod sources;
mod template;
#[cfg(test)]
mod tests;
mod tls;
mod upgrade;
mod validated;

use std::path::{Path, PathBuf};

pub(crate) use bootstrap::Mode;
pub use compat::{Raw, RawFleet, RawHistory, RawHttp, RawP2p, RawStore, RunFlags};
pub use faults::{ConfigError, Fault};
pub(crate) use log::LogFormat;
pub(crate) use origin::Origin;
pub(crate) use redis::RedisConfig;
pub(crate) use restored::with_restored_paths;
pub use schema::Settings;
pub use setting::RawToken;
pub use template::template;
pub(crate) use tls::TlsConfig;
pub(crate) use validated::DatabaseDefaults;
pub use validated::{Config, DaemonConfig, FleetConfig, HttpConfig, Scope, Token};

/// The configuration file that `kvdb init` writes into a data directory.
pub(crate) fn default_file(data_dir: &Path) -> PathBuf {
    data_dir.join(kvdb::internal::CONFIG_FILE)
}
