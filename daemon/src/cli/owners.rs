//! Lets the processes of one application share an embedded peer, which ends with the last of them.
//!
//! Each process runs `kvdb peer` as its child, and each child holds a shared lock on `owners/all.lock` while its owner needs the peer. The
//! child that also gets `owners/node.lock` runs the node. The others only *attach*: they report the node's URL and token, and wait.
//!
//! The node stops once it can lock `all.lock` exclusively, and keeps that lock until it exits. A new child therefore never attaches to a
//! node that is stopping. The system releases the locks of a killed process.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvdb_client::local::LocalNode;
use kvdb_platform::fs::{Existing, create_private_dir, open_private};

use crate::rendezvous::{self, Published};

const DIRECTORY: &str = "owners";
const ALL: &str = "all.lock";
const NODE: &str = "node.lock";
const DURABILITY: &str = "durability";
const SETTINGS: &str = "settings";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One owner's hold on the peer.
pub(super) struct Share {
    directory: PathBuf,
    all: File,
    /// Locked if this process runs the node.
    node: File,
}

/// The options with which an attaching process must agree.
pub(super) struct Terms {
    /// The node's default durability, as its setting spells it.
    pub(super) durability: String,
    /// A hash of the owner's settings, which may contain secrets. Empty if the owner gave none.
    pub(super) settings: String,
}

/// What a process does for its owner.
pub(super) enum Role {
    Run,
    Attach(LocalNode),
}

impl Share {
    /// Waits while the directory's node is starting or stopping.
    pub(super) fn take(data_directory: &Path) -> io::Result<(Self, Role)> {
        let directory = data_directory.join(DIRECTORY);
        create_private_dir(data_directory)?;
        create_private_dir(&directory)?;
        let share = Self {
            all: open_lock(&directory.join(ALL))?,
            node: open_lock(&directory.join(NODE))?,
            directory,
        };
        share.all.lock_shared()?;
        loop {
            if is_acquired(share.node.try_lock())? {
                return Ok((share, Role::Run));
            }
            if let Some(node) = LocalNode::find(&share.directory) {
                return Ok((share, Role::Attach(node)));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Lets other processes attach to the node of this one.
    pub(super) fn publish(&self, url: &str, token: &str, terms: &Terms) -> io::Result<Published> {
        std::fs::write(self.directory.join(DURABILITY), &terms.durability)?;
        std::fs::write(self.directory.join(SETTINGS), &terms.settings)?;
        rendezvous::publish(&self.directory, url, token)
    }

    /// What the node has published.
    pub(super) fn terms(&self) -> io::Result<Terms> {
        Ok(Terms {
            durability: std::fs::read_to_string(self.directory.join(DURABILITY))?,
            settings: std::fs::read_to_string(self.directory.join(SETTINGS))?,
        })
    }

    /// Releases the hold of the node's own process, and returns whether it was the last.
    pub(super) fn release(&self) -> io::Result<bool> {
        self.all.unlock()?;
        is_acquired(self.all.try_lock())
    }

    /// After [`Self::release`], waits until no process is attached.
    pub(super) fn wait_until_unused(&self) -> io::Result<()> {
        self.all.lock()
    }

    /// Releases the hold of an attached process. If it was the last, waits until the node has exited.
    pub(super) fn detach(&self) -> io::Result<()> {
        self.all.unlock()?;
        while self.is_node_running()? && !self.has_other_owners()? {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// In an attached process, waits until the node has exited.
    pub(super) fn wait_for_exit(&self) -> io::Result<()> {
        open_lock(&self.directory.join(NODE))?.lock_shared()
    }

    fn is_node_running(&self) -> io::Result<bool> {
        let probe = open_lock(&self.directory.join(NODE))?;
        Ok(!is_acquired(probe.try_lock_shared())?)
    }

    /// Only shared locks refuse an exclusive lock and admit a shared one.
    fn has_other_owners(&self) -> io::Result<bool> {
        let probe = open_lock(&self.directory.join(ALL))?;
        Ok(!is_acquired(probe.try_lock())? && is_acquired(probe.try_lock_shared())?)
    }
}

/// Where a node of this data directory publishes its URL and token. An embedded peer accepts only the token of its owners.
pub(super) fn published_in(data_directory: PathBuf) -> [PathBuf; 2] {
    [data_directory.join(DIRECTORY), data_directory]
}

fn open_lock(path: &Path) -> io::Result<File> {
    open_private(path, Existing::Keep)
}

fn is_acquired(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
