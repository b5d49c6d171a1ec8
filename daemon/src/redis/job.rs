//! A job: one client's commands that take effect together or not at all.

use std::collections::BTreeMap;
use std::rc::Rc;

use kvdb::Key;

use super::command::Command;
use super::eval::eval;
use super::hash::Hashes;
use super::limits::MAX_REPLY_BYTES;
use super::meter::{Abort, Allowance, Meter};
use super::reply::{Protocol, Reply};
use super::request::{self, Request};
use super::script;
use crate::limits::MAX_VALUE_BYTES;
use crate::problem::{Code, Problem};
use crate::service::budget::Charge;
use crate::service::workspace::{Version, Workspace};

/// A command, and the words from which another member can parse it.
#[derive(Clone)]
pub(super) struct Statement {
    pub(super) command: Command,
    pub(super) words: Request,
}

pub(super) type Versions = BTreeMap<Key, Version>;

pub(super) struct Job {
    pub(super) statements: Vec<Statement>,
    /// What `WATCH` saw.
    pub(super) watched: Versions,
    /// It comes from `EXEC`, and runs only if the watched keys are unchanged.
    pub(super) is_guarded: bool,
    pub(super) protocol: Protocol,
    /// The name of the client's token, for scheduling and logs.
    pub(super) token: Option<String>,
}

#[derive(Default)]
pub(super) struct Output {
    pub(super) replies: Vec<Reply>,
    /// A watched key has changed. A guarded job then has no replies.
    pub(super) is_stale: bool,
}

/// A job's replies, and the memory budget that they hold until they are sent.
pub(super) struct Replies {
    pub(super) output: Output,
    pub(super) memory: Charge,
}

impl Output {
    pub(super) fn size(&self) -> usize {
        self.replies.iter().map(Reply::size).sum()
    }
}

impl Job {
    pub(super) fn commands(&self) -> impl Iterator<Item = &Command> {
        self.statements.iter().map(|it| &it.command)
    }

    /// The keys whose stored state matters.
    pub(super) fn reads(&self) -> impl Iterator<Item = &Key> {
        let reading = self.commands().filter(|it| !it.only_puts());
        reading.flat_map(Command::keys).chain(self.watched.keys())
    }

    pub(super) fn size(&self) -> usize {
        let commands = self.statements.iter().map(|it| request::size(&it.words));
        commands.chain(self.watched.keys().map(watch_size)).sum()
    }

    pub(super) fn is_costly(&self) -> bool {
        self.commands().any(Command::is_costly)
    }

    /// After an error, the caller must discard or roll back the workspace.
    pub(super) fn run(&self, space: &mut Workspace, allowance: Allowance) -> Result<Output, Abort> {
        let is_stale = |space: &mut Workspace| {
            self.watched
                .iter()
                .any(|(key, seen)| !space.has_version(key, *seen))
        };
        if self.is_guarded && is_stale(space) {
            return Ok(Output {
                replies: Vec::new(),
                is_stale: true,
            });
        }
        let meter = std::cell::LazyCell::new(|| Rc::new(Meter::start(allowance)));
        let mut replies = Vec::with_capacity(self.statements.len());
        let mut size = 0;
        let hashes = &mut Hashes::default();
        for command in self.commands() {
            if command.is_costly() {
                meter.charge(1)?;
            }
            let reply = match command {
                Command::Script(call) => {
                    script::run(call, &meter, &mut |it| step(it, space, hashes))?
                }
                _ => step(command, space, hashes)?,
            };
            size += reply.size();
            if size > MAX_REPLY_BYTES {
                let detail = format!(
                    "the replies have more than {MAX_REPLY_BYTES} bytes; read fewer keys at once"
                );
                return Err(Abort::Refused(Problem::new(Code::BatchTooLarge, detail)));
            }
            replies.push(reply);
        }
        hashes.flush(space);
        Ok(Output {
            replies,
            is_stale: !self.is_guarded && is_stale(space),
        })
    }
}

/// The memory that a watched key takes.
pub(super) fn watch_size(key: &Key) -> usize {
    key.as_str().len() + size_of::<(Key, Version)>()
}

fn step(command: &Command, space: &mut Workspace, hashes: &mut Hashes) -> Result<Reply, Abort> {
    let reply = eval(command, space, hashes).into();
    if let Command::Hash(key, _) = command
        && let Some(bytes) = hashes.size(key).filter(|it| *it > MAX_VALUE_BYTES)
    {
        let detail = format!("the hash would have {bytes} bytes, the limit is {MAX_VALUE_BYTES}");
        return Err(Abort::Refused(Problem::new(Code::ValueTooLong, detail)));
    }
    Ok(reply)
}
