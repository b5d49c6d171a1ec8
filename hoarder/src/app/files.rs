//! The files of a [`Database`].

use std::io::SeekFrom;
use std::ops::{Bound, RangeBounds};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::files::{
    self, CHUNK_BYTES, FileError, FileInfo, FileKey, FileVersion, Put, Removal, RemovedFile,
    Resume, Uploaded,
};
use kvdb::Prefix;
use kvdb_platform::fs::copy_permissions;
use kvdb_platform::paths::{check_file_name, is_stream};
use sha2::{Digest as _, Sha256};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use super::error::Because as _;
use super::file_store::EmbeddedFiles;
use super::{Database, Error, ErrorKind, Stream};

const PAGE_FILES: usize = 1_000;

/// A file that is open for reading.
#[non_exhaustive]
pub struct OpenFile {
    /// The version that is read.
    pub version: FileVersion,
    /// The requested bytes. They are all correct and complete, unless the stream ends with an error.
    pub bytes: Stream<Bytes>,
}

/// A file has up to 16 GiB, and is stored as chunks below its key. Concurrent puts keep both versions, and a read returns the later one.
#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl Database {
    /// Stores the file at `path`, and replaces the versions that this node has. It resumes an interrupted upload whose stored chunks
    /// match the file, and fails if the file changes meanwhile.
    pub async fn put_file(&self, key: &str, path: impl AsRef<Path>) -> Result<Uploaded, Error> {
        let file = file_key(key)?;
        let path = path.as_ref();
        let unreadable = |error| io_error("read", path, &error);
        let mut input = File::open(path).await.map_err(unreadable)?;
        let before = input.metadata().await.map_err(unreadable)?;
        // The files of /proc claim to be empty.
        if !before.is_file() || before.len() == 0 {
            return self.put_file_from(key, input).await;
        }
        let store = EmbeddedFiles::writing(self, &file).await?;
        let length = Some(before.len());
        let offers = files::prepare(&store, &file, length).await?;
        let resume = matching(&mut input, offers).await.map_err(unreadable)?;
        let watched = input.try_clone().await.map_err(unreadable)?;
        let check = stream::once(async move {
            let after = watched.metadata().await.map_err(unreadable)?;
            if after.modified().ok() != before.modified().ok() {
                let cause = format!("{} changed during the upload", path.display());
                return Err(ErrorKind::Invalid.because(cause));
            }
            Ok(Bytes::new())
        });
        let source = pieces(input).chain(check).boxed();
        files::put(&store, &file, Put { length, resume }, source).await
    }

    /// As [`Self::put_file`], for the bytes of a reader. It does not resume.
    pub async fn put_file_from(
        &self,
        key: &str,
        reader: impl AsyncRead + Unpin + Send,
    ) -> Result<Uploaded, Error> {
        let file = file_key(key)?;
        let store = EmbeddedFiles::writing(self, &file).await?;
        files::put(&store, &file, Put::default(), pieces(reader).boxed()).await
    }

    /// Writes a file to `path`, which changes only once all bytes are on disk. Returns `None` if the key has no file; a file that is
    /// unfinished or still arriving is [`ErrorKind::Unavailable`].
    pub async fn get_file(
        &self,
        key: &str,
        path: impl AsRef<Path>,
    ) -> Result<Option<FileVersion>, Error> {
        let Some(OpenFile { version, mut bytes }) = self.open_file(key, ..).await? else {
            return Ok(None);
        };
        let path = path.as_ref();
        let unwritable = |error| io_error("write", path, &error);
        let directory = path.parent().unwrap_or(path);
        let create = |path: &Path| std::fs::File::create_new(path);
        let temporary = tempfile::Builder::new().make_in(directory, create);
        let (output, temporary) = temporary.map_err(unwritable)?.into_parts();
        let old = tokio::fs::metadata(path).await.ok();
        // `/dev/stdout` is a link to a regular file if the output is redirected.
        if old.as_ref().is_some_and(|it| !it.is_file()) || is_stream(path) {
            return Err(unwritable(std::io::Error::other("not a regular file")));
        }
        check_file_name(path).map_err(unwritable)?;
        if old.is_some() {
            copy_permissions(path, &output, &temporary).map_err(unwritable)?;
        }
        let mut output = File::from_std(output);
        while let Some(bytes) = bytes.try_next().await? {
            output.write_all(&bytes).await.map_err(unwritable)?;
        }
        output.flush().await.map_err(unwritable)?;
        let output = output.into_std().await;
        let synced =
            kvdb::task::spawn_blocking(move || kvdb_platform::fs::sync_file(&output)).await;
        synced
            .map_err(std::io::Error::other)
            .flatten()
            .map_err(unwritable)?;
        let renamed = temporary.persist(path);
        renamed.map_err(|failure| unwritable(failure.error))?;
        Ok(Some(version))
    }

    /// As [`Self::get_file`], but streams a range of the file, such as `..` or `1024..2048`, from one snapshot.
    pub async fn open_file(
        &self,
        key: &str,
        range: impl RangeBounds<u64>,
    ) -> Result<Option<OpenFile>, Error> {
        self.open_version(key, None, bounds(&range)).await
    }

    /// As [`Self::open_file`], for one of the versions that [`Self::files`] lists.
    pub async fn open_file_version(
        &self,
        key: &str,
        id: &str,
        range: impl RangeBounds<u64>,
    ) -> Result<Option<OpenFile>, Error> {
        let invalid = |cause| ErrorKind::Invalid.because(format!("version {id:?}: {cause}"));
        let id = id.parse().map_err(invalid)?;
        self.open_version(key, Some(id), bounds(&range)).await
    }

    async fn open_version(
        &self,
        key: &str,
        id: Option<files::UploadId>,
        range: std::ops::Range<u64>,
    ) -> Result<Option<OpenFile>, Error> {
        let file = file_key(key)?;
        let store = EmbeddedFiles::reading(self);
        let (found, download) = match files::find(&store, &file, id, |_| range.clone()).await {
            Err(error) if is_absent(&error) => return Ok(None),
            opened => opened?,
        };
        let bytes = stream::try_unfold(download, |mut download| async move {
            Ok(download.next().await?.map(|bytes| (bytes, download)))
        });
        Ok(Some(OpenFile {
            version: found.version,
            bytes: bytes.boxed(),
        }))
    }

    /// Lists the files at or below a prefix, with their versions and unfinished uploads.
    pub async fn files(&self, prefix: &str) -> Result<Stream<FileInfo>, Error> {
        let prefix = Prefix::parse(prefix)?;
        let store = EmbeddedFiles::reading(self);
        let first = files::list(&store, prefix.clone(), None, PAGE_FILES).await?;
        let later = stream::try_unfold(first.next, move |after| {
            let store = store.clone();
            let prefix = prefix.clone();
            async move {
                if after.is_none() {
                    return Ok::<_, Error>(None);
                }
                let page = files::list(&store, prefix, after, PAGE_FILES).await?;
                Ok(Some((stream::iter(page.files).map(Ok), page.next)))
            }
        });
        let first = stream::iter(first.files).map(Ok);
        Ok(first.chain(later.try_flatten()).boxed())
    }

    /// Deletes a file's finished versions.
    pub async fn delete_file(&self, key: &str) -> Result<RemovedFile, Error> {
        self.remove_file(key, Removal::Versions).await
    }

    /// Deletes this node's unfinished uploads of a file. `force` includes those of other nodes, which destroys a version that is still
    /// arriving.
    pub async fn delete_uploads(&self, key: &str, force: bool) -> Result<RemovedFile, Error> {
        self.remove_file(key, Removal::of(true, force)).await
    }

    async fn remove_file(&self, key: &str, removal: Removal) -> Result<RemovedFile, Error> {
        let file = file_key(key)?;
        let store = EmbeddedFiles::writing(self, &file).await?;
        files::remove(&store, &file, removal).await
    }
}

fn file_key(key: &str) -> Result<FileKey, Error> {
    Ok(FileKey::new(key.parse()?)?)
}

fn is_absent(error: &Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(FileError::NotFound(_) | FileError::NoVersion(..))
    )
}

fn io_error(action: &str, path: &Path, error: &std::io::Error) -> Error {
    ErrorKind::Invalid.because(format!("cannot {action} {}: {error}", path.display()))
}

fn bounds(range: &impl RangeBounds<u64>) -> std::ops::Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn pieces(
    reader: impl AsyncRead + Unpin + Send,
) -> impl futures::Stream<Item = Result<Bytes, Error>> + Send {
    stream::try_unfold(reader, |mut reader| async move {
        let mut piece = BytesMut::with_capacity(CHUNK_BYTES);
        match reader.read_buf(&mut piece).await {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some((piece.freeze(), reader))),
            Err(error) => Err(ErrorKind::Invalid.because(format!("cannot read the file: {error}"))),
        }
    })
}

/// Finds an upload that has stored the start of the input, and leaves the input at the first byte to send.
async fn matching(input: &mut File, offers: Vec<Resume>) -> std::io::Result<Option<Resume>> {
    for offer in offers {
        let mut hasher = Sha256::new();
        let mut start = (&mut *input).take(offer.offset);
        let mut piece = Vec::with_capacity(CHUNK_BYTES);
        while start.read_buf(&mut piece).await? > 0 {
            hasher.update(&piece);
            piece.clear();
        }
        if <[u8; 32]>::from(hasher.finalize()) == offer.sha256 {
            return Ok(Some(offer));
        }
        input.seek(SeekFrom::Start(0)).await?;
    }
    Ok(None)
}
