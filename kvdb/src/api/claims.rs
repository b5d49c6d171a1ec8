//! Stores and reads [`Claims`] in a local replica.

use crdt::{Claims, InvalidClaim, Key, Prefix};
use futures::TryStreamExt as _;
use thiserror::Error;

use crate::{Batch, Database, ListItem, ListOptions, ReadError, WriteError};

/// A failed operation on claims. Repeating the operation is safe.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ClaimError {
    /// The claim, or a key below the resource, is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidClaim),
    /// The claims cannot be listed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The write failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Database {
    /// Claims a resource and returns all claims to it that this node has afterwards. A claimant that claims again keeps its position.
    ///
    /// # Errors
    /// See [`ClaimError`]. The claim may exist.
    pub async fn claim(&self, resource: &Key, claimant: &str) -> Result<Claims, ClaimError> {
        let key = self.resolve_claims(resource).await?.key_for(claimant)?;
        self.put(&key, "").await?;
        self.resolve_claims(resource).await
    }

    /// Reads the claims to a resource from one snapshot.
    ///
    /// # Errors
    /// See [`ClaimError`].
    pub async fn resolve_claims(&self, resource: &Key) -> Result<Claims, ClaimError> {
        let prefix = Prefix::parse(resource.as_str()).map_err(InvalidClaim::from)?;
        let mut items = self.list_stream(ListOptions::new(prefix).keys_only())?;
        let mut claims = Claims::new(resource);
        while let Some(ListItem::Entry(entry)) = items.try_next().await? {
            claims.insert(entry.key)?;
        }
        Ok(claims)
    }

    /// Withdraws a claim, if it exists. If the claim was the winner, the next claimant wins.
    ///
    /// # Errors
    /// See [`ClaimError`].
    pub async fn release_claim(&self, resource: &Key, claimant: &str) -> Result<(), ClaimError> {
        let claims = self.resolve_claims(resource).await?;
        let batch = claims.keys_of(claimant).fold(Batch::new(), Batch::delete);
        if !batch.is_empty() {
            self.batch(batch).await?;
        }
        Ok(())
    }
}
