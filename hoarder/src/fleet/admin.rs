//! Administration: creating, changing and dropping databases, and adding and removing members.

use std::collections::BTreeMap;

use crdt::{DatabaseId, DatabaseName};
use hoarder_proto::controller::RecordDone;
use kvdb::PeerId;

use super::{DatabaseSettings, Fleet, FleetError};
use crate::driver::Command;
use crate::limits::{ANSWER_GRACE, DEFAULT_DEADLINE};
use crate::{Durability, MemberName, MemberNames, RegistryError, Zone};

impl Fleet {
    /// Creates a database that grows to three holders and `require(2)` as members join, and then keeps serving when one fails.
    /// It drops to `require(1)` once all other members are forgotten. Changing its holders or durability ends the growth. While a
    /// member runs release 0.1.0, the database gets [`DatabaseSettings::default`] instead.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn create_default(&self, name: &DatabaseName) -> Result<DatabaseId, FleetError> {
        self.create_with(name, None).await
    }

    /// Creates a database with fixed settings. Returns once a majority of the members has stored the change.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn create(
        &self,
        name: &DatabaseName,
        settings: DatabaseSettings,
    ) -> Result<DatabaseId, FleetError> {
        self.create_with(name, Some(settings)).await
    }

    async fn create_with(
        &self,
        name: &DatabaseName,
        settings: Option<DatabaseSettings>,
    ) -> Result<DatabaseId, FleetError> {
        // Sync first, or this could overwrite the settings of a database just created elsewhere.
        if self
            .ask(|reply| Command::Placement(name.clone(), reply))
            .await?
            .is_err()
        {
            self.sync_registry(DEFAULT_DEADLINE).await?;
        }
        let create = || self.ask(|reply| Command::Create(name.clone(), settings, reply));
        let mut created = create().await?;
        if created == Err(RegistryError::NotReady) {
            self.await_import(name).await?;
            created = create().await?;
        }
        match created? {
            RecordDone::Created(id) | RecordDone::Dropped(id) => Ok(id),
            RecordDone::Added | RecordDone::Changed | RecordDone::Compared => {
                Err(RegistryError::Unknown.into())
            }
        }
    }

    /// Drops a database on all its holders. Returns once a majority of the members has stored the change. The data then never
    /// reappears, even from offline holders, and the name can be reused.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn drop_database(&self, name: &DatabaseName) -> Result<(), FleetError> {
        // A member that is cut off would otherwise store a drop that takes effect whenever it returns.
        self.sync_registry(DEFAULT_DEADLINE).await?;
        self.ask(|reply| Command::Drop(name.clone(), reply))
            .await??;
        Ok(())
    }

    /// Changes a database's holder count online. A durability that asked for all holders continues to ask for all. A database
    /// from [`Fleet::create_default`] gets a majority quorum, and a majority stays a majority.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn set_holders(&self, name: &DatabaseName, holders: u8) -> Result<(), FleetError> {
        self.reconfigure(name, holders, None).await
    }

    /// As [`Fleet::set_holders`], and changes the durability in the same step if one is given. Going from two holders to three
    /// with `require(2)` this way never makes writes wait for the new copy.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn reconfigure(
        &self,
        name: &DatabaseName,
        holders: u8,
        durability: Option<Durability>,
    ) -> Result<(), FleetError> {
        // The settings are one record, so a stale copy would undo an earlier change.
        self.sync_registry(DEFAULT_DEADLINE).await?;
        self.ask_synced(|reply| Command::Holders(name.clone(), holders, durability, reply))
            .await?;
        Ok(())
    }

    /// Changes a database's default durability and thereby its write quorum. A lower write quorum needs a larger read quorum:
    /// with `require(1)`, default calls need every holder.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn set_durability(
        &self,
        name: &DatabaseName,
        durability: Durability,
    ) -> Result<(), FleetError> {
        // The settings are one record, so a stale copy would undo an earlier change.
        self.sync_registry(DEFAULT_DEADLINE).await?;
        self.ask_synced(|reply| Command::Durability(name.clone(), durability, reply))
            .await?;
        Ok(())
    }

    /// The default durability in force for a database, as far as this member knows. Cheap enough to call for every write.
    ///
    /// # Errors
    /// [`FleetError::NoDatabase`]; [`FleetError::NotReady`] if this member does not respond; [`FleetError::Closed`].
    pub async fn durability(&self, name: &DatabaseName) -> Result<Durability, FleetError> {
        let parts = self.parts(name)?;
        let name = parts.first();
        if let Some(cached) = self.counters.durabilities.read().get(name) {
            return Ok(*cached);
        }
        let name = name.clone();
        let shared = self.counters.clone();
        // Filling the cache on the driver's task cannot race with a registry change.
        let found = self.look(move |fleet, _| {
            let durability = fleet.durability(&fleet.registry().current(&name)?.0, None);
            shared.durabilities.write().insert(name, durability);
            Some(durability)
        });
        let found = tokio::time::timeout(ANSWER_GRACE, found).await;
        found
            .map_err(|_| FleetError::NotReady)??
            .ok_or(FleetError::NoDatabase)
    }

    /// Names this member. The name reaches the others in the background.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn set_name(&self, name: MemberName) -> Result<(), FleetError> {
        self.run(|fleet, _| ((), fleet.set_name(name))).await
    }

    /// The members' names, for display and for finding a member by name.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn member_names(&self) -> Result<MemberNames, FleetError> {
        self.look(|fleet, _| fleet.member_names()).await
    }

    /// Sets or removes this member's failure domain. Placement spreads each database's holders over as many zones as it can.
    /// The zone reaches the others in the background and survives restarts. Set it right after the start, before databases move.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn set_zone(&self, zone: Option<Zone>) -> Result<(), FleetError> {
        self.run(|fleet, _| ((), fleet.set_zone(zone))).await
    }

    /// The zones of the members that have one.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn member_zones(&self) -> Result<BTreeMap<PeerId, Zone>, FleetError> {
        self.look(|fleet, _| fleet.member_zones()).await
    }

    /// Starts or stops moving all databases off this node. The setting survives restarts.
    ///
    /// # Errors
    /// [`FleetError::Forgetful`] if the setting could not be persisted; [`FleetError::Closed`].
    pub async fn drain(&self, draining: bool) -> Result<(), FleetError> {
        let remembered = self.ask(|reply| Command::Drain(draining, reply)).await?;
        remembered.map_err(|error| FleetError::Forgetful {
            cause: error.to_string(),
        })
    }

    /// Adds a member to the running fleet. The call is idempotent, and additions may be concurrent. Returns once a majority of
    /// the existing members has stored the change. Then start the new member with the existing members and itself in
    /// `Options::members`; it counts in majorities only from its first start.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn add_member(&self, peer: PeerId) -> Result<(), FleetError> {
        self.ask(|reply| Command::Add(peer, reply)).await??;
        Ok(())
    }

    /// Removes a member permanently. Returns once a majority has stored the change. The member no longer counts in majorities,
    /// stops serving when it learns of the removal, and can rejoin only with a new identity.
    ///
    /// A running member is drained first. A member that does not respond must really be stopped. A fleet that is left with one
    /// member confirms default writes on one disk.
    ///
    /// # Errors
    /// [`FleetError::Registry`], with [`RegistryError::NoMajority`] or [`RegistryError::NeededHolder`] if a quorum needs the member.
    /// After [`RegistryError::Retiring`], the removal continues in the background unless [`Fleet::add_member`] cancels it. Repeat
    /// the call to wait for it; [`RegistryError::NotThere`] then means that it is done.
    pub async fn forget(&self, peer: PeerId) -> Result<(), FleetError> {
        self.ask(|reply| Command::Forget(peer, reply)).await??;
        Ok(())
    }
}
