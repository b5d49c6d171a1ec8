//! Creating, listing and revoking invitations.

use hoarder_proto::controller::Admission;
use hoarder_proto::join::{
    Invitation, InvitationId, InvitationSecret, InviteOptions, MAX_ADDRESSES, Token,
};

use super::{Fleet, FleetError};
use crate::RegistryError;
use crate::driver::{Command, wall_ms};

use crate::limits::DEFAULT_DEADLINE;

impl Fleet {
    /// Creates an invitation, which only this member redeems. Returns once a majority has stored its hash; the token itself
    /// cannot be retrieved later.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn invite(&self, options: InviteOptions) -> Result<Token, FleetError> {
        let node = self.ask(Command::Node).await?;
        let mut addresses = options.addresses.clone();
        if addresses.is_empty() {
            addresses = node.dialable_addresses();
            addresses.truncate(MAX_ADDRESSES);
        }
        let secret = InvitationSecret(rand::random());
        let token = Token::new(
            self.me,
            addresses,
            options.replica.is_some() || options.site.is_some(),
            secret.clone(),
        )
        .map_err(RegistryError::from)?;
        self.admission(Admission::Invite(secret, options)).await?;
        node.admit_guests(true).await;
        tracing::info!(invitation = %token.id(), "invitation created");
        Ok(token)
    }

    /// The invitations of all members, including recent inactive ones, by expiry.
    ///
    /// # Errors
    /// [`RegistryError::NotReady`] if this node cannot sync with the fleet.
    pub async fn invitations(&self) -> Result<Vec<Invitation>, FleetError> {
        self.sync_registry(DEFAULT_DEADLINE).await?;
        self.look(|fleet, _| fleet.invitations(wall_ms())).await
    }

    /// Revokes any member's invitation. Joins that start afterwards are refused, and nodes that have used it stay.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn revoke_invitation(&self, id: InvitationId) -> Result<(), FleetError> {
        self.admission(Admission::Revoke(id)).await?;
        tracing::info!(invitation = %id, "invitation revoked");
        Ok(())
    }

    pub(crate) async fn admission(&self, request: Admission) -> Result<(), FleetError> {
        self.ask(|reply| {
            Command::change(reply, |fleet, token, now| {
                fleet.admission(token, request, wall_ms(), now)
            })
        })
        .await??;
        Ok(())
    }
}
