//! The commands that [`crate::Fleet`] handles send to the driver.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseName, RequestId};
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::wire::{Answer, Code, Operation};
use hoarder_proto::{Controller, Durability, Input, Moment, Output};
use kvdb::PeerId;
use tokio::sync::oneshot;

use super::{Driver, recovery};
use crate::fleet::{DatabaseSettings, FleetError, Placement, ReadOptions, Serving};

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
        oneshot::Sender<(Code, Answer)>,
    ),
    /// Calls that share a database and a timeout, and so can share a group commit.
    Calls(DatabaseName, Duration, Vec<Attempt>),
    Serving(DatabaseName, oneshot::Sender<Result<Serving, FleetError>>),
    Readable(
        DatabaseName,
        ReadOptions,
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
    Recover(Option<BTreeSet<PeerId>>, recovery::Reply),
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
    pub(super) async fn command(&mut self, command: Command) {
        self.token += 1;
        let token = self.token;
        let patience = crate::limits::DEFAULT_DEADLINE;
        match command {
            Command::Serving(name, reply) | Command::Readable(name, _, reply)
                if self.controller.is_importing(&name) =>
            {
                let _ = reply.send(Err(FleetError::NotReady));
            }
            Command::Call(name, request, operation, patience, reply) => {
                self.call(&name, patience, [(request, operation, reply)])
                    .await;
            }
            Command::Calls(name, timeout, attempts) => self.call(&name, timeout, attempts).await,
            Command::Serving(name, reply) => self.locate(name, reply),
            Command::Readable(name, options, reply) => {
                self.readable(token, name, options, reply).await;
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
                let deadline = self.now() + patience;
                let outputs = self
                    .controller
                    .create_database(token, &name, settings, deadline);
                self.outputs(outputs).await;
            }
            Command::Holders(name, holders, durability, reply) => {
                self.changes.insert(token, reply);
                let deadline = self.now() + patience;
                let outputs = self
                    .controller
                    .reconfigure(token, &name, holders, durability, deadline);
                self.outputs(outputs).await;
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
                let database = self.controller.registry().current(&name).map(|(id, _)| id);
                let placement = database.map(|database| Placement {
                    database,
                    desired: self.controller.desired(&database),
                    ready: self.controller.serving(&database),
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
            Command::Recover(forget, reply) => self.begin_recovery(forget, reply),
            Command::Change(start, reply) => {
                self.changes.insert(token, reply);
                let outputs = start(&mut self.controller, token, self.started.elapsed());
                self.outputs(outputs).await;
            }
            Command::Node(reply) => drop(reply.send(self.node.clone())),
            Command::Run(task) => {
                let outputs = task(&mut self.controller, self.started.elapsed());
                self.outputs(outputs).await;
            }
            Command::Close(_) => {}
        }
    }

    async fn call(
        &mut self,
        name: &DatabaseName,
        timeout: Duration,
        attempts: impl IntoIterator<Item = Attempt>,
    ) {
        let database = if self.controller.is_importing(name) {
            Err(Code::NotReady)
        } else {
            let current = self.controller.registry().current(name);
            current.map(|(id, _)| id).ok_or(Code::NoDatabase)
        };
        for (request, operation, reply) in attempts {
            match database {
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
                    self.input(call).await;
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
