//! Files. The server has the rules; a client streams bytes, and compares its source with an upload before it resumes that.

#![expect(clippy::missing_errors_doc, reason = "documented on the block")]

mod destination;
mod download;
mod upload;

use std::io::{self, Read};
use std::path::Path;

use crdt::{Key, Prefix};
use ureq::http::Method;

use crate::api::{FileInfo, FilePage, FileVersion, RemovedFile, Uploaded};
use crate::database::encode_key;
use crate::url::Url;
use crate::{ClientError, Database, ReadOptions, WriteOptions};
pub use download::FileReader;

/// The size of one read from a file or a response.
const PIECE_BYTES: usize = 256 << 10;

/// Learns a transfer's position and total, and stops the transfer with an error.
type Observer<'a> = &'a mut dyn FnMut(u64, u64) -> io::Result<()>;

/// A file has up to 16 GiB, and is stored as chunks below its key. Concurrent puts keep both versions, and a read returns the later one.
///
/// A write takes only the options `durability`, `attempt` and `deadline`, which apply to each chunk. Every call fails with a
/// [`ClientError`]. For a key without a finished file, a read fails with [`KeyNotFound`](crate::problem::Code::KeyNotFound), and its
/// message says whether an upload is still arriving.
impl Database {
    /// Stores the file at `path`, and replaces the versions that the server has. It resumes an interrupted upload whose stored chunks
    /// match the file, also in its own retries, and fails if the file changes meanwhile.
    pub fn put_file(
        &self,
        key: &Key,
        path: impl AsRef<Path>,
        options: &WriteOptions,
    ) -> Result<Uploaded, ClientError> {
        self.put_file_observed(key, path.as_ref(), options, &mut |_, _| Ok(()))
    }

    /// As [`Self::put_file`], for the bytes of a reader. It neither resumes nor retries.
    pub fn put_file_from(
        &self,
        key: &Key,
        mut reader: impl Read,
        options: &WriteOptions,
    ) -> Result<Uploaded, ClientError> {
        self.put_stream(key, &mut reader, options)
    }

    /// Writes a file to `path`, which changes only once all bytes are checked and on disk.
    pub fn get_file(
        &self,
        key: &Key,
        path: impl AsRef<Path>,
        options: &ReadOptions,
    ) -> Result<FileVersion, ClientError> {
        self.open_file(key, None, options)?.save(path)
    }

    /// Streams a file: the latest version, or the one with this id.
    pub fn open_file(
        &self,
        key: &Key,
        version: Option<&str>,
        options: &ReadOptions,
    ) -> Result<FileReader, ClientError> {
        FileReader::open(self, key, version, options)
    }

    /// Lists the files at or below a prefix, with their versions and unfinished uploads. An error is the last item.
    pub fn files(
        &self,
        prefix: &Prefix,
        options: &ReadOptions,
    ) -> impl Iterator<Item = Result<FileInfo, ClientError>> + use<> {
        let client = self.client().clone();
        let url = self.url("/list-files").with("prefix", prefix);
        let url = url.query(&options.query()).to_string();
        let mut next = Some(url.clone());
        let mut files = Vec::new().into_iter();
        std::iter::from_fn(move || {
            while files.len() == 0 {
                let page: FilePage = match client.get_json(&next.take()?) {
                    Ok(page) => page,
                    Err(error) => return Some(Err(error)),
                };
                let after = |key| Url::new(&url).with("after", key).to_string();
                next = page.next.map(after);
                files = page.files.into_iter();
            }
            files.next().map(Ok)
        })
    }

    /// Deletes a file's finished versions.
    pub fn delete_file(
        &self,
        key: &Key,
        options: &WriteOptions,
    ) -> Result<RemovedFile, ClientError> {
        self.remove_file(key, false, false, options)
    }

    /// Deletes the server's own unfinished uploads of a file. `force` includes those of other nodes, which destroys a version that is
    /// still arriving.
    pub fn delete_uploads(
        &self,
        key: &Key,
        force: bool,
        options: &WriteOptions,
    ) -> Result<RemovedFile, ClientError> {
        self.remove_file(key, true, force, options)
    }

    /// A removal with the flags of the route.
    #[doc(hidden, alias = "internal")]
    pub fn remove_file(
        &self,
        key: &Key,
        unfinished: bool,
        force: bool,
        options: &WriteOptions,
    ) -> Result<RemovedFile, ClientError> {
        let url = self
            .file_write_url(key, options)?
            .optional("unfinished", unfinished.then_some(true))
            .optional("force", force.then_some(true));
        self.client().call(Method::DELETE, &url)
    }

    fn file_url(&self, route: &str, key: &Key) -> Url {
        self.url(&format!("/{route}/{}", encode_key(key)))
    }

    fn file_write_url(&self, key: &Key, options: &WriteOptions) -> Result<Url, ClientError> {
        let supported = WriteOptions {
            durability: options.durability,
            deadline: options.deadline,
            attempt: options.attempt,
            ..WriteOptions::default()
        };
        if *options != supported {
            return Err(ClientError::bad_input(
                "a file takes no condition, seen dots, time to live or request id",
            ));
        }
        let url = self.file_url("files", key);
        Ok(url.query(&options.confirmation_query()))
    }
}
