//! Runs the rules of files on an embedded [`Database`].

use futures::stream::{StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::files::{
    CHUNKS_REMAIN, FileKey, FileStore, NO_RESPONSE, Scan, TrashStore, UPLOAD_STOPPED, Uploader,
};
use kvdb::internal::trash::TrashedValue;
use kvdb::{Batch, Dot, Entry, Key, Op};

use super::error::Because as _;
use super::{Database, Error, ErrorKind, Stream};
use crate::FleetError;

#[derive(Clone)]
pub(super) struct EmbeddedFiles {
    database: Database,
    uploader: Uploader,
}

impl EmbeddedFiles {
    pub(super) fn reading(database: &Database) -> Self {
        Self {
            database: database.clone(),
            uploader: database.kvdb.databases.uploader(),
        }
    }

    pub(super) async fn writing(database: &Database, file: &FileKey) -> Result<Self, Error> {
        let uploader = database.handle()?.uploader(file, database.writes).await?;
        let mut database = database.clone();
        if uploader.reads_stale() {
            database.reads.stale = true;
            database.reads.confirmed = false;
        }
        Ok(Self { database, uploader })
    }
}

impl FileStore for EmbeddedFiles {
    type Error = Error;
    type Entries = Stream<Entry>;

    fn uploader(&self) -> Uploader {
        self.uploader
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    async fn scan(&self, scan: Scan) -> Result<Stream<Entry>, Error> {
        let entries = self.database.reader().await?.scan(scan).await?;
        Ok(entries.err_into().boxed())
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>, Error> {
        self.database.get(key.as_str()).await
    }

    async fn write(&self, ops: Vec<Op>) -> Result<Option<Dot>, Error> {
        let batch = ops.into_iter().fold(Batch::new(), Batch::op);
        let batch = self.database.kvdb.node().as_one_change(batch);
        Ok(self.database.batch(batch).await?.dot)
    }

    async fn confirm(&self, file: &FileKey) -> Result<(), Error> {
        let handle = self.database.handle()?;
        Ok(handle.confirm_file(file, self.database.writes).await?)
    }

    async fn admit(&self, file: &FileKey, bytes: u64, has_version: bool) -> Result<(), Error> {
        let handle = self.database.handle()?;
        Ok(handle.admit_file(file, bytes, has_version).await?)
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let done = kvdb::task::spawn_blocking(work).await;
        done.map_err(|error| ErrorKind::Failed.because(error))
    }

    fn is_condition_failure(error: &Error) -> bool {
        error.kind() == ErrorKind::ConditionFailed
    }

    fn before_head(error: Error) -> Error {
        if error.kind() != ErrorKind::MaybeWritten {
            return error;
        }
        let reason = match error.downcast_ref::<FleetError>() {
            Some(FleetError::Unconfirmed(unconfirmed)) => unconfirmed.reason.to_string(),
            Some(FleetError::Unknown { .. }) => NO_RESPONSE.to_owned(),
            _ => error.to_string(),
        };
        ErrorKind::Unavailable.because(format!("{UPLOAD_STOPPED}: {reason}"))
    }

    fn after_head(error: Error) -> Error {
        ErrorKind::MaybeWritten.because(format!("{CHUNKS_REMAIN}: {error}"))
    }
}

impl TrashStore for EmbeddedFiles {
    async fn lost_values(&self, key: &Key) -> Result<Vec<TrashedValue>, Error> {
        Ok(self.database.handle()?.lost_values(key).await?)
    }
}
