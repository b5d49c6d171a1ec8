//! Runs commands on keys through the service.

use std::sync::Arc;
use std::time::Instant;

use kvdb::{Batch, DatabaseName, Entry, Key, Op};
use kvdb_client::ReadOptions;

use super::client::Client;
use super::command::{self, Command, ExpireIf, Lifetime, Property};
use super::eval::{eval, string};
use super::hash::Hashes;
use super::job::{Job, Output, Replies, Statement};
use super::limits::DELETE_PART_KEYS;
use super::meter::{Abort, Allowance, STOPPED_STATUS};
use super::reply::Reply;
use super::slow::SlowLane;
use crate::config::Scope;
use crate::limits::MAX_TTL_MS;
use crate::problem::{Code, Outcome, Problem};
use crate::service::budget::Resource;
use crate::service::grant::Target;
use crate::service::read::{Read, Values};
use crate::service::transaction::Transaction;
use crate::service::workspace::Workspace;
use crate::service::{Caller, node};

/// A client's selected database.
#[derive(Clone, Copy)]
pub(super) struct Keyspace<'a> {
    pub(super) caller: &'a Caller,
    pub(super) database: &'a DatabaseName,
}

impl<'a> Keyspace<'a> {
    pub(super) fn read(self) -> Read<'a> {
        Read {
            caller: self.caller,
            database: self.database.clone(),
            options: ReadOptions::default(),
        }
    }

    fn workspace<'k>(
        self,
        read: impl IntoIterator<Item = (&'k Key, &'k Option<Entry>)>,
    ) -> Workspace {
        Workspace::new(read, node::time(self.caller), node::offset(self.caller))
    }

    fn transaction(self) -> Transaction<'a> {
        Transaction {
            caller: self.caller,
            database: self.database,
        }
    }

    /// Must precede every write, because a sequencer has all rights. A script needs both scopes for all its keys.
    pub(super) fn authorize(self, command: &Command) -> Result<(), Problem> {
        let reads =
            !command.is_blind() && !matches!(command, Command::Delete(keys) if keys.len() == 1);
        for (scope, _) in [(Scope::Write, command.writes()), (Scope::Read, reads)]
            .into_iter()
            .filter(|(_, is_needed)| *is_needed)
        {
            for key in command.keys() {
                self.caller
                    .authorize_in(scope, self.database, Target::Key(key))?;
            }
        }
        Ok(())
    }

    /// Runs reads of one key each, in order.
    pub(super) async fn inspect(self, statements: &[Statement]) -> Result<Replies, Problem> {
        let commands = statements.iter().map(|it| &it.command);
        let keys: Vec<_> = commands.clone().flat_map(Command::keys).cloned().collect();
        let found = self.read().each(&keys, Values::Auto).await?;
        let replies = commands
            .zip(keys.iter().zip(&found.entries))
            .map(|(command, read)| match command {
                Command::Inspect(_, Property::Value) => {
                    string(read.1.as_ref().map(|it| it.value.clone())).map(Reply::from)
                }
                _ => eval(command, &mut self.workspace([read]), &mut Hashes::default()),
            });
        let replies = replies.map(Reply::from).collect();
        Ok(Replies {
            output: Output {
                replies,
                is_stale: false,
            },
            memory: found.memory,
        })
    }

    /// Runs an authorized job.
    pub(super) async fn atomically(self, client: &Client, job: Job) -> Result<Replies, Problem> {
        let job = Arc::new(job);
        let result = self.run(client, &job).await;
        if result.as_ref().is_err_and(|it| it.status == STOPPED_STATUS) {
            client.shared.stops.add(&job, self.database, client.address);
        }
        result
    }

    async fn run(self, client: &Client, job: &Arc<Job>) -> Result<Replies, Problem> {
        if !job.commands().any(Command::writes) {
            return Box::pin(self.read_only(&client.shared.router.lane, job)).await;
        }
        let deadline = client.shared.service.deadline;
        let voucher = client.login.as_ref().and_then(|it| it.voucher.as_ref());
        let end = Instant::now() + deadline;
        loop {
            let mut problem = match client
                .shared
                .router
                .run(self.transaction(), voucher, job, end)
                .await
            {
                Err(problem) if problem.outcome == Outcome::NotWritten => problem,
                Err(problem) => {
                    if let [
                        Statement {
                            command: Command::Script(script),
                            ..
                        },
                    ] = job.statements.as_slice()
                        && let [key] = script.keys.as_slice()
                    {
                        client.shared.doubts.add(self.database, key);
                    }
                    return Err(problem);
                }
                done => return done,
            };
            if let ([only], false) = (job.statements.as_slice(), job.is_guarded)
                && let Some(count) =
                    Box::pin(self.unconditionally(&only.command, problem.code)).await?
            {
                let output = Output {
                    replies: vec![Reply::number(count)],
                    is_stale: !job.watched.is_empty(),
                };
                let memory = self.caller.charge(Resource::Bytes);
                return Ok(Replies { output, memory });
            }
            if problem.code != Code::ConditionFailed {
                return Err(problem);
            }
            // The client starts again, as it must if the conflict was on a watched key.
            if job.is_guarded && !job.watched.is_empty() {
                let output = Output {
                    replies: Vec::new(),
                    is_stale: true,
                };
                let memory = self.caller.charge(Resource::Bytes);
                return Ok(Replies { output, memory });
            }
            // Only writers that bypass the sequencer cause conflicts. A pipeline continues one command at a time.
            if Instant::now() >= end || (job.statements.len() > 1 && !job.is_guarded) {
                problem.detail = format!("other writes kept changing the keys for {deadline:?}");
                problem.retry = true;
                return Err(problem);
            }
        }
    }

    async fn read_only(self, lane: &SlowLane, job: &Arc<Job>) -> Result<Replies, Problem> {
        let keys = job.reads().cloned().collect();
        let mut found = self
            .read()
            .snapshot(&keys, command::values(job.commands()))
            .await?;
        let work = |allowance| {
            let mut space = self.workspace(keys.iter().zip(&found.entries));
            let job = Arc::clone(job);
            move || job.run(&mut space, allowance)
        };
        let mut quick = work(Allowance::Shared);
        let result = if job.is_costly() {
            self.caller.compute(move || Ok(quick())).await?
        } else {
            quick()
        };
        let output = match result {
            Err(Abort::Exhausted) => {
                let (turn, _) = lane.turn(job, None).await?;
                turn.run(work(Allowance::Full), Result::is_err).await??
            }
            result => result?,
        };
        found.memory.set(output.size()).await?;
        Ok(Replies {
            output,
            memory: found.memory,
        })
    }

    /// Repeats a failed command as ops whose outcomes give its count, if it has such a form. These cannot conflict.
    async fn unconditionally(
        self,
        command: &Command,
        failure: Code,
    ) -> Result<Option<usize>, Problem> {
        Ok(Some(match (command, failure) {
            (Command::Delete(keys), Code::ConditionFailed) => self.delete(keys).await?,
            (Command::Delete(keys), Code::BatchTooLarge) => {
                let mut count = 0;
                for part in keys.chunks(DELETE_PART_KEYS) {
                    count += self.delete(part).await.map_err(|error| {
                        if count > 0 {
                            error.maybe_written()
                        } else {
                            error
                        }
                    })?;
                }
                count
            }
            (Command::Expire(key, Lifetime::For(ms @ 1..), only_if), Code::ConditionFailed)
                if *only_if == ExpireIf::default() =>
            {
                let ttl = std::time::Duration::from_millis(ms.unsigned_abs().min(MAX_TTL_MS));
                let touch = Op::touch(key.clone(), Some(ttl));
                self.transaction()
                    .write(None)
                    .ordered(touch.into())
                    .await?
                    .dot
                    .is_some()
                    .into()
            }
            _ => return Ok(None),
        }))
    }

    async fn delete(self, keys: &[Key]) -> Result<usize, Problem> {
        let batch = keys
            .iter()
            .cloned()
            .map(Op::delete)
            .fold(Batch::new(), Batch::op);
        let written = self.transaction().write(None).ordered(batch).await?;
        match written
            .ops
            .iter()
            .filter(|it| **it == kvdb::OpOutcome::Deleted)
            .count()
        {
            _ if keys.len() == 1 => Ok(written.dot.is_some().into()),
            0 if written.dot.is_some() => Err(Problem::new(
                Code::NoAnswer,
                "a failover lost the number of deleted keys; repeat the command",
            )
            .maybe_written()),
            count => Ok(count),
        }
    }
}
