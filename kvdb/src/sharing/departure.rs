//! Drives a [`Departure`], and removes the copy.

use std::time::Duration;

use crate::api::groups::Sharing;
use crate::{DatabaseId, DatabaseName, OpenDatabaseError};
use kvdb_sharing::{Departure, DepartureStep, GroupError, union};
use tokio::time::sleep;

use super::RETRY_DELAY;
use super::driver::Driver;
use super::state::failed;
use crate::clock::now;

/// Unsubscribes from a database. If this fails after the copy is removed, the node stays subscribed: the caller can repeat the
/// call, or else the next start fetches the copy again.
pub(super) async fn leave(
    driver: &Driver,
    name: &DatabaseName,
    generation: u64,
    force: bool,
) -> Result<(), GroupError> {
    let departure = Departure::new(DatabaseId::of(name, generation), Duration::ZERO);
    driver.set_departure(Some(departure.clone())).await;
    let steps = async {
        match driver.copies.open(name).await {
            Err(OpenDatabaseError::NotFound(_)) => {
                return remove(driver, name, generation, false).await;
            }
            _ if force => {}
            Ok(copy) => {
                // Commit the writes that are already queued. Ignore an error: a full disk has accepted no such writes, and must not
                // prevent leaving.
                drop(copy.sync().await);
                hand_off(driver, name, departure).await?;
            }
            Err(error) => return Err(failed(error)),
        }
        remove(driver, name, generation, true).await
    };
    let outcome = steps.await;
    driver.set_departure(None).await;
    outcome
}

async fn hand_off(
    driver: &Driver,
    name: &DatabaseName,
    mut departure: Departure,
) -> Result<(), GroupError> {
    let began = now();
    loop {
        let step = driver.inspect(name, |view| {
            Some(departure.step(view, &view.copy?.merged, began.elapsed()))
        });
        match step
            .await?
            .ok_or_else(|| failed(format!("cannot read {name}; see `kvdb status`")))?
        {
            DepartureStep::Remove => return Ok(()),
            DepartureStep::Refuse(blocks) => {
                return Err(GroupError::Unsent {
                    name: name.clone(),
                    blocks,
                });
            }
            DepartureStep::Unannounced => return Err(GroupError::Unannounced(name.clone())),
            DepartureStep::Owner => return Err(GroupError::OwnerLeaves(name.clone())),
            DepartureStep::Wait => driver.set_departure(Some(departure.clone())).await,
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn remove(
    driver: &Driver,
    name: &DatabaseName,
    generation: u64,
    has_copy: bool,
) -> Result<(), GroupError> {
    let sharing = Sharing(&driver.node);
    let id = DatabaseId::of(name, generation);
    let kept = union(sharing.peers(id).await.remembered.values());
    if has_copy {
        driver
            .node
            .remove_copy(name, generation)
            .await
            .map_err(failed)?;
    }
    let left = driver.update(name, |group, host| {
        if let Some(group) = group.as_mut().filter(|it| it.is_subscribed()) {
            group.leave(&kept, host);
        }
        Ok(group.is_some())
    });
    if !left.await? {
        // End the departure first: its rules pause the database, and only peers that may read it are told of the removal.
        driver.set_departure(None).await;
        sharing.report_removed(id).await;
    }
    driver.set_paused(name, None).await
}
