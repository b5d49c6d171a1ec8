//! Puts, downloads, listings and removals of files. A token must cover the keys below a file's key.

use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use hoarder::internal::files::{self, CHUNK_BYTES, CHUNKS_IN_FLIGHT};
use hoarder::{FileInfo, FileVersion};
use kvdb::Prefix;
use kvdb_client::api;

use super::auth::Caller;
use super::budget::{Charge, Resource};
use super::file_store::CallerFiles;
use super::grant::Target;
use super::read::Read;
use super::write::Write;
use crate::config::Scope;
use crate::problem::Problem;

pub(crate) use hoarder::internal::files::{FileKey, Put, Removal, Resume, UploadId};

/// The chunks in flight and the one that is arriving, each also encoded as a block.
const UPLOAD_CHUNKS: usize = 2 * (CHUNKS_IN_FLIGHT + 1);
/// The store reads ahead.
const DOWNLOAD_CHUNKS: usize = 6;

/// A version that is open for reading.
pub(crate) struct Download {
    pub(crate) version: api::FileVersion,
    /// The number of the file's versions.
    pub(crate) versions: usize,
    /// An error is the last item.
    pub(crate) bytes: BoxStream<'static, Result<Bytes, Problem>>,
}

async fn reserve(caller: &Caller, chunks: usize) -> Result<Charge, Problem> {
    let mut memory = caller.charge(Resource::FileBytes);
    memory.set(chunks * CHUNK_BYTES).await?;
    Ok(memory)
}

impl Write<'_> {
    async fn files(&self, file: &FileKey) -> Result<CallerFiles, Problem> {
        let caller = self.caller.after_first_sync(self.deadline).await?;
        caller.authorize_in(Scope::Write, &self.database, Target::Prefix(&file.prefix()))?;
        CallerFiles::writing(self, file).await
    }

    /// Refuses a file that cannot be stored, or lists the uploads that can resume.
    pub(crate) async fn prepare_file(
        &self,
        file: &FileKey,
        length: Option<u64>,
    ) -> Result<api::ResumableUploads, Problem> {
        let store = self.files(file).await?;
        let mut response = api::ResumableUploads::default();
        for resume in files::prepare(&store, file, length).await? {
            let mut upload = api::ResumableUpload::default();
            upload.id = resume.id.to_string();
            upload.offset = resume.offset;
            upload.sha256 = hex::encode(resume.sha256);
            response.uploads.push(upload);
        }
        Ok(response)
    }

    pub(crate) async fn put_file(
        &self,
        file: &FileKey,
        put: Put,
        body: BoxStream<'_, Result<Bytes, Problem>>,
    ) -> Result<api::Uploaded, Problem> {
        let store = self.files(file).await?;
        let chunks = put.length.map(|length| length.div_ceil(CHUNK_BYTES as u64));
        let chunks = chunks.and_then(|chunks| usize::try_from(2 * chunks).ok());
        let chunks = chunks.map_or(UPLOAD_CHUNKS, |chunks| chunks.min(UPLOAD_CHUNKS));
        let _memory = reserve(self.caller, chunks).await?;
        let uploaded = files::put(&store, file, put, body).await;
        // A client that is still sending may never see the response.
        let uploaded = uploaded.inspect_err(|problem| {
            if problem.status >= 500 {
                tracing::warn!(database = %self.database, error = problem.detail, "an upload failed");
            }
        })?;
        let mut response = api::Uploaded::default();
        response.dot = uploaded.dot.map(|dot| dot.to_string());
        response.id = uploaded.id;
        response.length = uploaded.length;
        response.resumed = uploaded.resumed;
        response.sha256 = hex::encode(uploaded.sha256);
        Ok(response)
    }

    pub(crate) async fn remove_file(
        &self,
        file: &FileKey,
        removal: Removal,
    ) -> Result<api::RemovedFile, Problem> {
        let removed = files::remove(&self.files(file).await?, file, removal).await?;
        let mut response = api::RemovedFile::default();
        response.kept = removed.kept as u64;
        response.unfinished = removed.unfinished as u64;
        response.versions = removed.versions as u64;
        Ok(response)
    }
}

impl Read<'_> {
    /// Opens the bytes that `range` selects in the chosen version.
    pub(crate) async fn open_file(
        &self,
        file: &FileKey,
        wanted: Option<UploadId>,
        range: impl Fn(&api::FileVersion) -> Range<u64>,
    ) -> Result<Download, Problem> {
        let _admitted = self.open_for(Target::Prefix(&file.prefix())).await?;
        let memory = reserve(self.caller, DOWNLOAD_CHUNKS).await?;
        let store = CallerFiles::reading(self);
        let range = |version: &FileVersion| range(&describe_version(version));
        let (found, download) = files::find(&store, file, wanted, range).await?;
        let bytes = stream::try_unfold((download, memory), |(mut download, memory)| async move {
            let next = download.next().await?;
            Ok(next.map(|bytes| (bytes, (download, memory))))
        });
        Ok(Download {
            version: describe_version(&found.version),
            versions: found.versions,
            bytes: bytes.boxed(),
        })
    }

    pub(crate) async fn list_files(
        &self,
        prefix: Prefix,
        after: Option<FileKey>,
        limit: usize,
    ) -> Result<api::FilePage, Problem> {
        let _admitted = self.open_for(Target::Prefix(&prefix)).await?;
        let page = files::list(&CallerFiles::reading(self), prefix, after, limit).await?;
        let mut response = api::FilePage::default();
        response.files = page.files.iter().map(describe).collect();
        response.next = page.next.map(|file| file.key().to_string());
        Ok(response)
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

fn describe_version(version: &FileVersion) -> api::FileVersion {
    let mut record = api::FileVersion::default();
    record.id.clone_from(&version.id);
    record.length = version.length;
    record.modified_ms = unix_ms(version.modified);
    record.sha256 = hex::encode(version.sha256);
    record
}

fn describe(file: &FileInfo) -> api::FileInfo {
    let mut info = api::FileInfo::default();
    info.key = file.key.to_string();
    info.versions = file.versions.iter().map(describe_version).collect();
    for upload in &file.unfinished {
        let mut record = api::UnfinishedUpload::default();
        record.damaged = upload.is_damaged;
        record.id.clone_from(&upload.id);
        record.modified_ms = unix_ms(upload.modified);
        record.own = upload.is_own;
        record.stored = upload.stored;
        info.unfinished.push(record);
    }
    info
}
