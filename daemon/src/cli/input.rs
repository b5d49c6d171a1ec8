//! Reads files and standard input.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::failure::Failure;

pub(super) fn open_file(path: &Path) -> Result<File, Failure> {
    File::open(path)
        .map_err(|error| Failure::bad_input(format!("cannot read {}: {error}", path.display())))
}

/// Reads a file, or standard input for `-`, stopping one byte past the limit.
pub(super) fn read_bounded(
    path: &Path,
    limit: usize,
    name: impl Display,
) -> Result<Vec<u8>, Failure> {
    let input: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(std::io::stdin().lock())
    } else {
        Box::new(open_file(path)?)
    };
    let mut bytes = Vec::new();
    let read = input.take(limit as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::bad_input(format!("cannot read {name}: {error}")))?;
    Ok(bytes)
}
