//! Writes the files through which the CLI and the clients find their user's node: its URL, its token and its process id.
//!
//! The node locks the file `running` for as long as it listens. Clients use none of the files without that lock, so they do not send
//! the token to a program that has taken the port of a stopped node. The token ends with its run in any case.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use kvdb_client::local::{RUNNING, TOKEN};
use kvdb_platform::fs::{Existing, lock_readable, open_private};

/// The page with which `kvdb console` gives the token to a browser.
pub(crate) const CONSOLE_PAGE: &str = "console.html";
/// The process id and a line break, for the JavaScript client, which cannot test a lock.
const PID: &str = "pid";

/// Removes the secrets when it is dropped. The file `running` stays, so that the next start has its space on a full disk.
pub(crate) struct Published {
    directory: PathBuf,
    token: String,
    _lock: File,
}

/// Replaces the files of an earlier run. The caller must have the directory's store open, and must already listen at `url`.
pub(crate) fn publish(directory: &Path, url: &str, token: &str) -> io::Result<Published> {
    remove(directory, &[RUNNING, PID, TOKEN, CONSOLE_PAGE]);
    let lock = write_private(&directory.join(RUNNING), &format!("{url}\n"))?;
    let written = write_private(&directory.join(TOKEN), &format!("{token}\n"))
        .and_then(|_| write_private(&directory.join(PID), &format!("{}\n", std::process::id())));
    // The CLI must still reach a node whose disk is full, to delete data.
    if let Err(error) = written {
        let directory = directory.display();
        tracing::error!(%error, "cannot write to {directory}, so clients may not find this node's token; free some space there, and restart the node");
    }
    lock_readable(&lock)?;
    Ok(Published {
        directory: directory.to_owned(),
        token: token.to_owned(),
        _lock: lock,
    })
}

impl Drop for Published {
    fn drop(&mut self) {
        // A program may serve its embedded node at a second address, whose server has replaced the files.
        let current = std::fs::read_to_string(self.directory.join(TOKEN));
        if current.is_ok_and(|text| text.trim() == self.token) {
            remove(&self.directory, &[PID, TOKEN, CONSOLE_PAGE]);
        }
    }
}

fn remove(directory: &Path, names: &[&str]) {
    for name in names {
        // A file that stays is harmless without the lock, and makes the next write fail.
        drop(std::fs::remove_file(directory.join(name)));
    }
}

/// Writes a file that must not exist yet, and that only its owner can read.
pub(crate) fn write_private(path: &Path, text: &str) -> io::Result<File> {
    let mut file = open_private(path, Existing::Refuse)?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}
