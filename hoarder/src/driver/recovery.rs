//! The driver's part in recovery: responds to the operator's request and runs conversions and migrations.

use std::time::Duration;

use crdt::{DatabaseId, DatabaseName, VersionVector};
use hoarder_proto::Controller;
use hoarder_proto::member::Event;

use kvdb::internal::Conversions;
use kvdb::{DatabaseInfo, Node};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Driver, migration};
use crate::recovery::{Plan, RecoveryError};
use crate::types::RecoveryRequest;

/// Pause after a failed conversion or migration.
const RETRY: Duration = Duration::from_secs(10);

pub(crate) type Reply = oneshot::Sender<Result<Plan, RecoveryError>>;

/// The recovery work in flight.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    caller: Option<Reply>,
    /// The running conversion or migration, at most one. It is aborted when the driver ends.
    migration: JoinSet<Vec<Rewritten>>,
}

/// A converted or migrated copy, now closed.
#[derive(Debug)]
struct Rewritten {
    name: DatabaseName,
    generation: u64,
    durable: VersionVector,
}

impl Tasks {
    /// Starts converting the expiries of these formerly standalone copies to the fleet's time.
    pub(super) fn start(
        node: &Node,
        controller: &mut Controller,
        copies: Vec<DatabaseInfo>,
    ) -> Self {
        let mut tasks = Self::default();
        for copy in &copies {
            controller.await_conversion(copy.name.clone());
        }
        if !copies.is_empty() {
            tasks.migration.spawn(convert(node.clone(), copies));
        }
        tasks
    }
}

impl Driver {
    pub(super) fn begin_recovery(&mut self, request: RecoveryRequest, reply: Reply) {
        let now = self.now();
        let controller = self.member.controller_mut();
        match controller.begin_recovery_with(request.forget, request.replace_lost, now) {
            Ok(()) => self.recovery.caller = Some(reply),
            Err(error) => drop(reply.send(Err(error))),
        }
        self.report_connections();
    }

    fn report_connections(&mut self) {
        if self.recovery.caller.is_some() {
            let connected = self.node.peers().iter().map(|status| status.peer).collect();
            self.member.controller_mut().recovery_connections(connected);
        }
    }

    pub(super) fn poll_recovery(&mut self) {
        self.report_connections();
        if let Some(outcome) = self.member.controller_mut().take_recovery()
            && let Some(caller) = self.recovery.caller.take()
        {
            drop(caller.send(outcome));
        }
        let ended = self.recovery.migration.try_join_next();
        for copy in ended.and_then(Result::ok).unwrap_or_default() {
            let database = DatabaseId::of(&copy.name, copy.generation);
            self.member
                .controller_mut()
                .migrated(copy.name, copy.generation);
            self.member
                .handle(Event::Stored(database, copy.durable), self.now());
        }
        if self.recovery.migration.is_empty()
            && let Some((name, generation)) = self.controller().migration()
        {
            self.recovery
                .migration
                .spawn(migrate(self.node.clone(), name, generation));
        }
    }
}

async fn convert(node: Node, copies: Vec<DatabaseInfo>) -> Vec<Rewritten> {
    let mut converted = Vec::new();
    for copy in copies {
        let vv = loop {
            while node.clock().wait(RETRY).await.is_none() {}
            let finished = Conversions(&node).finish(&copy).await;
            match finished.and_then(|()| Ok(node.stored(&copy.name)?)) {
                Ok(vv) => break vv.unwrap_or_default(),
                Err(error) => {
                    tracing::error!(database = %copy.name, %error, "cannot convert a standalone database's expiries; keeping it and retrying");
                }
            }
            tokio::time::sleep(RETRY).await;
        };
        converted.push(Rewritten {
            name: copy.name,
            generation: copy.generation,
            durable: vv,
        });
    }
    converted
}

async fn migrate(node: Node, name: DatabaseName, generation: u64) -> Vec<Rewritten> {
    loop {
        match migration::migrate(&node, &name, generation).await {
            Ok(vv) => {
                return vec![Rewritten {
                    name,
                    generation,
                    durable: vv,
                }];
            }
            Err(error) => {
                tracing::error!(database = %name, %error, "cannot import a standalone database; keeping it and retrying");
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}
