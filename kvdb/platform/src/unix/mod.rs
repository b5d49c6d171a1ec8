//! Linux and macOS.

pub(crate) mod clock;
pub(crate) mod errors;
pub(crate) mod fs;
#[cfg(feature = "net")]
pub(crate) mod net;
pub(crate) mod paths;
pub(crate) mod process;
#[cfg(feature = "program")]
pub(crate) mod service;
#[cfg(feature = "program")]
pub(crate) mod signals;
#[cfg(all(feature = "net", target_os = "linux"))]
pub(crate) mod sock_diag;
pub(crate) mod terminal;
