//! Runs commands on keys through the service.

use std::sync::Arc;

use kvdb::{DatabaseName, Key, Op};
use kvdb_client::ReadOptions;

use super::combine::Combiner;
use super::command::{self, Command};
use super::eval::eval;
use super::reply::Reply;
use crate::config::Scope;
use crate::problem::{Code, Problem};
use crate::service::Caller;
use crate::service::grant::Target;
use crate::service::read::Read;
use crate::service::snapshot::Found;
use crate::service::workspace::Workspace;
use crate::service::write::Write;

/// By token name, database and key. A job runs with another connection's token, so both must have the same one.
pub(super) type HotKeys =
    Combiner<(Option<String>, DatabaseName, Key), Vec<Command>, Result<Replies, Problem>>;

/// A reply for each command.
pub(super) struct Replies {
    pub(super) replies: Vec<Reply>,
    /// Holds the memory budget for the values until they are sent.
    _values: Option<Arc<Found>>,
}

impl Replies {
    fn new(replies: Vec<Reply>, values: impl Into<Arc<Found>>) -> Self {
        Self {
            replies,
            _values: Some(values.into()),
        }
    }
}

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

    fn write(self) -> Write<'a> {
        Write {
            caller: self.caller,
            database: self.database.clone(),
            durability: None,
            request: None,
            deadline: None,
            attempt: false,
        }
    }

    /// Refuses a command before it joins others. The service authorizes them again.
    pub(super) fn authorize(self, command: &Command) -> Result<(), Problem> {
        let reads =
            !command.is_blind() && !matches!(command, Command::Delete(keys) if keys.len() == 1);
        for (scope, _) in [(Scope::Write, command.writes()), (Scope::Read, reads)]
            .into_iter()
            .filter(|it| it.1)
        {
            for key in command.keys() {
                self.caller
                    .authorize_in(scope, self.database, Target::Key(key))?;
            }
        }
        Ok(())
    }

    /// Runs reads of one key each, in order.
    pub(super) async fn inspect(self, commands: &[Command]) -> Result<Replies, Problem> {
        let keys: Vec<_> = commands.iter().flat_map(Command::keys).cloned().collect();
        let found = self.read().each(&keys).await?;
        let reply = |(command, read)| eval(command, &mut Workspace::new([read]));
        let replies = commands
            .iter()
            .zip(keys.iter().zip(&found.entries))
            .map(reply)
            .collect();
        Ok(Replies::new(replies, found))
    }

    /// Runs the commands as one transaction.
    pub(super) async fn atomically(
        self,
        commands: &[Command],
        hot: &HotKeys,
    ) -> Result<Replies, Problem> {
        if let [Command::Delete(keys)] = commands
            && let [key] = keys.as_slice()
        {
            // The outcome gives the count, so this needs no read and cannot conflict.
            let written = self.write().ordered(Op::delete(key.clone()).into()).await?;
            let replies = vec![Reply::number(written.dot.is_some())];
            return Ok(Replies {
                replies,
                _values: None,
            });
        }
        let reads = command::reads(commands);
        if !commands.iter().any(Command::writes) {
            let found = self.read().snapshot(&reads).await?;
            let replies = eval_all(
                commands,
                &mut Workspace::new(reads.iter().zip(&found.entries)),
            );
            return Ok(Replies::new(replies, found));
        }
        let is_only = |key: &&Key| {
            commands
                .iter()
                .flat_map(Command::keys)
                .all(|other| other == *key)
        };
        let Some(key) = reads.first().filter(is_only) else {
            let reads = Vec::from_iter(reads);
            let (replies, found) = self
                .write()
                .transact(&reads, |space| eval_all(commands, space))
                .await?;
            return Ok(Replies::new(replies, found));
        };
        let lane = (
            self.caller.name().map(str::to_owned),
            self.database.clone(),
            key.clone(),
        );
        let result = hot
            .run(lane, commands.to_vec(), |jobs| self.combined(key, jobs))
            .await;
        result.unwrap_or_else(|| {
            Err(Problem::new(
                Code::NoAnswer,
                "the transaction was interrupted",
            ))
        })
    }

    async fn combined(self, key: &Key, jobs: Vec<Vec<Command>>) -> Vec<Result<Replies, Problem>> {
        let body = |space: &mut Workspace| {
            jobs.iter()
                .map(|job| eval_all(job, space))
                .collect::<Vec<_>>()
        };
        match self.write().transact(std::slice::from_ref(key), body).await {
            Ok((all, found)) => {
                let found = Arc::new(found);
                all.into_iter()
                    .map(|replies| Ok(Replies::new(replies, Arc::clone(&found))))
                    .collect()
            }
            Err(problem) => jobs.iter().map(|_| Err(problem.clone())).collect(),
        }
    }
}

fn eval_all(commands: &[Command], space: &mut Workspace) -> Vec<Reply> {
    commands
        .iter()
        .map(|command| eval(command, space))
        .collect()
}
