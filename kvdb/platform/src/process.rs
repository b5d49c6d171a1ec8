//! The limits, threads and host of this process.

use std::io;

use crate::system::process as system;

/// The program that opens a link or a file for the user, and the arguments that precede it.
pub const OPENER: (&str, &[&str]) = if cfg!(windows) {
    ("rundll32", &["url.dll,FileProtocolHandler"])
} else if cfg!(target_os = "macos") {
    ("open", &[])
} else {
    ("xdg-open", &[])
};

/// The limit on open files, if there is one.
pub fn file_limit() -> Option<u64> {
    system::file_limit()
}

/// Raises [`file_limit`] to `wanted`, or as far as the system allows.
pub fn raise_file_limit(wanted: u64) -> io::Result<()> {
    system::raise_file_limit(wanted)
}

/// The number of open files, if the system reports it.
pub fn open_files() -> Option<usize> {
    system::open_files()
}

/// The machine's name; empty if it is unknown.
pub fn host_name() -> String {
    system::host_name()
}

/// Runs a program's main function with the 8 MiB of stack that Unix gives it. Windows reserves only 1 or 2 MiB.
pub fn with_main_stack<T: Send>(main: impl FnOnce() -> T + Send) -> io::Result<T> {
    if cfg!(unix) {
        return Ok(main());
    }
    let thread = std::thread::Builder::new().name("main".to_owned());
    std::thread::scope(|scope| {
        let ended = thread.stack_size(8 << 20).spawn_scoped(scope, main)?.join();
        Ok(ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
