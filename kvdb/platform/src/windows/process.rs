//! The processes of Windows.

#![expect(clippy::unnecessary_wraps, reason = "the signatures of Unix")]

use std::io;

pub(crate) use super::win32::{handle_count as open_files, host_name};

/// The fixed limit on a process's handles.
pub(crate) fn file_limit() -> Option<u64> {
    Some(1 << 24)
}

pub(crate) fn raise_file_limit(_wanted: u64) -> io::Result<()> {
    Ok(())
}
