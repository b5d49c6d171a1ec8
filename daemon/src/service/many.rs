//! Many independent gets or writes, each with its own authorization and result.

use kvdb::{Entry, Key, Prefix};
use kvdb_client::api::{FoundValue, GetResult, GetResults};

use super::budget::{Call, Resource};
use super::grant::Target;
use super::node;
use super::read::{Read, ReadResult};
use super::receipt::Receipt;
use super::write::{IndependentWrite, Write, WriteProblem};
use crate::config::Scope;
use crate::encoding::Encoding;
use crate::problem::Problem;
use kvdb::internal::Offset;

impl Read<'_> {
    /// Reads as many of the keys as fit in one response.
    pub(crate) async fn many(&self, keys: &[String]) -> ReadResult<GetResults> {
        let (service, reader) = self.open_for(Target::NoKeys).await?;
        let admit = |text: &String| -> Result<Key, Problem> {
            let key = Key::parse(text)?;
            self.caller
                .authorize_in(Scope::Read, &self.database, Target::Key(&key))?;
            Ok(key)
        };
        let keys: Vec<_> = keys.iter().map(admit).collect();
        let admitted: Vec<_> = keys.iter().flatten().cloned().collect();
        let _slot = self.admit(Call::Gets, Prefix::root()).await?;
        let found = self.caller.get_in_turn(|| reader.get_many(&admitted)).await;
        let found = self.served(service, found)?;
        // Refuses a response that cannot fit before the cost of encoding it.
        let bytes = found.value.iter().flatten().map(|it| it.value.len()).sum();
        self.caller.charge(Resource::Bytes).try_set(bytes)?;
        Ok(found.map(|entries| {
            let mut entries = entries.into_iter();
            let offset = node::offset(self.caller);
            let results = keys.into_iter().map_while(|key| match key {
                Ok(_) => entries.next().map(|it| get_result(it, offset)),
                Err(problem) => Some(GetResult::Error(problem.0.into())),
            });
            let results: Vec<_> = results.collect();
            let status = |result: &GetResult| match result {
                GetResult::Found(_) => 200,
                GetResult::Absent {} => 404,
                GetResult::Error(problem) => problem.status,
            };
            service.metrics.items("get_many", &results, status);
            GetResults { results }
        }))
    }
}

fn get_result(entry: Option<Entry>, offset: Offset) -> GetResult {
    let Some(entry) = entry else {
        return GetResult::Absent {};
    };
    let (encoding, value) = Encoding::encode(&entry.value);
    GetResult::Found(FoundValue {
        dot: entry.dot.to_string(),
        encoding,
        expires_ms: offset.shown(entry.expiry),
        siblings: entry.siblings,
        stamp: entry.stamp.to_string(),
        value,
    })
}

impl Write<'_> {
    /// Runs the valid writes concurrently.
    pub(crate) async fn many(
        &self,
        writes: Vec<Result<IndependentWrite, Problem>>,
    ) -> Result<WriteResults, Problem> {
        let caller = self.caller.after_first_sync(self.deadline).await?;
        let service = caller.authorize_in(Scope::Write, &self.database, Target::NoKeys)?;
        let mut admitted = Vec::with_capacity(writes.len());
        let mut verdicts = Vec::with_capacity(writes.len());
        for write in writes {
            let verdict = async {
                let write = write?;
                self.admit(&write.batch).await?;
                admitted.push(write);
                Ok::<_, Problem>(())
            };
            verdicts.push(verdict.await);
        }
        // A later write may have waited for its quota.
        caller.check_valid()?;
        let mut responses = self.each(service, admitted).await.into_iter();
        let results = verdicts.into_iter().filter_map(|verdict| match verdict {
            Ok(()) => responses.next(),
            Err(problem) => Some(Err(problem.into())),
        });
        let results = results.map(|result| match result {
            Ok(written) => WriteResult::Written(written),
            Err(problem) => WriteResult::Error(problem),
        });
        let results: Vec<_> = results.collect();
        let status = |result: &WriteResult| match result {
            WriteResult::Written(_) => 200,
            WriteResult::Error(it) => it.problem.status,
        };
        service.metrics.items("write_many", &results, status);
        Ok(WriteResults { results })
    }
}

/// Serializes as [`kvdb_client::api::WriteResults`].
#[derive(serde::Serialize)]
pub(crate) struct WriteResults {
    results: Vec<WriteResult>,
}

#[derive(serde::Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "the large one is the usual one")]
enum WriteResult {
    Written(Receipt),
    Error(WriteProblem),
}
