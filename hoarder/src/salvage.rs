//! Saves the values that a repair or a rollback discards.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crdt::VersionVector;
use kvdb::internal::sharing::{NewSalvage, SalvageFiles};
use kvdb::internal::{Disks, SalvageIndex};
use kvdb::{DatabaseName, Expiry, Key, Node, Salvage, SavedSibling};
use kvdb_platform::fs::{Existing, open_private};
use serde::Serialize;

/// Bytes of saved values between checks of the free space. A repair of a few keys therefore works on a full disk.
const CHECK_BYTES: u64 = 1 << 20;

/// An NDJSON file of the values that a repair replaces, with one key per line and an export's end record. It is a draft until
/// it is finished, and is otherwise removed. A file without keys stays empty.
#[derive(Debug)]
pub struct SalvageFile {
    node: Node,
    /// Blocks whose values other nodes have, and that need no saving.
    elsewhere: VersionVector,
    path: PathBuf,
    file: BufWriter<File>,
    keys: u64,
    unchecked_bytes: u64,
    is_finished: bool,
}

impl Drop for SalvageFile {
    fn drop(&mut self) {
        if !self.is_finished {
            drop(fs::remove_file(SalvageIndex::draft_of(&self.path)));
        }
    }
}

#[derive(Serialize)]
struct SavedKey<'a> {
    key: &'a str,
    siblings: Vec<SavedValue>,
}

#[derive(Serialize)]
struct SavedValue {
    dot: String,
    encoding: Option<&'static str>,
    /// As in an export. It is never omitted, because its absence marks the files of earlier releases, which have no end record.
    expires_ms: Option<u64>,
    /// As stored, which in a fleet is in the fleet's time. It is never omitted, because an import recognizes a salvage file by it.
    expires_unix_ms: Option<u64>,
    stamp: String,
    value: Option<String>,
}

impl SalvageFile {
    /// Creates the file in the node's directory `salvage`.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn create(node: Node, name: &DatabaseName) -> io::Result<Self> {
        let path = node.salvage_index().new_path(name)?;
        let draft = open_private(&SalvageIndex::draft_of(&path), Existing::Refuse)?;
        Ok(Self {
            node,
            elsewhere: VersionVector::default(),
            file: BufWriter::new(draft),
            path,
            keys: 0,
            unchecked_bytes: 0,
            is_finished: false,
        })
    }

    /// The path of the finished file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes a finished file that has no values.
    pub fn remove_if_empty(path: &Path) {
        if fs::metadata(path).is_ok_and(|file| file.len() == 0) {
            drop(fs::remove_file(path));
        }
    }
}

/// A node's directory `salvage`.
#[derive(Debug)]
pub(crate) struct SalvageDirectory(pub(crate) Node);

impl SalvageFiles for SalvageDirectory {
    fn create(&self, database: &DatabaseName, elsewhere: VersionVector) -> io::Result<NewSalvage> {
        let mut file = SalvageFile::create(self.0.clone(), database)?;
        file.elsewhere = elsewhere;
        Ok(NewSalvage {
            path: file.path.clone(),
            writer: Box::new(file),
        })
    }

    fn remove_if_empty(&self, path: &Path) {
        SalvageFile::remove_if_empty(path);
    }
}

impl Salvage for SalvageFile {
    fn save(&mut self, key: &Key, siblings: &[SavedSibling]) -> io::Result<()> {
        let is_lost = |it: &&SavedSibling| !self.elsewhere.covers(&it.dot);
        let lost: Vec<_> = siblings.iter().filter(is_lost).collect();
        if lost.is_empty() && !siblings.is_empty() {
            return Ok(());
        }
        let encode = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) => ("utf8", text.to_owned()),
            Err(_) => ("base64", STANDARD.encode(bytes)),
        };
        let offset = self.node.clock().offset();
        let siblings = lost.into_iter().map(|sibling| {
            let (encoding, value) = sibling.value.as_deref().map(encode).unzip();
            SavedValue {
                dot: sibling.dot.to_string(),
                encoding,
                expires_ms: offset.shown(sibling.expiry),
                expires_unix_ms: sibling.expiry.map(Expiry::unix_ms),
                stamp: sibling.stamp.to_string(),
                value,
            }
        });
        let line = SavedKey {
            key: key.as_str(),
            siblings: siblings.collect(),
        };
        let line = serde_json::to_string(&line)?;
        self.unchecked_bytes += line.len() as u64;
        if self.unchecked_bytes >= CHECK_BYTES {
            Disks(&self.node).check_home(std::mem::take(&mut self.unchecked_bytes))?;
        }
        self.keys += 1;
        writeln!(self.file, "{line}")
    }

    fn finish(&mut self) -> io::Result<()> {
        if self.keys > 0 {
            writeln!(self.file, r#"{{"end":{{"count":{}}}}}"#, self.keys)?;
        }
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        self.node.salvage_index().publish(&self.path)?;
        self.is_finished = true;
        Ok(())
    }
}
