//! Receives a file, and checks its length and hash.

use std::fmt;
use std::io::{self, Read, Write as _};
use std::path::Path;

use crdt::Key;
use sha2::{Digest as _, Sha256};
use ureq::BodyReader;
use ureq::http::{HeaderMap, Method, StatusCode};

use super::destination::Destination;
use super::{Observer, PIECE_BYTES};
use crate::api::FileVersion;
use crate::client::ExtraHeader;
use crate::database::header;
use crate::{Client, ClientError, Database, ReadOptions};

/// The bytes of a file. It ends only after all of them, and only if they have the version's hash. A broken connection resumes.
pub struct FileReader {
    client: Client,
    /// Names the version.
    url: String,
    version: FileVersion,
    versions: u64,
    body: BodyReader<'static>,
    /// Where `body` began.
    start: u64,
    position: u64,
    hasher: Sha256,
}

impl FileReader {
    pub(super) fn open(
        database: &Database,
        key: &Key,
        wanted: Option<&str>,
        options: &ReadOptions,
    ) -> Result<Self, ClientError> {
        let url = |version: Option<&str>| {
            let url = database.file_url("files", key).query(&options.query());
            url.optional("version", version).to_string()
        };
        let client = database.client().clone();
        let response = client.send(Method::GET, &url(wanted), "", &[])?;
        let invalid = || ClientError::invalid(true, "it lacks the headers of a file");
        let version = describe(response.headers()).ok_or_else(invalid)?;
        Ok(Self {
            client,
            url: url(Some(&version.id)),
            version,
            versions: number(response.headers(), "kvdb-versions").unwrap_or(1),
            body: response.into_body().into_reader(),
            start: 0,
            position: 0,
            hasher: Sha256::new(),
        })
    }

    /// The version that is read.
    pub fn version(&self) -> &FileVersion {
        &self.version
    }

    /// The number of the file's versions. Concurrent puts leave several.
    pub fn versions(&self) -> u64 {
        self.versions
    }

    /// Writes the remaining bytes to `path`, as [`Database::get_file`] does.
    pub fn save(self, path: impl AsRef<Path>) -> Result<FileVersion, ClientError> {
        self.save_observed(path.as_ref(), &mut |_, _| Ok(()))
    }

    /// As [`Self::save`], with progress.
    #[doc(hidden, alias = "internal")]
    pub fn save_observed(
        mut self,
        path: &Path,
        observer: Observer<'_>,
    ) -> Result<FileVersion, ClientError> {
        let unwritable =
            |error| ClientError::bad_input(format!("cannot write {}: {error}", path.display()));
        let mut destination = Destination::create(path).map_err(unwritable)?;
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            let count = self.receive(&mut buffer)?;
            observer(self.position, self.version.length).map_err(unwritable)?;
            let Some(bytes @ [_, ..]) = buffer.get(..count) else {
                break;
            };
            destination.file.write_all(bytes).map_err(unwritable)?;
        }
        destination.finish().map_err(unwritable)?;
        Ok(self.version)
    }

    fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, ClientError> {
        while self.position < self.version.length {
            match self.body.read(buffer) {
                Ok(count @ 1..) => {
                    self.hasher.update(buffer.get(..count).unwrap_or_default());
                    self.position += count as u64;
                    self.check_hash()?;
                    return Ok(count);
                }
                Ok(0) => self.resume(&"the response ended early")?,
                Err(error) => self.resume(&error)?,
            }
        }
        self.check_hash()?;
        // This returns the connection to the pool.
        drop(self.body.read(buffer));
        Ok(0)
    }

    fn check_hash(&self) -> Result<(), ClientError> {
        if self.position < self.version.length
            || hex::encode(self.hasher.clone().finalize()) == self.version.sha256
        {
            return Ok(());
        }
        Err(ClientError::retry(
            "the downloaded bytes do not have the file's SHA-256",
        ))
    }

    /// Asks for the rest. If the server has ended the response on purpose, it now says why.
    fn resume(&mut self, cause: &dyn fmt::Display) -> Result<(), ClientError> {
        let position = self.position;
        let length = self.version.length;
        let broken = |cause: &dyn fmt::Display| {
            ClientError::retry(format!(
                "the download broke off after {position} of {length} bytes: {cause}"
            ))
        };
        if position == self.start {
            return Err(broken(cause));
        }
        let range = ExtraHeader::new("range", format!("bytes={position}-"));
        let response = self
            .client
            .send_with(Method::GET, &self.url, "", Some(&range), None, &[]);
        let response = response.map_err(|error| broken(&error))?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            return Err(broken(cause));
        }
        self.start = position;
        self.body = response.into_body().into_reader();
        Ok(())
    }
}

/// An error contains a [`ClientError`].
impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        self.receive(buffer).map_err(io::Error::other)
    }
}

impl fmt::Debug for FileReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileReader")
            .field("version", &self.version)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    header(headers, name)?.parse().ok()
}

fn describe(headers: &HeaderMap) -> Option<FileVersion> {
    Some(FileVersion {
        id: header(headers, "kvdb-version")?,
        length: number(headers, "kvdb-length")?,
        modified_ms: number(headers, "kvdb-modified-ms")?,
        sha256: header(headers, "kvdb-sha256")?,
    })
}
