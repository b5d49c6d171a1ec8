//! Standard locations, and the paths that are not ordinary files.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use crate::system;

/// The variable from which [`user_data`] comes by default.
pub const USER_DATA_VARIABLE: &str = if cfg!(windows) {
    "LOCALAPPDATA"
} else {
    "HOME"
};

/// The variable that names the directory for temporary files.
pub const TEMPORARY_VARIABLE: &str = if cfg!(windows) { "TMP" } else { "TMPDIR" };

/// An absolute path, as an example for messages.
pub const EXAMPLE_DIRECTORY: &str = if cfg!(windows) {
    r"C:\backups"
} else {
    "/var/backups/kvdb"
};

/// The directory for the data of the user's programs on this machine.
pub fn user_data() -> Option<PathBuf> {
    let absolute = |name| {
        let path = std::env::var_os(name).map(PathBuf::from);
        path.filter(|it| it.is_absolute())
    };
    absolute("XDG_DATA_HOME").or_else(|| {
        let base = absolute(USER_DATA_VARIABLE)?;
        Some(if cfg!(windows) {
            base
        } else {
            base.join(".local/share")
        })
    })
}

/// Whether a path names a device or a file that is already open, like `/dev/stdout` or `NUL`. Such a path cannot be replaced.
pub fn is_stream(path: &Path) -> bool {
    system::paths::is_stream(path)
}

/// Whether a path is the system's name for standard output.
pub fn is_standard_output(path: &Path) -> bool {
    cfg!(unix) && path == Path::new("/dev/stdout")
}

/// Whether joining `name` to a directory gives an ordinary file in that directory.
pub fn is_file_name(name: &str) -> bool {
    let is_component = !matches!(name, "" | "." | "..") && !name.contains(['/', '\0']);
    is_component && (cfg!(unix) || is_windows_file_name(name))
}

/// Refuses a path whose last name the system would read as something else, such as `a.` or `a:b` on Windows.
pub fn check_file_name(path: &Path) -> io::Result<()> {
    match path.file_name().map(OsStr::to_string_lossy) {
        Some(name) if !is_file_name(&name) => {
            let reason = format!("Windows does not allow the name {name:?}; choose another one");
            Err(io::Error::new(io::ErrorKind::InvalidFilename, reason))
        }
        _ => Ok(()),
    }
}

/// Whether a path is absolute on Unix or on Windows, whichever system this is.
pub fn is_absolute_anywhere(path: &str) -> bool {
    match path.as_bytes() {
        [b'/', ..] | [b'\\', b'\\', ..] => true,
        [drive, b':', b'/' | b'\\', ..] => drive.is_ascii_alphabetic(),
        _ => false,
    }
}

/// The same path without the prefix `\\?\`, which `canonicalize` adds on Windows. RocksDB appends `/` to paths, and that prefix forbids it.
pub fn plain(path: &Path) -> &Path {
    dunce::simplified(path)
}

/// Windows reads drives, streams and devices into names, whatever their extension, and drops final dots and spaces.
pub(crate) fn is_windows_file_name(name: &str) -> bool {
    let is_special = |c: char| c < ' ' || r#"\<>:"|?*"#.contains(c);
    let stem = name.split('.').next().unwrap_or(name);
    let stem = stem.trim_end_matches(' ').to_ascii_uppercase();
    let port = stem.strip_prefix("COM").or(stem.strip_prefix("LPT"));
    let is_port = port.is_some_and(|number| number.parse().is_ok_and(char::is_numeric));
    let is_device = ["CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"].contains(&stem.as_str());
    !(name.contains(is_special) || name.ends_with(['.', ' ']) || is_port || is_device)
}
