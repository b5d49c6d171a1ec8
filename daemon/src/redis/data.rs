//! Runs commands on keys through the service.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvdb::{DatabaseName, Key, Op};
use kvdb_client::ReadOptions;

use super::combine::Combiner;
use super::command::{self, Command};
use super::eval::eval;
use super::reply::Reply;
use crate::config::Scope;
use crate::problem::{Code, Problem};
use crate::service::grant::Target;
use crate::service::read::{Read, Values};
use crate::service::snapshot::Found;
use crate::service::workspace::Workspace;
use crate::service::write::Write;
use crate::service::{Caller, node};

pub(super) type HotKeys = Combiner<Lane, Vec<Command>, Result<Replies, Problem>>;

/// What transactions must have in common to be combined.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Lane {
    /// They all run as the first one's caller.
    token: Option<String>,
    database: DatabaseName,
    keys: BTreeSet<Key>,
    timeout: Option<Duration>,
}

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
        let found = self.read().each(&keys, Values::Auto).await?;
        let now = node::time(self.caller);
        let reply = |(command, read)| eval(command, &mut Workspace::new([read], now));
        let replies = commands
            .iter()
            .zip(keys.iter().zip(&found.entries))
            .map(reply)
            .collect();
        Ok(Replies::new(replies, found))
    }

    /// Runs the commands as one transaction. `timeout` shortens its retries after conflicts.
    pub(super) async fn atomically(
        self,
        commands: &[Command],
        hot: &HotKeys,
        timeout: Option<Duration>,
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
        if !commands.iter().any(Command::writes) {
            let reads = command::reads(commands);
            let found = self
                .read()
                .snapshot(&reads, command::values(commands))
                .await?;
            let mut space =
                Workspace::new(reads.iter().zip(&found.entries), node::time(self.caller));
            return Ok(Replies::new(eval_all(commands, &mut space), found));
        }
        if commands.iter().all(Command::is_blind) {
            let (replies, found) = self
                .write()
                .transact((&[], Values::Omitted), timeout, |space| {
                    eval_all(commands, space)
                })
                .await?;
            return Ok(Replies::new(replies, found));
        }
        let lane = Lane {
            token: self.caller.name().map(str::to_owned),
            database: self.database.clone(),
            keys: commands.iter().flat_map(Command::keys).cloned().collect(),
            timeout,
        };
        let result = hot
            .run(lane, commands.to_vec(), |jobs| self.combined(jobs, timeout))
            .await;
        let interrupted = || Problem::new(Code::NoAnswer, "the transaction was interrupted");
        result.ok_or_else(interrupted)?
    }

    async fn combined(
        self,
        jobs: Vec<Vec<Command>>,
        timeout: Option<Duration>,
    ) -> Vec<Result<Replies, Problem>> {
        let reads = Vec::from_iter(command::reads(jobs.iter().flatten()));
        let values = command::values(jobs.iter().flatten());
        let body = |space: &mut Workspace| -> Vec<_> {
            jobs.iter().map(|job| eval_all(job, space)).collect()
        };
        match self.write().transact((&reads, values), timeout, body).await {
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
