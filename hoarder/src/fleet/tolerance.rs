//! Fault tolerance: whether a member may stop, and how many more failures the databases survive.

use std::time::Duration;

use crdt::{DatabaseName, VersionVector};
use hoarder_proto::Moment;
use kvdb::PeerId;

use super::{Fleet, FleetError, RegistryError};
use crate::driver::Command;
use crate::limits::{DEFAULT_DEADLINE, HEALTH_PAGE_DATABASES};

/// How long the result of scanning many databases is cached. It must expire, because the cache key misses changes such as a full disk.
const SCAN_LIFETIME: Duration = Duration::from_secs(60);

/// The result of [`Fleet::can_stop`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub enum CanStop {
    /// No quorum needs the member.
    Yes,
    /// Without the member, this database or partition would lack a quorum. Others may too.
    NeededBy(DatabaseName),
    /// Without the member, no majority of the members would be up.
    NoMajority,
}

impl Fleet {
    /// Checks whether the fleet and every database that a member votes for keep their quorums if it stops now. Only members that
    /// respond, have caught up and report no problem count. The check reserves nothing, so stop one member at a time.
    ///
    /// # Errors
    /// [`FleetError::Registry`], with [`RegistryError::NotThere`] if there is no such member.
    pub async fn can_stop(&self, peer: PeerId) -> Result<CanStop, FleetError> {
        let check = self.ask(|reply| {
            Command::change(reply, move |fleet, token, now| {
                fleet.can_stop(token, peer, now + DEFAULT_DEADLINE)
            })
        });
        match check.await? {
            Ok(_) => Ok(CanStop::Yes),
            Err(RegistryError::NoMajority) => Ok(CanStop::NoMajority),
            Err(RegistryError::NeededHolder { database, .. }) => {
                let name = self.look(move |controller, _| {
                    Some(controller.registry().name_of(&database)?.0.clone())
                });
                Ok(CanStop::NeededBy(
                    name.await?.ok_or(RegistryError::NotReady)?,
                ))
            }
            // The check writes nothing, so an unknown outcome only means that it did not finish.
            Err(RegistryError::Unknown | RegistryError::Unconfirmed) => {
                Err(RegistryError::NotReady.into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The fewest further failures that any database survives, computed on demand.
#[derive(Debug, Default)]
pub struct LeastTolerance(tokio::sync::Mutex<Option<Scan>>);

#[derive(Debug)]
struct Scan {
    inputs: (VersionVector, Vec<PeerId>),
    expires: Moment,
    least: Option<i64>,
}

impl LeastTolerance {
    /// Returns -1 if a database lacks its quorum, and `None` without databases.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn get(&self, fleet: &Fleet) -> Result<Option<i64>, FleetError> {
        let mut cached = self.0.lock().await;
        let state = fleet.look(|controller, now| {
            let is_large = controller.registry().count() > HEALTH_PAGE_DATABASES;
            (
                controller.database_health_inputs().filter(|_| is_large),
                now,
            )
        });
        let (inputs, now) = state.await?;
        if let Some(scan) = &*cached
            && Some(&scan.inputs) == inputs.as_ref()
            && now < scan.expires
        {
            return Ok(scan.least);
        }
        let least = scan(fleet).await?;
        let expires = now + SCAN_LIFETIME;
        *cached = inputs.map(|inputs| Scan {
            inputs,
            expires,
            least,
        });
        Ok(least)
    }
}

/// Reads one page at a time, so that calls do not wait for all databases.
async fn scan(fleet: &Fleet) -> Result<Option<i64>, FleetError> {
    let mut least = None;
    let mut after = None;
    loop {
        let page = fleet.look(move |controller, _| {
            let page = controller
                .registry()
                .all_after(after.as_ref())
                .take(HEALTH_PAGE_DATABASES);
            let (survives, name) = page
                .map(|(id, live)| (controller.survives(&id), live.name))
                .reduce(|(least, _), (survives, name)| (least.min(survives), name))?;
            Some((survives, name.clone()))
        });
        let Some((survives, name)) = page.await? else {
            return Ok(least);
        };
        let survives = survives
            .and_then(|count| count.try_into().ok())
            .unwrap_or(-1);
        least = Some(least.unwrap_or(i64::MAX).min(survives));
        after = Some(name);
    }
}
