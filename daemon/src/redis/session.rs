//! A connection's state, and the dispatch of its commands.
//!
//! Consecutive reads or writes of a pipeline form a *run*, which takes one read or one batch. They still take effect in order.

use std::io;
use std::time::Instant;

use bytes::Bytes;
use kvdb::Prefix;

use super::client::Client;
use super::command::Command;
use super::data::{Keyspace, Replies};
use super::errors::{self, not_an_integer, syntax};
use super::limits::{MAX_COMMAND_BYTES, MAX_RUN_BYTES, MAX_RUN_COMMANDS, RUN_CONFLICT_TIMEOUT};
use super::notify::{self, Subscriptions};
use super::parse::parse;
use super::reply::{Error, Protocol, Reply};
use super::table::{self, Control, Data, Kind, Spec};
use super::wire::Wire;
use super::{info, request, scan};
use crate::config::Scope;
use crate::problem::{Code, Outcome, Problem};
use crate::service::budget::Resource;
use crate::service::grant::Target;
use crate::service::purge;

/// A command's memory in multiples of its size: the request, its batch and the batch's encoding.
const COMMAND_COPIES: usize = 3;
/// The label in metrics of an unknown command or one with the wrong number of arguments.
const NO_ROUTE: &str = "redis_none";

/// Why a connection closes.
pub(super) enum End {
    Broken(io::Error),
    /// With a last reply.
    With(Reply),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

impl From<Problem> for End {
    fn from(problem: Problem) -> Self {
        Self::With(Reply::Error(problem.into()))
    }
}

/// Commands that wait to run together.
#[derive(Default)]
struct Queue {
    commands: Vec<Command>,
    routes: Vec<&'static str>,
    size: usize,
}

impl Queue {
    fn push(&mut self, spec: &Spec, command: Command, size: usize) {
        self.commands.push(command);
        self.routes.push(spec.route);
        self.size += size;
    }
}

enum Transaction {
    Open(Queue),
    /// A command was refused, so `EXEC` will fail.
    Failed,
}

pub(super) struct Session {
    pub(super) client: Client,
    pub(super) wire: Wire,
    pub(super) subscriptions: Subscriptions,
    selected: usize,
    transaction: Option<Transaction>,
    /// Either writes, or reads of one key each.
    run: Queue,
}

fn keyspace(client: &Client, selected: usize) -> Result<Keyspace<'_>, Error> {
    let database = client.shared.config.databases.get(selected);
    let database = database.ok_or_else(|| Error::new("ERR DB index is out of range"))?;
    Ok(Keyspace {
        caller: client.caller()?,
        database,
    })
}

impl Session {
    pub(super) fn new(client: Client, wire: Wire) -> Self {
        Self {
            client,
            wire,
            subscriptions: Subscriptions::default(),
            selected: 0,
            transaction: None,
            run: Queue::default(),
        }
    }

    pub(super) fn into_wire(self) -> Wire {
        self.wire
    }

    pub(super) async fn greet(&mut self) -> Result<(), End> {
        self.client.greet().await?;
        self.attach_caller();
        Ok(())
    }

    fn attach_caller(&mut self) {
        let login = self.client.login.as_ref();
        self.wire.set_caller(login.map(|login| &login.caller));
    }

    /// Charges the token for what the connection holds, with a command of this size.
    pub(super) async fn reserve(&mut self, size: usize) -> Result<(), End> {
        let queued = match &self.transaction {
            Some(Transaction::Open(queue)) => queue.size,
            _ => 0,
        };
        let bytes = COMMAND_COPIES * (size + queued + self.run.size)
            + self.wire.input.len()
            + self.subscriptions.size();
        if let Some(login) = &mut self.client.login {
            login.memory.set(bytes).await?;
        }
        Ok(())
    }

    pub(super) async fn handle(&mut self, request: &[Bytes]) -> Result<(), End> {
        let (began, size) = (Instant::now(), request::size(request));
        self.reserve(size).await?;
        let arguments = request.get(1..).unwrap_or_default();
        let spec = table::look_up(request);
        let route = spec.as_ref().map_or(NO_ROUTE, |spec| spec.route);
        let outcome = match spec.and_then(|spec| self.permit(spec)) {
            Err(error) => Err(error),
            Ok(spec) => match (spec.kind, self.transaction.is_some()) {
                (Kind::Control(Control::Quit), _) => return Err(End::With(Reply::OK)),
                (
                    Kind::Control(control @ (Control::Multi | Control::Exec | Control::Discard)),
                    _,
                )
                | (Kind::Control(control), false) => {
                    self.finish_run().await?;
                    return Box::pin(self.control(spec, control, arguments)).await;
                }
                (_, true) => self.enqueue(spec, arguments, size),
                (Kind::Read(data) | Kind::Write(data), false) => {
                    match self.prepare(spec, data, arguments) {
                        Ok(Command::Constant(reply)) => Ok(reply),
                        Ok(command) => return self.join_run(spec, command, size).await,
                        Err(error) => Err(error),
                    }
                }
            },
        };
        if let Some(transaction) = self.transaction.as_mut().filter(|_| outcome.is_err()) {
            *transaction = Transaction::Failed;
        }
        self.finish_run().await?;
        self.reply(route, began, &[outcome.into()]).await
    }

    /// Sends the replies to one command.
    async fn reply(
        &mut self,
        route: &'static str,
        began: Instant,
        replies: &[Reply],
    ) -> Result<(), End> {
        let status = replies.first().map_or(200, Reply::status);
        self.client
            .shared
            .service
            .metrics
            .request(route, status, began.elapsed());
        for reply in replies {
            self.wire.send(reply).await?;
        }
        Ok(())
    }

    /// In RESP2, messages look like replies, so a subscriber can do little else.
    fn is_only_subscriber(&self) -> bool {
        self.subscriptions.count() > 0 && self.wire.protocol == Protocol::Resp2
    }

    /// Checks that the connection's state allows a command.
    fn permit(&self, spec: &'static Spec) -> Result<&'static Spec, Error> {
        use Control::{Auth, Hello, PSubscribe, PUnsubscribe, Ping, Quit, Subscribe, Unsubscribe};
        let is_any_of =
            |all: &[Control]| matches!(spec.kind, Kind::Control(one) if all.contains(&one));
        if !is_any_of(&[Auth, Hello, Quit]) {
            self.client.caller()?;
        }
        if self.is_only_subscriber()
            && !is_any_of(&[Subscribe, PSubscribe, Unsubscribe, PUnsubscribe, Ping, Quit])
        {
            return Err(Error::new(format!(
                "ERR Can't execute '{}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT are allowed in this context",
                spec.name
            )));
        }
        // The watches would outlive the token that opened them.
        if self.subscriptions.count() > 0 && is_any_of(&[Auth, Hello]) {
            return Err(Error::new(format!(
                "ERR unsubscribe before '{}'",
                spec.name
            )));
        }
        Ok(spec)
    }

    /// Parses and authorizes a command. As in Redis, invalid arguments do not abort a transaction.
    fn prepare(&self, spec: &Spec, data: Data, arguments: &[Bytes]) -> Result<Command, Error> {
        let command = match parse(spec.name, data, arguments) {
            Ok(command) => command,
            // Redis has no such limits, so clients expect all of the transaction to run.
            Err(error) if error.status == Code::ValueTooLong.status().0 => return Err(error),
            Err(error) => Command::Constant(Reply::Error(error)),
        };
        keyspace(&self.client, self.selected)?.authorize(&command)?;
        let shared = &self.client.shared;
        if command.is_conditional()
            && !shared.config.local_conditions
            && !shared.service.has_exact_conditions()
        {
            return Err(Error::new(format!(
                "ERR this '{}' would see only this node's copy; use a member of a fleet, or set redis.local_conditions",
                spec.name
            )));
        }
        Ok(command)
    }

    fn enqueue(&mut self, spec: &Spec, arguments: &[Bytes], size: usize) -> Result<Reply, Error> {
        let command = match spec.kind {
            Kind::Read(data) | Kind::Write(data) => self.prepare(spec, data, arguments)?,
            Kind::Control(Control::Ping | Control::Echo) => {
                Command::Constant(echo(arguments).into())
            }
            Kind::Control(_) => {
                return Err(Error::new(format!(
                    "ERR '{}' is unsupported inside MULTI",
                    spec.name
                )));
            }
        };
        if let Some(Transaction::Open(queue)) = &mut self.transaction {
            if queue.size + size > MAX_COMMAND_BYTES {
                return Err(Error::new(format!(
                    "ERR the transaction exceeds the limit of {MAX_COMMAND_BYTES} bytes"
                )));
            }
            queue.push(spec, command, size);
        }
        Ok(Reply::Status("QUEUED"))
    }

    async fn join_run(&mut self, spec: &Spec, command: Command, size: usize) -> Result<(), End> {
        let fits =
            self.run.commands.len() < MAX_RUN_COMMANDS && self.run.size + size <= MAX_RUN_BYTES;
        let joins = self
            .run
            .commands
            .first()
            .is_some_and(|first| match (first, &command) {
                (Command::Inspect(..), Command::Inspect(..)) => true,
                _ => first.writes() && command.writes(),
            });
        if !(fits && joins) {
            self.finish_run().await?;
        }
        self.run.push(spec, command, size);
        Ok(())
    }

    pub(super) async fn finish_run(&mut self) -> Result<(), End> {
        if self.run.commands.is_empty() {
            return Ok(());
        }
        let (
            Queue {
                commands, routes, ..
            },
            began,
        ) = (std::mem::take(&mut self.run), Instant::now());
        let mut whole = Some(self.execute(&commands).await);
        // One command may be the cause, as with a put to a full database.
        whole.take_if(|whole| {
            commands.len() > 1
                && matches!(
                    whole,
                    Err(Failure {
                        is_specific: true,
                        ..
                    })
                )
        });
        for (at, route) in routes.into_iter().enumerate() {
            let alone;
            let (result, at) = match &whole {
                Some(whole) => (whole, at),
                None => {
                    alone = Box::pin(self.execute(commands.get(at..=at).unwrap_or_default())).await;
                    (&alone, 0)
                }
            };
            let replies = match result {
                Ok(done) => done.replies.get(at..=at).unwrap_or_default(),
                Err(failure) => std::slice::from_ref(&failure.reply),
            };
            self.reply(route, began, replies).await?;
        }
        Ok(())
    }

    async fn execute(&mut self, commands: &[Command]) -> Result<Replies, Failure> {
        let space = keyspace(&self.client, self.selected)?;
        let timeout = (commands.len() > 1).then_some(RUN_CONFLICT_TIMEOUT);
        Ok(match commands.first() {
            Some(Command::Inspect(..)) => space.inspect(commands).await?,
            _ => {
                Box::pin(space.atomically(commands, &self.client.shared.hot_keys, timeout)).await?
            }
        })
    }

    async fn control(
        &mut self,
        spec: &Spec,
        control: Control,
        arguments: &[Bytes],
    ) -> Result<(), End> {
        let began = Instant::now();
        // These hold the budget for a reply until it is sent.
        let (mut values, mut memory) = (None, None);
        let kind = match control {
            Control::PSubscribe | Control::PUnsubscribe => notify::Kind::Pattern,
            _ => notify::Kind::Channel,
        };
        let replies = async {
            let reply = match control {
                Control::Subscribe | Control::PSubscribe => {
                    let databases = &self.client.shared.config.databases;
                    return self
                        .subscriptions
                        .add(self.client.caller()?, databases, kind, arguments)
                        .await;
                }
                Control::Unsubscribe | Control::PUnsubscribe => {
                    return Ok(self.subscriptions.remove(kind, arguments));
                }
                Control::Auth => self.client.auth(arguments).await?,
                Control::Hello => {
                    self.client
                        .hello(arguments, &mut self.wire.protocol)
                        .await?
                }
                Control::Client => self.client.subcommand(arguments)?,
                Control::Ping if self.is_only_subscriber() && arguments.len() <= 1 => {
                    let text = arguments.first().cloned().unwrap_or_default();
                    Reply::Array(vec![Reply::text("pong"), Reply::Bulk(text)])
                }
                Control::Ping | Control::Echo => echo(arguments)?,
                Control::Quit => Reply::OK,
                Control::Info => info::info(arguments),
                Control::Command => info::command(arguments)?,
                Control::Select => self.select(arguments)?,
                Control::Multi if self.transaction.is_some() => {
                    return Err(Error::new("ERR MULTI calls can not be nested"));
                }
                Control::Multi => {
                    self.transaction = Some(Transaction::Open(Queue::default()));
                    Reply::OK
                }
                Control::Discard => self
                    .transaction
                    .take()
                    .map(|_| Reply::OK)
                    .ok_or_else(|| Error::new("ERR DISCARD without MULTI"))?,
                Control::Exec => Reply::Array(std::mem::take(
                    &mut values.insert(self.exec().await?).replies,
                )),
                Control::FlushDb => flush(&self.client, self.selected, arguments).await?,
                Control::Scan | Control::Keys | Control::DbSize => {
                    let space = keyspace(&self.client, self.selected)?;
                    let memory = memory.insert(space.caller.charge(Resource::Bytes));
                    match (control, arguments) {
                        (Control::Keys, [pattern]) => scan::keys(space, pattern, memory).await?,
                        (Control::DbSize, _) => scan::count(space).await?,
                        _ => {
                            scan::scan(space, &self.client.shared.cursors, arguments, memory)
                                .await?
                        }
                    }
                }
            };
            Ok(vec![reply])
        };
        let replies = replies
            .await
            .unwrap_or_else(|error| vec![Reply::Error(error)]);
        if matches!(control, Control::Auth | Control::Hello) {
            self.attach_caller();
        }
        self.reply(spec.route, began, &replies).await
    }

    fn select(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let number = arguments
            .first()
            .and_then(|text| request::integer(text))
            .ok_or_else(not_an_integer)?;
        let number = number.try_into().unwrap_or(usize::MAX);
        keyspace(&self.client, number)?;
        self.selected = number;
        Ok(Reply::OK)
    }

    async fn exec(&mut self) -> Result<Replies, Error> {
        match self.transaction.take() {
            None => Err(Error::new("ERR EXEC without MULTI")),
            Some(Transaction::Failed) => Err(Error::new(
                "EXECABORT Transaction discarded because of previous errors.",
            )),
            Some(Transaction::Open(queue)) => {
                let space = keyspace(&self.client, self.selected)?;
                Ok(space
                    .atomically(&queue.commands, &self.client.shared.hot_keys, None)
                    .await?)
            }
        }
    }
}

/// The reply to every command of a run that failed.
struct Failure {
    reply: Reply,
    /// Nothing was written, and the commands may succeed one by one.
    is_specific: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            reply: Reply::Error(error),
            is_specific: false,
        }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        let is_specific = problem.outcome == Outcome::NotWritten
            && matches!(
                problem.code,
                Code::ConditionFailed | Code::BatchTooLarge | Code::DiskFull | Code::HistoryFull
            );
        Self {
            reply: Reply::Error(problem.into()),
            is_specific,
        }
    }
}

/// `PING` and `ECHO`
fn echo(arguments: &[Bytes]) -> Result<Reply, Error> {
    match arguments {
        [] => Ok(Reply::Status("PONG")),
        [text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(errors::arity("ping")),
    }
}

/// `FLUSHDB`
async fn flush(client: &Client, selected: usize, arguments: &[Bytes]) -> Result<Reply, Error> {
    let is_mode =
        |word: &Bytes| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    if arguments.len() > 1 || !arguments.iter().all(is_mode) {
        return Err(syntax());
    }
    let Keyspace { caller, database } = keyspace(client, selected)?;
    let allowed = caller
        .authorize_in(Scope::Admin, database, Target::Database)
        .map(drop);
    let (token, client) = (caller.name(), tracing::field::display(client.address));
    tracing::info!(target: "kvdb::audit", token, action = "redis_flushdb", %database, allowed = allowed.is_ok(), client, "admin request");
    allowed?;
    purge::delete_prefix(caller, database, &Prefix::root()).await?;
    Ok(Reply::OK)
}
