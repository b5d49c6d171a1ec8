//! Runs the rules of files for a caller. An operation authorizes the file first, because even a put reads its keys.

use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _};
use hoarder::internal::files::{
    CHUNKS_REMAIN, FileError, FileKey, FileStore, MAX_FILE_BYTES, MAX_FILE_KEY_BYTES, NO_RESPONSE,
    Scan, TrashStore, UPLOAD_STOPPED, Uploader,
};
use hoarder::read::{ReadFailure, Reader};
use kvdb::internal::trash::TrashedValue;
use kvdb::{Batch, DatabaseName, Dot, Entry, Key, Op};
use kvdb_client::{Durability, ReadOptions};

use super::auth::Caller;
use super::backend::Service;
use super::budget::Call;
use super::errors::{KEEPS_REPLICATING, ReadProblem, blocking};
use super::read::Read;
use super::write::{Ordering, Write};
use crate::problem::{Code, Outcome, Problem};

/// It owns its parts, because a download outlives its handler.
#[derive(Clone)]
pub(super) struct CallerFiles {
    caller: Caller,
    database: DatabaseName,
    reads: ReadOptions,
    durability: Option<Durability>,
    attempt: bool,
    uploader: Uploader,
}

impl CallerFiles {
    pub(super) fn reading(read: &Read<'_>) -> Self {
        Self {
            caller: read.caller.clone(),
            database: read.database.clone(),
            reads: read.options.clone(),
            durability: None,
            attempt: false,
            uploader: read.caller.unauthenticated().databases().uploader(),
        }
    }

    pub(super) async fn writing(write: &Write<'_>, file: &FileKey) -> Result<Self, Problem> {
        let service = write.caller.unauthenticated();
        let options = write.options(service)?;
        let database = service.database(&write.database);
        let uploader = Box::pin(database.uploader(file, options)).await;
        let uploader = uploader.map_err(|error| service.problem(&write.database, error))?;
        let reads = ReadOptions {
            deadline: write.deadline,
            stale: uploader.reads_stale(),
            ..ReadOptions::default()
        };
        Ok(Self {
            caller: write.caller.clone(),
            database: write.database.clone(),
            reads,
            durability: write.durability,
            attempt: write.attempt,
            uploader,
        })
    }

    fn service(&self) -> &Service {
        self.caller.unauthenticated()
    }

    fn writer(&self) -> Write<'_> {
        Write {
            caller: &self.caller,
            database: self.database.clone(),
            durability: self.durability,
            request: None,
            deadline: self.reads.deadline,
            attempt: self.attempt,
        }
    }

    async fn reader(&self) -> Result<Reader, Problem> {
        let reader = self.service().reader(&self.database, &self.reads).await?;
        Ok(match self.reads.at {
            Some(dot) => reader.at(dot, self.reads.wait.unwrap_or(DEFAULT_WAIT)),
            None => reader,
        })
    }

    fn problem(&self, failure: ReadFailure) -> Problem {
        *ReadProblem::new(&self.database, failure).problem
    }
}

const DEFAULT_WAIT: Duration = Duration::from_millis(crate::limits::DEFAULT_WAIT_MS);

impl FileStore for CallerFiles {
    type Error = Problem;
    type Entries = BoxStream<'static, Result<Entry, Problem>>;

    fn uploader(&self) -> Uploader {
        self.uploader
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    async fn scan(&self, scan: Scan) -> Result<Self::Entries, Problem> {
        let reader = self.reader().await?;
        let keys = scan.prefix.clone().into();
        let slot = self.caller.admit(Call::Listing, &self.database, &keys);
        let slot = slot.await?;
        let entries = reader.scan(scan).await;
        let entries = entries.map_err(|failure| self.problem(failure))?;
        let caller = self.caller.clone();
        let checked = entries.map(move |entry| {
            let _held_by_the_stream = &slot;
            caller.check_valid()?;
            Ok(entry?)
        });
        Ok(checked.boxed())
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>, Problem> {
        let found = self.reader().await?.get(key).await;
        Ok(found.map_err(|failure| self.problem(failure))?.value)
    }

    async fn write(&self, ops: Vec<Op>) -> Result<Option<Dot>, Problem> {
        self.caller.check_window()?;
        let batch = ops.into_iter().fold(Batch::new(), Batch::op);
        let batch = self.service().kvdb.node().as_one_change(batch);
        let writer = self.writer();
        match Box::pin(writer.batch(batch, Ordering::Default)).await {
            Ok(receipt) => Ok(receipt.dot),
            Err(mut failure) => {
                // The routes of files take no request id.
                if let Some(write) = &mut failure.problem.write {
                    write.request = None;
                }
                Err(*failure.problem)
            }
        }
    }

    async fn confirm(&self, file: &FileKey) -> Result<(), Problem> {
        let service = self.service();
        let options = self.writer().options(service)?;
        let database = service.database(&self.database);
        let confirmed = database.confirm_file(file, options).await;
        confirmed.map_err(|error| service.problem(&self.database, error))
    }

    async fn admit(&self, file: &FileKey, bytes: u64, has_version: bool) -> Result<(), Problem> {
        let service = self.service();
        let admitted = service
            .database(&self.database)
            .admit_file(file, bytes, has_version)
            .await;
        admitted.map_err(|error| service.problem(&self.database, error))?;
        service.check_quota_for(&self.database, bytes).await
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        blocking(move || Ok(work())).await
    }

    fn is_condition_failure(problem: &Problem) -> bool {
        problem.code == Code::ConditionFailed && problem.outcome == Outcome::NotWritten
    }

    fn before_head(problem: Problem) -> Problem {
        if problem.outcome == Outcome::NotWritten {
            return problem;
        }
        let (code, reason) = match problem.detail.split_once("not confirmed: ") {
            Some((_, reason)) => (Code::NotHeld, reason.replace(KEEPS_REPLICATING, "")),
            None if problem.code == Code::NoAnswer => (Code::NoAnswer, NO_RESPONSE.to_owned()),
            None => (problem.code, problem.detail.clone()),
        };
        let mut stopped = Problem::new(code, format!("{UPLOAD_STOPPED}: {reason}"));
        stopped.outcome = Outcome::NotWritten;
        stopped
    }

    fn after_head(mut problem: Problem) -> Problem {
        problem.detail = format!("{CHUNKS_REMAIN}: {}", problem.detail);
        problem.outcome = Outcome::Written;
        problem
    }
}

impl TrashStore for CallerFiles {
    async fn lost_values(&self, key: &Key) -> Result<Vec<TrashedValue>, Problem> {
        let service = self.service();
        let lost = service.database(&self.database).lost_values(key).await;
        lost.map_err(|error| service.problem(&self.database, error))
    }
}

impl From<FileError> for Problem {
    fn from(error: FileError) -> Self {
        let code = match error {
            FileError::KeyTooLong(_) => Code::KeyTooLong,
            FileError::ReservedKey | FileError::KeyTooShort(_) => Code::BadKey,
            FileError::TooLarge => Code::BodyTooLong,
            FileError::NoSpace { .. } => Code::DiskFull,
            FileError::AddOnly(_) => return super::edge::refused(error.to_string()),
            FileError::WrongLength(_) => Code::BadRequest,
            FileError::CannotResume(_) | FileError::UploadTaken(_) => Code::ConditionFailed,
            FileError::NotFound(_) | FileError::Unfinished(_) | FileError::NoVersion(..) => {
                Code::KeyNotFound
            }
            FileError::Changed(_) => Code::NotCaughtUp,
            FileError::Incomplete(_) | FileError::Corrupt { .. } => Code::ReadFailed,
        };
        let mut problem = Self::new(code, error.to_string());
        problem.limit = match error {
            FileError::KeyTooLong(_) => Some(MAX_FILE_KEY_BYTES),
            FileError::TooLarge => usize::try_from(MAX_FILE_BYTES).ok(),
            _ => None,
        };
        problem
    }
}
