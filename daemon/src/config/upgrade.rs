//! Reads the configuration files that earlier releases have written into data directories.

/// Whether a key no longer exists, although `kvdb init` of an earlier release wrote it into every file.
pub(super) fn is_retired(key: &str) -> bool {
    key == "p2p.open_relay"
}
