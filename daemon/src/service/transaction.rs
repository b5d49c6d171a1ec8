//! The steps of a transaction: read into a workspace, commit it if nothing has changed, and settle a commit whose result was lost.

use std::time::{Duration, Instant};

use crdt::WallTime;
use kvdb::{Batch, DatabaseName, Key, RequestId};
use kvdb_client::ReadOptions;

use super::Caller;
use super::read::{Read, Values};
use super::snapshot::Found;
use super::workspace::Workspace;
use super::write::Write;
use crate::problem::{Code, Problem};

#[derive(Clone, Copy)]
pub(crate) struct Transaction<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) database: &'a DatabaseName,
}

impl<'a> Transaction<'a> {
    pub(crate) fn write(self, request: Option<RequestId>) -> Write<'a> {
        Write {
            caller: self.caller,
            database: self.database.clone(),
            durability: None,
            request,
            deadline: None,
            attempt: false,
        }
    }

    /// Precedes a write that an agent makes for the caller.
    pub(crate) async fn check_token(self) -> Result<(), Problem> {
        self.caller.after_first_sync(None).await?.check_valid()
    }

    /// The time from which a lifetime may count, unless it stays unknown for `wait`.
    pub(crate) async fn time(self, wait: Duration) -> Option<WallTime> {
        let service = self.caller.unauthenticated();
        service.database(self.database).write_time(wait).await
    }

    /// Reads ascending keys.
    pub(crate) async fn read(self, keys: &[Key], values: Values) -> Result<Found, Problem> {
        let read = Read {
            caller: self.caller,
            database: self.database.clone(),
            options: ReadOptions::default(),
        };
        // The commit's conditions reject values that did not exist together.
        read.each(keys, values).await
    }

    /// Commits atomically, or fails with [`Code::ConditionFailed`]. A workspace without changes is validated in the same way, so
    /// every result is linearizable in a fleet.
    pub(crate) async fn commit(self, space: Workspace, request: RequestId) -> Result<(), Problem> {
        let service = self.caller.unauthenticated();
        let has_effect = space.has_effect();
        let batch = space.into_batch();
        if batch.as_write().ops.is_empty() {
            return Ok(());
        }
        let request = service.member_id().map(|_| request);
        let written = self.write(request).ordered(batch).await?;
        if has_effect && written.dot.is_none() {
            return Err(Problem::new(
                Code::ConditionFailed,
                "another member has cancelled the write",
            ));
        }
        Ok(())
    }

    /// Whether another member's commit, which [has an effect](Workspace::has_effect), took place. If not, it never will.
    ///
    /// The holders agree on one write for each request id. An empty one therefore gets the commit's dot, or takes its place.
    pub(crate) async fn settle(self, request: RequestId, end: Instant) -> Result<bool, Problem> {
        let settled = async {
            // An empty write has no key that would select the partition.
            self.caller.unauthenticated().require_plain(self.database)?;
            let mut write = self.write(Some(request));
            let written = loop {
                write.deadline = Some(end.saturating_duration_since(Instant::now()));
                match write.ordered(Batch::new()).await {
                    // The call has joined that of the commit.
                    Err(problem) if problem.code == Code::ConditionFailed => {}
                    written => break written?,
                }
            };
            let fleet = self.caller.unauthenticated().fleet()?;
            if written.dot.is_some()
                || matches!(
                    fleet.durability(self.database).await?,
                    hoarder::Durability::Require(_)
                )
            {
                return Ok(written.dot.is_some());
            }
            Err(Problem::new(
                Code::NoAnswer,
                "the holder did not respond, and this database's durability lets it write alone",
            ))
        };
        settled.await.map_err(Problem::maybe_written)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::{DatabaseDefaults, FleetConfig};
    use crate::service::Service;

    #[tokio::test(flavor = "multi_thread")]
    async fn commit_and_settlements_agree_in_every_order() {
        let directory = tempfile::tempdir().unwrap();
        let builder = hoarder::Kvdb::builder(directory.path()).listen(([127, 0, 0, 1], 0).into());
        let kvdb = builder.found().open().await.unwrap();
        kvdb.database("a").await.unwrap();
        let deadline = Duration::from_secs(60);
        let config = FleetConfig {
            options: hoarder::Options::default(),
            holders: 1,
            deadline,
        };
        let service = Arc::new(Service::new(
            kvdb.clone(),
            &[],
            Some(&config),
            DatabaseDefaults::Configured,
        ));
        let it = Transaction {
            caller: &Caller::agent(&service, []),
            database: &"a".parse().unwrap(),
        };
        for order in 0..4 {
            let key = Key::parse(&format!("/{order}")).unwrap();
            let request = hoarder::new_request();
            let mut space = Workspace::new([(&key, &None)], WallTime(0), kvdb::internal::Offset(0));
            space.put(&key, "1".into());
            let commit = async { it.commit(space, request).await.is_ok() };
            let settle = async || it.settle(request, Instant::now() + deadline).await.unwrap();
            let (first, second) = match order {
                0 => (commit.await, settle().await),
                1 => (settle().await, commit.await),
                2 => tokio::join!(commit, settle()),
                _ => tokio::join!(settle(), commit),
            };
            let exists = it.read(&[key], Values::Auto).await.unwrap().entries[0].is_some();
            assert_eq!(
                [first, second, settle().await],
                [exists; 3],
                "order {order}"
            );
            assert!(order > 1 || exists == (order == 0));
        }
        kvdb.close().await.unwrap();
    }
}
