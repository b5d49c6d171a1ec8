//! The driver's part in recovery: answers the operator's request and runs migrations.

use std::time::Duration;

use crdt::{DatabaseId, DatabaseName, VersionVector};
use hoarder_proto::internal::begin_recovery;
use hoarder_proto::member::Event;

use kvdb::Node;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Driver, migration};
use crate::recovery::{Plan, RecoveryError};
use crate::types::RecoveryRequest;

/// Pause after a failed migration.
const RETRY: Duration = Duration::from_secs(10);

pub(crate) type Reply = oneshot::Sender<Result<Plan, RecoveryError>>;

/// The recovery work in flight.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    caller: Option<Reply>,
    /// At most one; it is aborted when the driver ends.
    migration: JoinSet<(DatabaseName, u64, VersionVector)>,
}

impl Driver {
    pub(super) fn begin_recovery(&mut self, request: RecoveryRequest, reply: Reply) {
        let now = self.now();
        let controller = self.member.controller_mut();
        match begin_recovery(controller, request.forget, request.replace_lost, now) {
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
        if let Some(Ok((name, generation, vv))) = self.recovery.migration.try_join_next() {
            let database = DatabaseId::of(&name, generation);
            self.member.controller_mut().migrated(name, generation);
            self.member.handle(Event::Stored(database, vv), self.now());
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

async fn migrate(
    node: Node,
    name: DatabaseName,
    generation: u64,
) -> (DatabaseName, u64, VersionVector) {
    loop {
        match migration::migrate(&node, &name, generation).await {
            Ok(vv) => return (name, generation, vv),
            Err(error) => {
                tracing::error!(database = %name, %error, "cannot import a standalone database; keeping it and retrying");
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}
