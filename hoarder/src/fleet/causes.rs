//! Diagnoses failed calls. [`FleetError`] has no field for the diagnosis, so front ends request it separately.

use crdt::DatabaseName;
use hoarder_proto::read::{FailureKind, ReadFailure};
use hoarder_proto::wire::Operation;
use tokio::time::timeout;

use super::{Fleet, FleetError};
use crate::RegistryError;
use crate::driver::Command;
use crate::limits::RETRY_DELAY;

impl Fleet {
    /// Adds the cause to the failure of a read that found no holder.
    pub(crate) async fn diagnosed(
        &self,
        database: &DatabaseName,
        mut failure: ReadFailure,
    ) -> ReadFailure {
        if matches!(
            failure.kind,
            FailureKind::NotReady | FailureKind::RegistryNotReady
        ) && let Some(cause) = self.cause_of(database, &FleetError::NotReady).await
        {
            failure.message = format!("{}; cause: {cause}", failure.message);
        }
        failure
    }

    /// Whether retrying a call at this member cannot help.
    pub(crate) async fn is_futile(&self, database: &DatabaseName, operation: Operation) -> bool {
        let name = database.clone();
        let futile = self.look(move |it, now| it.is_futile(&name, &operation, now));
        timeout(RETRY_DELAY, futile).await == Ok(Ok(true))
    }

    /// Explains an error such as a timeout or a missing quorum by the state of the members; `None` if there is nothing to add.
    #[doc(hidden, alias = "internal")]
    pub async fn cause_of(&self, database: &DatabaseName, error: &FleetError) -> Option<String> {
        let name = match error {
            FleetError::NotReady
            | FleetError::NotEnoughHolders { .. }
            | FleetError::Unconfirmed(_)
            | FleetError::Unknown { .. } => Some(database.clone()),
            FleetError::Registry(
                RegistryError::NotReady
                | RegistryError::NoMajority
                | RegistryError::Outdated
                | RegistryError::Retiring
                | RegistryError::Unknown
                | RegistryError::Unconfirmed,
            ) => None,
            &FleetError::Registry(RegistryError::NeededHolder { database, .. }) => {
                let name = self.look(move |controller, _| {
                    Some(controller.registry().name_of(&database)?.0.clone())
                });
                let name = name.await.ok()??;
                return Some(format!(
                    "{name} has too few other holders that are up and have space; see `kvdb placement {name}` and `kvdb status`"
                ));
            }
            _ => return None,
        };
        let cause = async {
            let parts = name.as_ref().and_then(|name| self.parts(name).ok());
            let known = self.look(move |controller, now| match parts {
                Some(parts) => {
                    (parts.all().iter()).find_map(|name| controller.explain(Some(name), now))
                }
                None => controller.explain(name.as_ref(), now),
            });
            if let Some(known) = known.await.ok()? {
                return Some(known);
            }
            // The controller learns of a failed store only at its next tick.
            let failure = self.ask(Command::Node).await.ok()?.refuses_writes()?;
            Some(format!("this member's store refuses writes: {failure}"))
        };
        match timeout(2 * RETRY_DELAY, cause).await {
            Ok(cause) => cause,
            Err(_) => Some("this member is stalled; check its disk and CPU load".to_owned()),
        }
    }
}
