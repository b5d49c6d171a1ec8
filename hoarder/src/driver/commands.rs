//! The commands that [`crate::Fleet`] handles send to the driver.

use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseName, RequestId};
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::member::{Event, Freshness};
use hoarder_proto::wire::{Answer, Code, Operation};
use hoarder_proto::{Controller, DatabaseSettings, Durability, Input, Moment, Output};
use kvdb::PeerId;
use tokio::sync::oneshot;

use super::{Driver, recovery};
use crate::error::FleetError;
use crate::types::{Guard, Placement, RecoveryRequest, Serving};

type RegistryReply = oneshot::Sender<Result<RecordDone, RegistryError>>;

/// One attempt of a call, with the channel for its response.
type Attempt = (RequestId, Operation, oneshot::Sender<(Code, Answer)>);

/// A request, with the channel for its result.
pub(crate) enum Command {
    Call(
        DatabaseName,
        RequestId,
        Operation,
        Duration,
        Guard,
        oneshot::Sender<(Code, Answer)>,
    ),
    /// Calls that share a database and a timeout, and so can share a group commit.
    Calls(DatabaseName, Duration, Guard, Vec<Attempt>),
    Locate(
        DatabaseName,
        Freshness,
        oneshot::Sender<Result<Serving, FleetError>>,
    ),
    Create(DatabaseName, Option<DatabaseSettings>, RegistryReply),
    Holders(DatabaseName, u8, Option<Durability>, RegistryReply),
    Durability(DatabaseName, Durability, RegistryReply),
    Placement(DatabaseName, oneshot::Sender<Result<Placement, FleetError>>),
    Drop(DatabaseName, RegistryReply),
    Drain(bool, oneshot::Sender<std::io::Result<()>>),
    Add(PeerId, RegistryReply),
    Forget(PeerId, RegistryReply),
    Compare(Duration, RegistryReply),
    Recover(RecoveryRequest, recovery::Reply),
    Change(Change, RegistryReply),
    Node(oneshot::Sender<kvdb::Node>),
    Run(Task),
    Close(oneshot::Sender<()>),
}

/// A closure that runs on the controller between two inputs.
type Task = Box<dyn FnOnce(&mut Controller, Moment) -> Vec<Output> + Send>;

type Change = Box<dyn FnOnce(&mut Controller, u64, Moment) -> Vec<Output> + Send>;

impl Command {
    /// A registry change. `start` gets the token for its [`Output::Record`] and the current time.
    pub(crate) fn change(
        reply: RegistryReply,
        start: impl FnOnce(&mut Controller, u64, Moment) -> Vec<Output> + Send + 'static,
    ) -> Self {
        Self::Change(Box::new(start), reply)
    }
}

impl Driver {
    /// Calls are only queued, so that the next [`Self::drive`] advances them as a group.
    pub(super) async fn command(&mut self, command: Command) {
        if !matches!(command, Command::Call(..) | Command::Calls(..)) {
            self.drive().await;
        }
        self.token += 1;
        let (token, now) = (self.token, self.observe_clock());
        let patience = crate::limits::DEFAULT_DEADLINE;
        match command {
            Command::Call(name, request, operation, patience, guard, reply) => {
                return self.call(&name, patience, &guard, [(request, operation, reply)], now);
            }
            Command::Calls(name, timeout, guard, attempts) => {
                return self.call(&name, timeout, &guard, attempts, now);
            }
            Command::Locate(name, freshness, reply) => {
                self.readers.insert(token, reply);
                self.member.locate(token, &name, freshness, now);
            }
            Command::Drop(name, reply) => {
                let input = Input::Drop {
                    token,
                    name,
                    patience,
                };
                self.change(reply, input).await;
            }
            Command::Create(name, settings, reply) => {
                self.changes.insert(token, reply);
                self.member.run(now, |it, _| {
                    (
                        (),
                        it.create_database(token, &name, settings, now + patience),
                    )
                });
            }
            Command::Holders(name, holders, durability, reply) => {
                self.changes.insert(token, reply);
                self.member.run(now, |it, _| {
                    (
                        (),
                        it.reconfigure(token, &name, holders, durability, now + patience),
                    )
                });
            }
            Command::Durability(name, durability, reply) => {
                let input = Input::SetDurability {
                    token,
                    name,
                    durability,
                    patience,
                };
                self.change(reply, input).await;
            }
            Command::Placement(name, reply) => {
                let current = self.controller().registry().current(&name);
                let placement = current.map(|(database, _)| Placement {
                    database,
                    desired: self.controller().desired(&database),
                    ready: self.controller().serving(&database),
                });
                let _ = reply.send(placement.ok_or(FleetError::NoDatabase));
            }
            Command::Drain(draining, reply) => {
                let remembered = self.state.drain(draining).await;
                self.input(Input::Drain(draining)).await;
                let _ = reply.send(remembered);
            }
            Command::Add(peer, reply) => {
                let input = Input::AddMember {
                    token,
                    peer,
                    patience,
                };
                self.change(reply, input).await;
            }
            Command::Forget(peer, reply) => {
                let input = Input::Forget {
                    token,
                    peer,
                    patience,
                };
                self.change(reply, input).await;
            }
            Command::Compare(patience, reply) => {
                let input = Input::Compare { token, patience };
                self.change(reply, input).await;
            }
            Command::Recover(request, reply) => self.begin_recovery(request, reply),
            Command::Change(start, reply) => {
                self.changes.insert(token, reply);
                self.member.run(now, |it, _| ((), start(it, token, now)));
            }
            Command::Node(reply) => drop(reply.send(self.node.clone())),
            Command::Run(task) => self.member.run(now, |it, _| ((), task(it, now))),
            Command::Close(_) => {}
        }
        self.drive().await;
    }

    fn call(
        &mut self,
        name: &DatabaseName,
        timeout: Duration,
        guard: &Guard,
        attempts: impl IntoIterator<Item = Attempt>,
        now: Moment,
    ) {
        let database = self.member.resolve(name);
        for (request, operation, reply) in attempts {
            let allowed = guard.allows().then_some(()).ok_or(Code::NotReady);
            match allowed.and(database) {
                Ok(database) => {
                    self.token += 1;
                    self.callers.insert(self.token, reply);
                    let call = Input::Call {
                        token: self.token,
                        request,
                        database,
                        operation,
                        patience: timeout,
                    };
                    self.member.handle(Event::Input(call), now);
                }
                Err(code) => {
                    let answer = Answer::plain(self.node.peer_id(), Bytes::new());
                    drop(reply.send((code, answer)));
                }
            }
        }
    }

    async fn change(&mut self, reply: RegistryReply, input: Input) {
        self.changes.insert(self.token, reply);
        self.input(input).await;
    }
}
