//! A connection's state, and the dispatch of its commands.
//!
//! Consecutive reads or writes of a pipeline form a *run*, which takes one read or one batch. They still take effect in order.

use std::io;
use std::time::Instant;

use bytes::Bytes;
use kvdb::Prefix;

use super::client::Client;
use super::command::Command;
use super::data::Keyspace;
use super::errors::{is_specific, not_an_integer, refused, script_unavailable, syntax};
use super::job::{Job, Replies, Statement};
use super::limits::{COMMAND_COPIES, MAX_COMMAND_BYTES, MAX_RUN_BYTES, MAX_RUN_COMMANDS};
use super::notify::{self, Subscriptions};
use super::parse::parse;
use super::reply::{Error, Protocol, Reply};
use super::request::Request;
use super::table::{self, Control, Data, Kind, Spec};
use super::watch::Watches;
use super::wire::Wire;
use super::{info, key, request, scan};
use crate::config::Scope;
use crate::problem::{Code, Outcome, Problem};
use crate::service::budget::{Charge, Resource};
use crate::service::grant::Target;
use crate::service::purge;
use crate::service::write::Write;

/// The label in metrics of an unknown command or one with the wrong number of arguments.
const NO_ROUTE: &str = "redis_none";

/// Why a connection closes.
pub(super) enum End {
    Broken(io::Error),
    /// With a last reply.
    With(Reply),
    /// With an error for a subscriber that found no capacity, and must not keep any.
    Refused(Reply),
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
    commands: Vec<Statement>,
    routes: Vec<&'static str>,
    size: usize,
}

impl Queue {
    fn push(&mut self, spec: &Spec, command: Statement) {
        self.size += request::size(&command.words);
        self.commands.push(command);
        self.routes.push(spec.route);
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
    /// `None` after a failed `SELECT`, which a client may have ignored.
    selected: Option<usize>,
    watches: Watches,
    transaction: Option<Transaction>,
    /// Either writes, or reads of one key each.
    run: Queue,
}

fn keyspace(client: &Client, selected: Option<usize>) -> Result<Keyspace<'_>, Error> {
    let number = selected
        .ok_or_else(|| refused("the last SELECT failed; select a database from redis.databases"))?;
    let database = client.shared.config.databases.get(number);
    let database = database
        .ok_or_else(|| refused("DB index is out of range; add a database to redis.databases"))?;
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
            selected: Some(0),
            watches: Watches::None,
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
            + self.watches.size();
        if let Some(login) = &mut self.client.login {
            login.memory.set(bytes).await?;
            login.subscriptions.set(self.subscriptions.size()).await?;
        }
        Ok(())
    }

    pub(super) fn has_pending_writes(&self) -> bool {
        self.run
            .commands
            .first()
            .is_some_and(|it| it.command.writes())
    }

    pub(super) async fn handle(&mut self, request: Request) -> Result<(), End> {
        use Control::{Discard, Exec, Multi, Quit, Reset, Select, Watch};
        let began = Instant::now();
        self.reserve(request::size(&request)).await?;
        let spec = table::look_up(&request);
        let route = spec.as_ref().map_or(NO_ROUTE, |spec| spec.route);
        let kind = spec.as_ref().ok().map(|spec| spec.kind);
        let outcome = match spec.and_then(|spec| self.permit(spec)) {
            Err(error) => Err(error),
            Ok(spec) => match (spec.kind, self.transaction.is_some()) {
                (Kind::Control(Quit), _) => return Err(End::With(Reply::OK)),
                (Kind::Control(control @ (Multi | Exec | Discard | Watch | Reset)), _)
                | (Kind::Control(control), false) => {
                    self.finish_run().await?;
                    let arguments = request.get(1..).unwrap_or_default();
                    return Box::pin(self.control(spec, control, arguments)).await;
                }
                (_, true) => self.enqueue(spec, request),
                (Kind::Read(data) | Kind::Write(data), false) => {
                    match self.prepare(spec, data, request) {
                        Ok(Statement {
                            command: Command::Constant(reply),
                            ..
                        }) => Ok(reply),
                        Ok(statement) => return self.join_run(spec, statement).await,
                        Err(error) => Err(error),
                    }
                }
            },
        };
        if kind == Some(Kind::Control(Select)) && self.transaction.is_some() {
            self.selected = None;
        }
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
        use Control::{
            Auth, Hello, PSubscribe, PUnsubscribe, Ping, Quit, Reset, Subscribe, Unsubscribe,
        };
        let is_any_of =
            |all: &[Control]| matches!(spec.kind, Kind::Control(one) if all.contains(&one));
        if !is_any_of(&[Auth, Hello, Quit, Reset]) {
            self.client.caller()?;
        }
        if self.is_only_subscriber()
            && !is_any_of(&[
                Subscribe,
                PSubscribe,
                Unsubscribe,
                PUnsubscribe,
                Ping,
                Quit,
                Reset,
            ])
        {
            return Err(Error::new(format!(
                "ERR Can't execute '{}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT are allowed in this context",
                spec.name
            )));
        }
        // The watches would outlive the token that opened them.
        if self.subscriptions.count() > 0 && is_any_of(&[Auth, Hello]) {
            return Err(Error::new(format!(
                "REFUSED unsubscribe before '{}'",
                spec.name
            )));
        }
        Ok(spec)
    }

    /// Parses and authorizes a command. As in Redis, invalid arguments do not abort a transaction.
    fn prepare(&self, spec: &Spec, data: Data, mut words: Request) -> Result<Statement, Error> {
        let scripts = &self.client.shared.scripts;
        if let (Data::EvalSha, Some(word)) = (data, words.get_mut(1)) {
            *word = scripts
                .get(word)
                .ok_or_else(|| Error::new("NOSCRIPT No matching script. Please use EVAL."))?;
        }
        let command = match parse(spec.name, data, words.get(1..).unwrap_or_default()) {
            Err(error) if error.is_native() => Command::Constant(Reply::Error(error)),
            // Redis has no such limits, so clients expect all of the transaction to run.
            parsed => parsed?,
        };
        let space = keyspace(&self.client, self.selected)?;
        space.authorize(&command)?;
        match &command {
            Command::Inspect(key, _) => self.client.shared.doubts.check(space.database, key)?,
            Command::Script(_) if command.is_conditional() => self
                .allow_conditions(spec.name)
                .map_err(script_unavailable)?,
            _ if command.is_conditional() => self.allow_conditions(spec.name).map_err(refused)?,
            _ => {}
        }
        if let (Data::Eval, Command::Script(script)) = (data, &command) {
            scripts.add(&script.source);
        }
        Ok(Statement { command, words })
    }

    fn allow_conditions(&self, name: &str) -> Result<(), String> {
        let shared = &self.client.shared;
        if shared.config.local_conditions || shared.service.role().has_exact_conditions() {
            return Ok(());
        }
        Err(format!(
            "this '{name}' would see only this node's copy; use a member of a fleet, or set redis.local_conditions"
        ))
    }

    fn enqueue(&mut self, spec: &Spec, words: Request) -> Result<Reply, Error> {
        let constant = |reply, words| Statement {
            command: Command::Constant(reply),
            words,
        };
        let statement = match spec.kind {
            Kind::Read(data) | Kind::Write(data) => self.prepare(spec, data, words)?,
            Kind::Control(Control::Ping | Control::Echo) => {
                constant(info::echo(words.get(1..).unwrap_or_default()).into(), words)
            }
            Kind::Control(Control::Unwatch) => constant(Reply::OK, words),
            Kind::Control(_) => {
                return Err(refused(format!(
                    "'{}' is unsupported inside MULTI",
                    spec.name
                )));
            }
        };
        if let Some(Transaction::Open(queue)) = &mut self.transaction {
            queue.push(spec, statement);
            if queue.size > MAX_COMMAND_BYTES {
                return Err(refused(format!(
                    "the transaction exceeds the limit of {MAX_COMMAND_BYTES} bytes"
                )));
            }
        }
        Ok(Reply::simple("QUEUED"))
    }

    async fn join_run(&mut self, spec: &Spec, next: Statement) -> Result<(), End> {
        let fits = self.run.commands.len() < MAX_RUN_COMMANDS
            && self.run.size + request::size(&next.words) <= MAX_RUN_BYTES;
        let joins =
            self.run
                .commands
                .first()
                .is_some_and(|first| match (&first.command, &next.command) {
                    (Command::Inspect(..), Command::Inspect(..)) => true,
                    (first, next) => first.writes() && next.writes(),
                });
        if !(fits && joins) {
            self.finish_run().await?;
        }
        self.run.push(spec, next);
        Ok(())
    }

    pub(super) async fn finish_run(&mut self) -> Result<(), End> {
        if self.run.commands.is_empty() {
            return Ok(());
        }
        let Queue {
            commands, routes, ..
        } = std::mem::take(&mut self.run);
        let began = Instant::now();
        let mut whole = Some(self.execute(&commands).await);
        // One command may be the cause, as with a put to a full database.
        whole.take_if(|whole| {
            commands.len() > 1 && matches!(whole, Err(Failure::Job(it)) if is_specific(it))
        });
        for (at, (route, statement)) in routes.into_iter().zip(&commands).enumerate() {
            let alone;
            let (result, at) = match &whole {
                Some(whole) => (whole, at),
                None => {
                    alone = Box::pin(self.execute(std::slice::from_ref(statement))).await;
                    (&alone, 0)
                }
            };
            let replies = match result.as_ref().map_err(|it| it.reply(&statement.command)) {
                Ok(Replies { output, .. }) => output.replies.get(at..=at).unwrap_or_default(),
                Err(error) => &[Reply::Error(error)],
            };
            self.reply(route, began, replies).await?;
        }
        Ok(())
    }

    async fn execute(&mut self, statements: &[Statement]) -> Result<Replies, Failure> {
        let space = keyspace(&self.client, self.selected).map_err(Failure::Connection)?;
        let watched = self.watches.among(space.database, statements);
        if watched.is_empty()
            && matches!(
                statements.first().map(|it| &it.command),
                Some(Command::Inspect(..))
            )
        {
            return space.inspect(statements).await.map_err(Failure::Job);
        }
        let job = Job {
            statements: statements.to_vec(),
            watched,
            is_guarded: false,
            token: space.caller.name().map(Into::into),
            protocol: self.wire.protocol,
        };
        let replies = Box::pin(space.atomically(&self.client, job))
            .await
            .map_err(Failure::Job)?;
        if replies.output.is_stale {
            self.watches = Watches::Stale;
        }
        Ok(replies)
    }

    async fn control(
        &mut self,
        spec: &Spec,
        control: Control,
        arguments: &[Bytes],
    ) -> Result<(), End> {
        let began = Instant::now();
        // Holds the budget for a reply until it is sent.
        let mut memory = None;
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
                Control::Ping | Control::Echo => info::echo(arguments)?,
                Control::Quit => Reply::OK,
                Control::Info => {
                    info::info(self.client.caller()?, &self.client.shared.config, arguments).await?
                }
                Control::Config => info::config(&self.client.shared.config, arguments)?,
                Control::Script => {
                    self.client
                        .shared
                        .scripts
                        .subcommand(self.client.caller()?, arguments)
                        .await?
                }
                Control::Watch if self.transaction.is_some() => {
                    return Err(Error::new("ERR WATCH inside MULTI is not allowed"));
                }
                Control::Watch => self.watch(arguments).await?,
                Control::Unwatch => {
                    self.watches = Watches::None;
                    Reply::OK
                }
                Control::Reset => self.reset(),
                Control::Command => info::command(arguments)?,
                Control::Select => self.select(arguments)?,
                Control::Multi if self.transaction.is_some() => {
                    return Err(Error::new("ERR MULTI calls can not be nested"));
                }
                Control::Multi => {
                    self.transaction = Some(Transaction::Open(Queue::default()));
                    Reply::OK
                }
                Control::Discard => self.end_transaction("DISCARD").map(|_| Reply::OK)?,
                Control::Exec => self.exec(&mut memory).await?,
                Control::FlushDb => flush(&self.client, self.selected, arguments).await?,
                Control::Scan | Control::Keys | Control::DbSize => {
                    self.list(control, arguments, &mut memory).await?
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
        if matches!(control, Control::Subscribe | Control::PSubscribe) {
            self.end_if_refused(spec.route, began, &replies)?;
        }
        self.reply(spec.route, began, &replies).await
    }

    /// Ends a connection whose first subscription found no capacity. It would stay idle, and still count as a request.
    fn end_if_refused(
        &self,
        route: &'static str,
        began: Instant,
        replies: &[Reply],
    ) -> Result<(), End> {
        let overload = Code::TooManyWatchers.status().0;
        match replies {
            [error] if error.status() == overload && self.subscriptions.count() == 0 => {
                let metrics = &self.client.shared.service.metrics;
                metrics.request(route, overload, began.elapsed());
                Err(End::Refused(error.clone()))
            }
            _ => Ok(()),
        }
    }

    async fn list(
        &mut self,
        control: Control,
        arguments: &[Bytes],
        memory: &mut Option<Charge>,
    ) -> Result<Reply, Error> {
        let space = keyspace(&self.client, self.selected)?;
        let memory = memory.insert(space.caller.charge(Resource::Bytes));
        let reply = match (control, arguments) {
            (Control::Keys, [pattern]) => scan::keys(space, pattern, memory).await?,
            (Control::DbSize, _) => Reply::number(scan::count(space).await?),
            _ => scan::scan(space, &self.client.shared.cursors, arguments, memory).await?,
        };
        self.watches.note_listing(space.database, &reply);
        Ok(reply)
    }

    fn select(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        self.selected = None;
        let number = arguments
            .first()
            .and_then(|text| request::integer(text))
            .ok_or_else(not_an_integer)?;
        let number = Some(number.try_into().unwrap_or(usize::MAX));
        keyspace(&self.client, number)?;
        self.selected = number;
        Ok(Reply::OK)
    }

    fn reset(&mut self) -> Reply {
        self.selected = Some(0);
        self.transaction = None;
        self.watches = Watches::None;
        self.subscriptions = Subscriptions::default();
        self.wire.protocol = Protocol::Resp2;
        self.client.reset();
        Reply::simple("RESET")
    }

    async fn watch(&mut self, names: &[Bytes]) -> Result<Reply, Error> {
        let mut watches = std::mem::replace(&mut self.watches, Watches::Refused);
        self.allow_conditions("watch").map_err(refused)?;
        // A key that is too long can never change.
        let keys = names
            .iter()
            .filter_map(|name| key::encode(name).ok())
            .collect();
        watches
            .add(keyspace(&self.client, self.selected)?, keys)
            .await?;
        self.watches = watches;
        Ok(Reply::OK)
    }

    fn end_transaction(&mut self, name: &str) -> Result<(Transaction, Watches), Error> {
        let transaction = self
            .transaction
            .take()
            .ok_or_else(|| Error::new(format!("ERR {name} without MULTI")))?;
        Ok((transaction, std::mem::take(&mut self.watches)))
    }

    async fn exec(&mut self, memory: &mut Option<Charge>) -> Result<Reply, Error> {
        let (Transaction::Open(queue), guard) = self.end_transaction("EXEC")? else {
            return Err(Error::new(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        };
        let space = keyspace(&self.client, self.selected)?;
        let Some(watched) = guard.into_conditions(space.database)? else {
            return Ok(Reply::NilArray);
        };
        // Another member could not parse the commands whose replies are constant.
        let mut statements = Vec::new();
        let mut constants = Vec::new();
        for statement in queue.commands {
            if let Command::Constant(reply) = statement.command {
                constants.push(Some(reply));
            } else {
                constants.push(None);
                statements.push(statement);
            }
        }
        let job = Job {
            statements,
            watched,
            is_guarded: true,
            token: space.caller.name().map(Into::into),
            protocol: self.wire.protocol,
        };
        let only_deletes = job
            .commands()
            .all(|command| matches!(command, Command::Delete(_)));
        let result = space.atomically(&self.client, job).await;
        let done = result.map_err(|mut problem| {
            // Splitting it would break the atomicity that `MULTI` asks for.
            if only_deletes && problem.code == Code::BatchTooLarge {
                problem.detail = format!(
                    "the transaction is too large to be atomic, and deleted nothing: {}; send DEL outside MULTI",
                    problem.detail
                );
            }
            problem
        })?;
        *memory = Some(done.memory);
        if done.output.is_stale {
            return Ok(Reply::NilArray);
        }
        let mut replies = done.output.replies.into_iter();
        Ok(Reply::Array(
            constants
                .into_iter()
                .filter_map(|constant| constant.or_else(|| replies.next()))
                .collect(),
        ))
    }
}

/// Why every command of a run failed.
enum Failure {
    Connection(Error),
    Job(Problem),
}

impl Failure {
    fn reply(&self, command: &Command) -> Error {
        match (self, command) {
            (Self::Connection(error), _) => error.clone(),
            (Self::Job(it), Command::Script(_))
                if it.outcome == Outcome::NotWritten
                    && it.retry
                    && !matches!(it.code, Code::DiskFull | Code::HistoryFull) =>
            {
                script_unavailable(&it.detail)
            }
            (Self::Job(it), _) => it.clone().into(),
        }
    }
}

/// `FLUSHDB`
async fn flush(
    client: &Client,
    selected: Option<usize>,
    arguments: &[Bytes],
) -> Result<Reply, Error> {
    let is_mode =
        |word: &Bytes| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    if arguments.len() > 1 || !arguments.iter().all(is_mode) {
        return Err(syntax());
    }
    let Keyspace { caller, database } = keyspace(client, selected)?;
    let allowed = caller
        .authorize_in(Scope::Admin, database, Target::Database)
        .map(drop);
    let token = caller.name();
    let client = tracing::field::display(client.address);
    tracing::info!(target: "kvdb::audit", token, action = "redis_flushdb", %database, allowed = allowed.is_ok(), client, "admin request");
    allowed?;
    let caller = &caller.clone().for_change(Instant::now(), None, None, None);
    let write = Write {
        caller,
        database: database.clone(),
        durability: None,
        request: None,
        deadline: None,
        attempt: false,
    };
    purge::delete_prefix(&write, &Prefix::root()).await?;
    Ok(Reply::OK)
}
