//! Files, for the async client. File I/O blocks, so each call runs the blocking client on one of tokio's threads.

#![expect(clippy::missing_errors_doc, reason = "documented on the type")]

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use crdt::{Key, Prefix};

use super::AsyncDatabase;
use crate::api::{FileInfo, FileVersion, RemovedFile, Uploaded};
use crate::{ClientError, Database, ReadOptions, WriteOptions};

/// Ends a transfer whose call was dropped.
struct Caller(Weak<()>);

impl Caller {
    fn check(&self) -> io::Result<()> {
        let alive = self.0.upgrade().map(drop);
        alive.ok_or_else(|| io::Error::other("the call was dropped"))
    }
}

impl AsyncDatabase {
    /// Stores the file at `path`: see [`Database::put_file`]. A dropped call leaves an upload that can resume.
    pub async fn put_file(
        &self,
        key: &Key,
        path: impl AsRef<Path>,
        options: &WriteOptions,
    ) -> Result<Uploaded, ClientError> {
        let key = key.clone();
        let path = path.as_ref().to_owned();
        let options = self.defaults.write(options);
        self.blocking(false, move |database, caller| {
            database.put_file_observed(&key, &path, &options, &mut |_, _| caller.check())
        })
        .await
    }

    /// Writes a file to `path`: see [`Database::get_file`].
    pub async fn get_file(
        &self,
        key: &Key,
        path: impl AsRef<Path>,
        options: &ReadOptions,
    ) -> Result<FileVersion, ClientError> {
        let key = key.clone();
        let path = path.as_ref().to_owned();
        let options = self.defaults.read(options);
        self.blocking(true, move |database, caller| {
            let reader = database.open_file(&key, None, &options)?;
            reader.save_observed(&path, &mut |_, _| caller.check())
        })
        .await
    }

    /// Collects the files at or below a prefix: see [`Database::files`].
    pub async fn files(
        &self,
        prefix: &Prefix,
        options: &ReadOptions,
    ) -> Result<Vec<FileInfo>, ClientError> {
        let prefix = prefix.clone();
        let options = self.defaults.read(options);
        self.blocking(true, move |database, _| {
            database.files(&prefix, &options).collect()
        })
        .await
    }

    /// Deletes a file's finished versions.
    pub async fn delete_file(
        &self,
        key: &Key,
        options: &WriteOptions,
    ) -> Result<RemovedFile, ClientError> {
        let key = key.clone();
        let options = self.defaults.write(options);
        self.blocking(false, move |database, _| {
            database.delete_file(&key, &options)
        })
        .await
    }

    /// Deletes a file's unfinished uploads: see [`Database::delete_uploads`].
    pub async fn delete_uploads(
        &self,
        key: &Key,
        force: bool,
        options: &WriteOptions,
    ) -> Result<RemovedFile, ClientError> {
        let key = key.clone();
        let options = self.defaults.write(options);
        self.blocking(false, move |database, _| {
            database.delete_uploads(&key, force, &options)
        })
        .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        reads: bool,
        call: impl FnOnce(Database, Caller) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<T, ClientError> {
        let database = self.router.servers.settings.database(&self.router.name);
        let alive = Arc::new(());
        let caller = Caller(Arc::downgrade(&alive));
        let done = tokio::task::spawn_blocking(move || call(database, caller)).await;
        done.map_err(|error| ClientError::unanswered(reads, error))?
    }
}
