//! Configuration: [`Raw`] layers from the file, environment and flags resolve to a validated [`Config`].

mod fleet;
mod raw;
mod resolve;

pub(crate) use fleet::DatabaseDefaults;
pub use fleet::FleetConfig;
pub use raw::{Raw, RawFleet, RawHistory, RawHttp, RawP2p, RawStore, RawToken, RunFlags};
pub(crate) use resolve::default_file;
pub use resolve::{Config, ConfigError, Fault, HttpConfig, Scope, Token};

/// The configuration file that `kvdb init` writes, with each key's meaning, range and default.
pub fn template(data_dir: &std::path::Path) -> String {
    let data_dir = toml::Value::String(data_dir.to_string_lossy().into_owned());
    include_str!("template.toml").replace("{data_dir}", &data_dir.to_string())
}
