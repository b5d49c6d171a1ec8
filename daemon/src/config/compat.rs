//! The configuration structs of release 0.1, as views of [`Settings`]. Their fields are public, so they cannot grow.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::faults::{ConfigError, Faults};
use super::schema::Settings;
use super::setting::{RawToken, loss_id};
use super::validated::Config;

/// The setting behind a field, under its current name.
macro_rules! current {
    ($section:expr, $name:ident $($former:ident)?) => {
        $section.$name
    };
}

macro_rules! views {
    ({ $($top:ident: $top_type:ty,)+ } $($(#[$derive:meta])? $section:ident: $Section:ident {
        $($(#[$serde:meta])? $field:ident: $type:ty $(as $renamed:ident)?,)+
    })+) => {
        /// The settings that existed in release 0.1. [`Settings`] has all of them.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Raw {
            $(pub $top: Option<$top_type>,)+
            $(pub $section: $Section,)+
        }

        $(/// A section of [`Raw`].
        $(#[$derive])?
        #[derive(Clone, Default, PartialEq, Eq, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct $Section {
            $($(#[$serde])? pub $field: Option<$type>,)+
        })+

        impl From<Settings> for Raw {
            fn from(settings: Settings) -> Self {
                Self {
                    $($top: settings.node.$top.given,)+
                    $($section: $Section {
                        $($field: current!(settings.$section, $($renamed)? $field).given,)+
                    },)+
                }
            }
        }

        impl From<Raw> for Settings {
            fn from(raw: Raw) -> Self {
                let mut settings = Self::default();
                $(settings.node.$top.given = raw.$top;)+
                $($(let setting = &mut current!(settings.$section, $($renamed)? $field);
                setting.given = raw.$section.$field;
                setting.spec.key = concat!(stringify!($section), ".", stringify!($field));)+)+
                settings
            }
        }
    };
}

views! {
    {
        data_dir: PathBuf,
        databases: Vec<String>,
        durability: String,
        expiry_grace_seconds: u64,
        log: String,
    }
    #[derive(Debug)]
    http: RawHttp {
        listen: String,
        tokens: Vec<RawToken>,
    }
    p2p: RawP2p {
        enabled: bool,
        listen: Vec<String>,
        bootstrap: Vec<String>,
        network_key: String,
        network_key_file: PathBuf,
        allow: Vec<String>,
        mdns: bool,
        rebroadcast_seconds: u64,
    }
    #[derive(Debug)]
    store: RawStore {
        directories: Vec<PathBuf>,
        block_cache_mib: u64,
        write_buffer_mib: u64,
        max_wal_mib: u64,
        #[serde(deserialize_with = "loss_id")]
        accept_loss: u32,
    }
    #[derive(Debug)]
    history: RawHistory {
        holders: u64,
        min_age_seconds: u64,
        max_mib: u64,
        hard_mib: u64,
        interval_seconds: u64,
    }
    #[derive(Debug)]
    fleet: RawFleet {
        members: Vec<String>,
        single: bool,
        holders: u64,
        capacity: u64,
        deadline_ms: u64,
        #[serde(alias = "heartbeat_ms")]
        beat_ms: u64 as heartbeat_ms,
        suspect_ms: u64,
        indirect_ms: u64,
        dead_ms: u64,
        #[serde(alias = "retry_ms")]
        ask_again_ms: u64 as retry_ms,
        settle_ms: u64,
        quiet_ms: u64,
        leave_attempt_ms: u64,
        dead_claim_seconds: u64,
        max_open_databases: u64,
        max_moving: u64,
        reserve_mib: u64,
    }
}

impl std::fmt::Debug for RawP2p {
    // Without the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawP2p")
            .field("listen", &self.listen)
            .field("bootstrap", &self.bootstrap)
            .finish_non_exhaustive()
    }
}

impl Raw {
    /// Reads a configuration file, keeping the settings that this type has.
    ///
    /// # Errors
    /// As [`Settings::read`].
    pub fn read(path: &Path) -> Result<Self, String> {
        Settings::read(path).map(Self::from)
    }

    /// As [`Settings::over`].
    #[must_use]
    pub fn over(self, lower: Self) -> Self {
        Settings::from(self).over(lower.into()).into()
    }
}

impl Config {
    /// Applies defaults and validates the result.
    ///
    /// # Errors
    /// As [`Settings::resolve`], or the durability is one that this type cannot hold.
    pub fn resolve(raw: Raw) -> Result<Self, ConfigError> {
        let settings = Settings::from(raw);
        let mut faults = Faults::default();
        let config = settings.resolve()?;
        let durability = &settings.node.durability;
        if config.durability.is_some() {
            let problem = "needs `Settings::resolve` and `Daemon::start_with`";
            faults.add(durability, format!("{:?}", durability.get()), problem);
        }
        faults.finish().map(|()| config.base)
    }
}

/// The flags and environment variables of `kvdb run`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct RunFlags {
    #[command(flatten)]
    settings: Settings,
}

impl RunFlags {
    /// As [`Settings::data_dir`].
    pub fn data_dir(&self) -> Option<&Path> {
        self.settings.data_dir()
    }

    /// These flags as a layer of configuration.
    pub fn into_raw(self) -> Raw {
        self.settings.into()
    }
}
