//! Runs the rules of files on an embedded [`Database`].

use futures::stream::{StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::files::{
    CHUNKS_REMAIN, FileKey, FileStore, Owner, Scan, TrashStore, UPLOAD_STOPPED,
};
use kvdb::internal::trash::TrashedValue;
use kvdb::{Batch, Dot, Entry, Key, Op};

use super::error::Because as _;
use super::{Database, Error, ErrorKind, Stream};

#[derive(Clone)]
pub(super) struct EmbeddedFiles(pub(super) Database);

impl FileStore for EmbeddedFiles {
    type Error = Error;
    type Entries = Stream<Entry>;

    fn owner(&self) -> Owner {
        self.0.kvdb.databases.upload_owner()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    async fn scan(&self, scan: Scan) -> Result<Stream<Entry>, Error> {
        let entries = self.0.reader().await?.scan(scan).await?;
        Ok(entries.err_into().boxed())
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>, Error> {
        self.0.get(key.as_str()).await
    }

    async fn write(&self, ops: Vec<Op>) -> Result<Option<Dot>, Error> {
        let batch = ops.into_iter().fold(Batch::new(), Batch::op);
        Ok(self.0.batch(batch).await?.dot)
    }

    async fn confirm(&self, file: &FileKey) -> Result<(), Error> {
        Ok(self.0.handle()?.confirm_file(file, self.0.writes).await?)
    }

    async fn admit(&self, file: &FileKey, bytes: u64) -> Result<(), Error> {
        Ok(self.0.handle()?.admit_file(file, bytes).await?)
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
        ErrorKind::Unavailable.because(format!("{UPLOAD_STOPPED}: {error}"))
    }

    fn after_head(error: Error) -> Error {
        ErrorKind::MaybeWritten.because(format!("{CHUNKS_REMAIN}: {error}"))
    }
}

impl TrashStore for EmbeddedFiles {
    async fn lost_values(&self, key: &Key) -> Result<Vec<TrashedValue>, Error> {
        Ok(self.0.handle()?.lost_values(key).await?)
    }
}
