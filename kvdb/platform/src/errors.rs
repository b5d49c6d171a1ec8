//! Recognizes the system's errors, also in the messages of libraries that report only text.

use std::io;

use crate::system;

/// A group of the system's errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A disk is full, or a quota is exceeded.
    DiskFull,
    /// Nothing listens at the address.
    ConnectionRefused,
    /// The other side has aborted the connection.
    ConnectionReset,
    /// An address or a resource is unavailable now, but may be available later.
    Transient,
}

impl Cause {
    /// Whether a message reports one of these errors.
    pub fn is_in(self, message: &str) -> bool {
        let message = message.to_lowercase();
        let says = |words: &str| message.contains(&words.to_lowercase());
        // RocksDB and kvdb use these words on every system, and in every language.
        if self == Self::DiskFull && (says("no space") || says("quota exceeded")) {
            return true;
        }
        // On Windows, RocksDB's renames fail with "access denied" while a virus scanner has the target open.
        if self == Self::Transient && cfg!(windows) && says("failed to rename") {
            return true;
        }
        system::errors::codes(self).into_iter().any(|code| {
            let text = io::Error::from_raw_os_error(code).to_string();
            says(text.split(" (").next().unwrap_or(&text))
        })
    }
}

/// Whether a bind has failed because another program has the port.
pub fn is_port_taken(error: &io::Error) -> bool {
    // Windows denies access to a port that is held exclusively, or reserved for virtual machines.
    error.kind() == io::ErrorKind::AddrInUse
        || cfg!(windows) && error.kind() == io::ErrorKind::PermissionDenied
}
