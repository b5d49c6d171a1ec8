//! Locating a replica for callers that read it directly: listings, watches and the daemon's local reads.

use crdt::{DatabaseId, DatabaseName};
use hoarder_proto::read::Location;
use hoarder_proto::wire::Code;
use tokio::sync::oneshot;

use super::{Deferred, Driver};
use crate::fleet::{FleetError, ReadOptions, Serving};

type Reply = oneshot::Sender<Result<Serving, FleetError>>;

impl Driver {
    fn id_of(&self, name: &DatabaseName) -> Result<DatabaseId, FleetError> {
        self.controller
            .registry()
            .current(name)
            .map(|(id, _)| id)
            .ok_or(FleetError::NoDatabase)
    }

    /// Replies with [`Self::serving`], after opening the local replica if this node is a ready holder.
    pub(super) fn locate(&mut self, name: DatabaseName, reply: Reply) {
        self.controller.notice_pause(self.started.elapsed());
        match self.id_of(&name) {
            Ok(id) if self.controller.locate_read(&id, false) == Location::Ready => {
                self.use_open(id, Deferred::Serving(name, reply));
            }
            _ => drop(reply.send(self.serving(&name))),
        }
    }

    pub(super) async fn readable(
        &mut self,
        token: u64,
        name: DatabaseName,
        options: ReadOptions,
        reply: Reply,
    ) {
        let Ok(id) = self.id_of(&name) else {
            return drop(reply.send(Err(FleetError::NoDatabase)));
        };
        if options.stale && !options.confirmed {
            return match self.stale_copy(&id) {
                Some(stale) => drop(reply.send(Ok(stale))),
                None => self.locate(name, reply),
            };
        }
        self.readers.insert(token, (name, reply));
        let now = self.now();
        let outputs =
            self.controller
                .check_read(token, id, options.confirmed, now + options.deadline, now);
        self.outputs(outputs).await;
    }

    /// A reader's quorum check has ended.
    pub(super) fn checked(&mut self, token: u64, code: Code) {
        let Some((name, reply)) = self.readers.remove(&token) else {
            return;
        };
        if code == Code::Done {
            self.locate(name, reply);
        } else {
            drop(reply.send(self.id_of(&name).and_then(|id| self.elsewhere(&id))));
        }
    }

    /// Where a database can be read now.
    pub(super) fn serving(&self, name: &DatabaseName) -> Result<Serving, FleetError> {
        let id = self.id_of(name)?;
        if let Some(open) = self
            .handles
            .get(&id)
            .filter(|_| self.controller.locate_read(&id, false) == Location::Ready)
        {
            return Ok(Serving::Here(open.clone()));
        }
        self.stale_copy(&id)
            .filter(|_| self.controller.serving(&id).is_empty())
            .map_or_else(|| self.elsewhere(&id), Ok)
    }

    fn stale_copy(&self, id: &DatabaseId) -> Option<Serving> {
        let open = self
            .handles
            .get(id)
            .filter(|_| self.controller.locate_read(id, true) == Location::Stale)?;
        Some(Serving::Stale(
            open.clone(),
            self.controller.other_holders(id),
        ))
    }

    fn elsewhere(&self, id: &DatabaseId) -> Result<Serving, FleetError> {
        let holders = self.controller.other_holders(id);
        if holders.is_empty() {
            Err(FleetError::NotReady)
        } else {
            Ok(Serving::There(holders))
        }
    }
}
