//! The standard streams of Windows.

use std::fs::File;
use std::io;
use std::os::windows::io::AsHandle as _;

use super::win32;

pub(crate) fn input_file() -> Option<File> {
    let file = File::from(io::stdin().as_handle().try_clone_to_owned().ok()?);
    win32::is_disk_file(file.as_handle()).then_some(file)
}

pub(crate) fn is_output_a_file() -> bool {
    win32::is_disk_file(io::stdout().as_handle())
}

pub(crate) fn output() -> io::Result<File> {
    io::stdout()
        .as_handle()
        .try_clone_to_owned()
        .map(File::from)
}

pub(crate) fn enable_colours() -> bool {
    win32::enable_escape_sequences(io::stderr().as_handle())
}

#[cfg(feature = "program")]
pub(crate) fn is_run_by_script() -> bool {
    false
}
