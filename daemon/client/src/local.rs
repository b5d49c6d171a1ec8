//! Finds the user's own node through the files in its data directory.
//!
//! A node locks the file [`RUNNING`] for as long as it listens, and each start creates that file anew. Without the lock, the files
//! mean nothing, since any user may have taken the port.

use std::fmt;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use crate::ClientError;

/// The node's URL and a line break.
pub const RUNNING: &str = "running";
/// The token and a line break.
pub const TOKEN: &str = "token";

/// The directory in `KVDB_DATA_DIR`.
pub fn named_directory() -> Option<PathBuf> {
    let named = std::env::var_os("KVDB_DATA_DIR");
    named.filter(|name| !name.is_empty()).map(PathBuf::from)
}

/// The directory of a `kvdb peer` or `kvdb up` that names none.
pub fn default_directory() -> Option<PathBuf> {
    kvdb_platform::paths::user_data().map(|base| base.join("kvdb"))
}

/// One run of a node. It has no `Debug`, because of the token.
pub struct LocalNode {
    pub directory: PathBuf,
    pub url: String,
    pub token: Option<String>,
    running: File,
}

impl LocalNode {
    /// The node that runs in this directory.
    pub fn find(directory: &Path) -> Option<Self> {
        let running = File::open(directory.join(RUNNING)).ok()?;
        let text = io::read_to_string(&running).ok()?;
        let token = std::fs::read_to_string(directory.join(TOKEN)).ok();
        let node = Self {
            directory: directory.to_owned(),
            url: whole_line(&text)?.split(' ').next()?.to_owned(),
            token: token.as_deref().and_then(whole_line).map(str::to_owned),
            running,
        };
        // Checked last, so that the token cannot be that of a later run.
        node.is_running().then_some(node)
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(
            self.running.try_lock_shared(),
            Err(TryLockError::WouldBlock)
        )
    }
}

/// A node that is starting may have written only a part.
fn whole_line(text: &str) -> Option<&str> {
    text.strip_suffix('\n')
}

/// The data directories in which a client looks for nodes.
pub struct LocalNodes {
    directories: Vec<PathBuf>,
    /// Saves reading the files for each request.
    last: Mutex<Option<Arc<LocalNode>>>,
}

impl LocalNodes {
    pub fn new(directories: impl IntoIterator<Item = PathBuf>) -> Self {
        Self {
            directories: directories.into_iter().collect(),
            last: Mutex::default(),
        }
    }

    /// The directory in `KVDB_DATA_DIR`, and the default one.
    pub(crate) fn of_user() -> Self {
        Self::new(named_directory().into_iter().chain(default_directory()))
    }

    /// The first node that runs now.
    pub fn first(&self) -> Option<Arc<LocalNode>> {
        self.find(|_| true)
    }

    /// The node that listens at this URL now.
    pub fn at(&self, url: &str) -> Option<Arc<LocalNode>> {
        self.find(|node| node.url == url)
    }

    fn find(&self, is_wanted: impl Fn(&LocalNode) -> bool) -> Option<Arc<LocalNode>> {
        let last = || self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let known = last().clone();
        if let Some(node) = known.filter(|node| is_wanted(node) && node.is_running()) {
            return Some(node);
        }
        let directories = self.directories.iter();
        let mut nodes = directories.filter_map(|directory| LocalNode::find(directory));
        let node = Arc::new(nodes.find(is_wanted)?);
        *last() = Some(Arc::clone(&node));
        Some(node)
    }
}

impl fmt::Debug for LocalNodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.directories).finish()
    }
}

/// The only node that a client may reach, at whichever address it has now.
#[derive(Debug)]
pub struct OwnNode {
    pub nodes: LocalNodes,
    /// The error of a request while the node does not run.
    pub stopped: String,
}

impl OwnNode {
    pub(crate) fn running(&self) -> Result<Arc<LocalNode>, ClientError> {
        let node = self.nodes.first();
        node.ok_or_else(|| ClientError::retry(&self.stopped))
    }

    /// Opens a connection to `origin` that is certain to end at this node, because one run has had that address before and after.
    pub(crate) fn connect<T>(
        &self,
        origin: &str,
        connect: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let stopped = || io::Error::other(self.stopped.clone());
        let node = self.nodes.at(origin).ok_or_else(stopped)?;
        let connection = connect()?;
        node.is_running().then_some(connection).ok_or_else(stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "http://127.0.0.1:1";

    #[test]
    fn connection_is_dropped_if_the_node_stops_while_it_opens() {
        let directory = std::env::temp_dir().join(format!("kvdb-{}", rand::random::<u64>()));
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join(RUNNING), format!("{URL}\n")).unwrap();
        let lock = File::open(directory.join(RUNNING)).unwrap();
        kvdb_platform::fs::lock_readable(&lock).unwrap();
        let own = OwnNode {
            nodes: LocalNodes::new([directory.clone()]),
            stopped: "stopped".to_owned(),
        };
        let connects = [
            own.connect(URL, || Ok(())),
            own.connect("http://127.0.0.1:2", || Ok(())),
            own.connect(URL, || lock.unlock()),
            own.connect(URL, || panic!("it has connected")),
        ];
        std::fs::remove_dir_all(directory).unwrap();
        assert_eq!(connects.map(|it| it.is_ok()), [true, false, false, false]);
    }
}
