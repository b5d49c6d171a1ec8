//! Counters.

use hoarder::internal::{Add, CallError, CounterError};
use kvdb::{Batch, Key, Prefix};
use kvdb_client::api::internal::Counter;
use kvdb_client::{Durability, ReadOptions};

use super::budget::Call;
use super::errors::{ReadProblem, no_database};
use super::grant::Target;
use super::read::{Read, ReadResult};
use super::receipt::Receipt;
use super::write::{Write, WriteProblem, client_durability};
use crate::config::Scope;
use crate::problem::{Code, Problem};

impl Read<'_> {
    pub(crate) async fn counter(&self, key: &Key) -> ReadResult<Counter> {
        let prefix = Prefix::parse(key.as_str())?;
        let (service, reader) = self.open_for(Target::Prefix(&prefix)).await?;
        let _slot = self.admit(Call::Listing, prefix).await?;
        let found = match reader.read_counter(key).await {
            Ok(found) => Ok(found),
            Err(CounterError::Read(failure)) => Err(failure),
            Err(error) => return Err(ReadProblem::from(error)),
        };
        Ok(self.served(service, found)?.map(|value| Counter { value }))
    }
}

impl Write<'_> {
    /// Adds to a counter. `fails_over` says that the client has other servers.
    pub(crate) async fn add(
        &self,
        key: &Key,
        amount: i64,
        fails_over: bool,
    ) -> Result<Receipt, WriteProblem> {
        let caller = self.caller;
        let prefix = Prefix::parse(key.as_str())?;
        caller.after_first_sync(self.deadline).await?;
        let service = caller.authorize_in(Scope::Write, &self.database, Target::Prefix(&prefix))?;
        // This explains a database that is missing or not granted.
        service
            .reader(&self.database, &ReadOptions::default())
            .await?;
        let database = service.database(&self.database);
        let in_fleet = service.member_id().is_some();
        let options = self.options(service)?;
        let needs_id = !in_fleet && database.needs_request_id(&options);
        let request = self.request.or_else(|| needs_id.then(hoarder::new_request));
        let add = Add {
            key,
            amount,
            request,
            may_be_elsewhere: fails_over && caller.began().is_some(),
            is_buffered: self.durability == Some(Durability::Buffered),
            options,
        };
        let commit = |op: Batch, request, options: hoarder::WriteOptions| async move {
            let mut write = Write {
                database: self.database.clone(),
                request,
                ..*self
            };
            write.durability = options
                .durability
                .map(client_durability)
                .or(self.durability);
            write.deadline = Some(options.deadline);
            match write.one(op).await {
                Ok(receipt) => Ok(Some((receipt.dot, receipt))),
                Err(failure) if failure.problem.code == Code::ConditionFailed => Ok(None),
                Err(failure) => Err(failure),
            }
        };
        let scoped = |id| caller.request_id(id);
        let added = service
            .kvdb
            .counter_writer()
            .add(&database, add, scoped, commit)
            .await;
        let (mut receipt, confirmation) = added.map_err(|mut failure: WriteProblem| {
            match (failure.problem.code, caller.began(), request) {
                (Code::DatabaseNotFound, None, _) if in_fleet => {
                    return no_database(&self.database).into();
                }
                // A local commit has its writer's id, which a retry must not use.
                (Code::Unconfirmed | Code::NoAnswer, _, Some(id)) => {
                    failure.problem.write.get_or_insert_default().request = Some(hex::encode(id.0));
                }
                _ => {}
            }
            failure
        })?;
        if let Some(done) = confirmation {
            let durability = self.applied_durability(service, &done).await;
            receipt.durability = durability.map(client_durability);
            receipt.fleet = Some(done);
        }
        Ok(receipt)
    }
}

impl From<CounterError> for Problem {
    fn from(error: CounterError) -> Self {
        let code = match error {
            CounterError::Call(error) => match *error {
                CallError::Open(error) => return error.into(),
                CallError::Write(error) => return error.into(),
                CallError::Read(error) => return error.into(),
                CallError::Holders(error) => return error.into(),
                CallError::Fleet(failure, _) => return failure.error.into(),
                other => return Self::new(Code::Internal, other.to_string()),
            },
            CounterError::Read(failure) => return failure.into(),
            CounterError::Fleet(error) => return error.into(),
            CounterError::ForeignKey { .. }
            | CounterError::Counted
            | CounterError::Overflow(_)
            | CounterError::OutOfRange { .. }
            | CounterError::Durability(_) => Code::BadRequest,
            CounterError::ShortKey { .. } => Code::BadKey,
            CounterError::LongKey(_) => Code::KeyTooLong,
            CounterError::Busy(_) => Code::QueueFull,
            // Clients then try their next server.
            CounterError::Elsewhere => Code::NotReady,
        };
        Self::new(code, error.to_string())
    }
}
