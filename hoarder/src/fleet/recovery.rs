//! The library API of disaster recovery.

use std::collections::BTreeSet;

use kvdb::{DatabaseName, PeerId};

use super::{Fleet, FleetError};
use crate::driver::{self, Command};
use crate::limits::{DEFAULT_DEADLINE, RETRY_DELAY};
use crate::recovery::{Plan, RecoveryError};
use crate::types::RecoveryRequest;

impl Fleet {
    /// Shows what [`Fleet::recover`] would do, and changes nothing. Needs no quorum. If a member is unreachable, this takes as
    /// long as declaring a member dead.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub async fn recovery_plan(&self) -> Result<Plan, RecoveryError> {
        self.run_recovery(None, false).await
    }

    /// Makes the fleet serve again after the loss of a majority or of holders, **possibly losing confirmed writes**. Plans anew,
    /// applies that plan, and returns it once a majority of the remaining members has stored the changes. Each database serves as
    /// soon as its trusted copies are merged.
    ///
    /// `forget` names the members that may be forgotten for good, normally [`Plan::forget`] of a reviewed plan. They must be
    /// stopped: members that are only partitioned from this one would go on as a second fleet.
    ///
    /// # Errors
    /// See [`RecoveryError`]. Repeating the call is safe.
    ///
    /// # Cancel safety
    /// Once polled, the recovery continues when the future is dropped.
    pub async fn recover(&self, forget: &BTreeSet<PeerId>) -> Result<Plan, RecoveryError> {
        self.run_recovery(Some(forget.clone()), false).await
    }

    /// Shows what [`Fleet::recover_replacing_lost`] would do. The databases without a trusted copy would become empty.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub async fn recovery_plan_replacing_lost(&self) -> Result<Plan, RecoveryError> {
        self.run_recovery(None, true).await
    }

    /// As [`Fleet::recover`], but each database or partition without a reachable copy **starts again empty**.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub async fn recover_replacing_lost(
        &self,
        forget: &BTreeSet<PeerId>,
    ) -> Result<Plan, RecoveryError> {
        self.run_recovery(Some(forget.clone()), true).await
    }

    async fn run_recovery(
        &self,
        forget: Option<BTreeSet<PeerId>>,
        replace_lost: bool,
    ) -> Result<Plan, RecoveryError> {
        let request = RecoveryRequest {
            forget,
            replace_lost,
        };
        self.ask(|reply| Command::Recover(request, reply))
            .await
            .unwrap_or(Err(RecoveryError::Closed))
    }

    /// Waits, for at most the default deadline, while a standalone database of this name is being imported.
    pub(super) async fn await_import(&self, name: &DatabaseName) -> Result<(), FleetError> {
        let began = driver::now();
        loop {
            let name = name.clone();
            if began.elapsed() >= DEFAULT_DEADLINE
                || !self.look(move |fleet, _| fleet.is_importing(&name)).await?
            {
                return Ok(());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
