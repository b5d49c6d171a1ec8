//! The standard streams of Unix.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;

use rustix::fs::{FileType, fstat};

pub(crate) fn input_file() -> Option<File> {
    let file = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    file.metadata().ok()?.is_file().then_some(file)
}

pub(crate) fn is_output_a_file() -> bool {
    fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file())
}

pub(crate) fn output() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

pub(crate) fn enable_colours() -> bool {
    true
}

/// A shell gives a typed command its own process group. A script's commands share the script's.
#[cfg(feature = "program")]
pub(crate) fn is_run_by_script() -> bool {
    nix::unistd::getpgrp() != nix::unistd::getpid()
}
