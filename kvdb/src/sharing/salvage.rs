//! Where a rollback saves the values that it discards. The file format is JSON, so the caller supplies the writer.

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};

use crdt::{DatabaseName, VersionVector};

use crate::Salvage;

/// A node's salvage files.
pub trait SalvageFiles: Debug + Send + Sync {
    /// Creates a file that omits the values of the blocks `elsewhere`. It may block.
    ///
    /// # Errors
    /// Those of the file system.
    fn create(&self, database: &DatabaseName, elsewhere: VersionVector) -> io::Result<NewSalvage>;

    /// Removes a finished file that has no values.
    fn remove_if_empty(&self, path: &Path);
}

/// An empty salvage file.
#[expect(missing_debug_implementations, reason = "the writer buffers values")]
pub struct NewSalvage {
    /// Its path.
    pub path: PathBuf,
    /// Its writer.
    pub writer: Box<dyn Salvage>,
}
