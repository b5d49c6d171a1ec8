//! The processes of Unix.

use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) fn file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

pub(crate) fn raise_file_limit(wanted: u64) -> io::Result<()> {
    let allowed = getrlimit(Resource::Nofile);
    let most = allowed.maximum.map_or(wanted, |it| it.min(wanted));
    if allowed.current.is_none_or(|current| current >= most) {
        return Ok(());
    }
    let raised = Rlimit {
        current: Some(most),
        ..allowed
    };
    Ok(setrlimit(Resource::Nofile, raised)?)
}

pub(crate) fn open_files() -> Option<usize> {
    match std::fs::read_dir("/dev/fd") {
        Ok(entries) => Some(entries.count()),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => {
            file_limit()?.try_into().ok()
        }
        Err(_) => None,
    }
}

pub(crate) fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}
