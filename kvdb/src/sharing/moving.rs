//! Replaces a database's group by another, and keeps the copy.

use kvdb_sharing::{Group, GroupError, Host};
use tokio::time::timeout;

use super::Groups;
use super::messages::{FIRST_TIMEOUT, ask};
use super::state::failed;
use crate::DatabaseName;
use crate::api::groups::Sharing;

/// What becomes of the deleted values in the copy's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeadValues {
    /// The copy brings no blocks into the new group.
    Keep,
    Discard,
}

impl Groups {
    /// Applies a change that replaces the group. Meanwhile the copy takes no blocks and no purges, so `change` sees all that the old group
    /// has sent. It first runs as a trial, so that a refusal changes nothing.
    pub(super) async fn switch_group<T>(
        &self,
        name: &DatabaseName,
        dead_values: DeadValues,
        change: impl Fn(&mut Option<Group>, &mut Host<'_>) -> Result<T, GroupError> + Sync,
    ) -> Result<T, GroupError> {
        let driver = &self.0;
        let copy = driver.copies.open(name).await.map_err(failed)?;
        driver.set_moving(Some(copy.id())).await;
        let steps = async {
            // Received blocks have their own queue, which a sync overtakes, so wait for an empty delivery behind them. If the copy
            // refuses that, it has refused those blocks too.
            drop(copy.deliver(Vec::new(), crdt::Source::default()).await);
            copy.sync().await.map_err(failed)?;
            let trial = driver.update(name, |group, host| {
                change(&mut group.clone(), host).map(drop)
            });
            trial.await?;
            if dead_values == DeadValues::Discard {
                self.discard_dead_values(name).await?;
            }
            let forgotten = Sharing(&driver.node).forget_purges(copy.id()).await;
            forgotten.map_err(failed)?;
            let earlier = driver.group(name).await;
            let changed = driver.update(name, &change).await?;
            earlier.inspect(|it| self.send_farewells(it));
            Ok(changed)
        };
        let outcome = steps.await;
        driver.set_moving(None).await;
        outcome
    }

    /// A call that fails needs no retry, because the peer compares rosters on its next connection.
    fn send_farewells(&self, earlier: &Group) {
        for (peer, call) in earlier.farewells() {
            let node = self.0.node.clone();
            crate::task::spawn(async move {
                let sent = ask(&node, peer, call.protocol, &call.request);
                drop(timeout(FIRST_TIMEOUT, sent).await);
            });
        }
    }
}
