//! Deterministic resolution of applications' competing claims to a resource, such as a user name.

use thiserror::Error;

use crate::data::{Key, KeyBuilder, KeyError};

/// The claims to one resource, each stored as the key `<resource>/<ticket>/<claimant>`.
///
/// A new claim's ticket is higher than all that its writer saw, and the first key wins. Readers that have the same keys
/// therefore agree, whatever their clocks. This is not a lock: a concurrent claim that arrives later can displace the winner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims {
    resource: KeyBuilder,
    /// In key order.
    claims: Vec<Claim>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Claim {
    key: Key,
    ticket: u64,
    claimant: String,
}

/// Why a resource's claims cannot be read or extended.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InvalidClaim {
    /// The resource and claimant do not fit in a key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// Another kind of key is stored below the resource.
    #[error("{0} is not a claim; store only claims below a claimed resource")]
    ForeignKey(Key),
    /// The resource has reached [`Claims::MAX`].
    #[error(
        "the resource has reached the limit of {} claims; delete the losing claims",
        Claims::MAX
    )]
    TooMany,
}

impl Claims {
    /// Maximum number of claims to a resource.
    pub const MAX: usize = 10_000;

    /// An empty set of claims to `resource`.
    pub fn new(resource: &Key) -> Self {
        Self {
            resource: resource.into(),
            claims: Vec::new(),
        }
    }

    /// Adds a key from a listing of the resource, in any order.
    ///
    /// # Errors
    /// If the key is not a claim to this resource, or there are too many.
    pub fn insert(&mut self, key: Key) -> Result<(), InvalidClaim> {
        let parsed = self.resource.decode(key.as_str());
        let (ticket, claimant) = parsed
            .and_then(|[ticket, claimant]| Some((ticket.parse().ok()?, claimant)))
            .filter(|(ticket, claimant)| self.key(*ticket, claimant).as_ref() == Ok(&key))
            .ok_or_else(|| InvalidClaim::ForeignKey(key.clone()))?;
        if let Err(at) = self.claims.binary_search_by(|claim| claim.key.cmp(&key)) {
            self.check_capacity()?;
            self.claims.insert(
                at,
                Claim {
                    key,
                    ticket,
                    claimant,
                },
            );
        }
        Ok(())
    }

    /// The current owner of the resource.
    pub fn winner(&self) -> Option<&str> {
        self.claimants().next()
    }

    /// The claimant of each claim, winner first.
    pub fn claimants(&self) -> impl Iterator<Item = &str> {
        self.claims.iter().map(|claim| claim.claimant.as_str())
    }

    /// The key to put in order to claim the resource. An existing claim keeps its place.
    ///
    /// # Errors
    /// If the key would be too long, or there are too many claims.
    pub fn key_for(&self, claimant: &str) -> Result<Key, InvalidClaim> {
        if let Some(key) = self.keys_of(claimant).next() {
            return Ok(key);
        }
        self.check_capacity()?;
        let last = self.claims.last().map_or(0, |claim| claim.ticket);
        Ok(self.key(last.saturating_add(1), claimant)?)
    }

    /// The keys to delete in order to release a claim. Retries through different nodes can leave several.
    pub fn keys_of(&self, claimant: &str) -> impl Iterator<Item = Key> {
        let own = self
            .claims
            .iter()
            .filter(move |claim| claim.claimant == claimant);
        own.map(|claim| claim.key.clone())
    }

    fn key(&self, ticket: u64, claimant: &str) -> Result<Key, KeyError> {
        self.resource.number(ticket).segment(claimant).key()
    }

    fn check_capacity(&self) -> Result<(), InvalidClaim> {
        (self.claims.len() < Self::MAX)
            .then_some(())
            .ok_or(InvalidClaim::TooMany)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unclaimed() -> Claims {
        Claims::new(&Key::parse("/name").unwrap())
    }

    #[test]
    fn concurrent_claims_resolve_alike_in_any_order_and_later_claims_lose() {
        for order in [["b", "c"], ["c", "b"]] {
            let mut claims = unclaimed();
            for claimant in order {
                claims
                    .insert(unclaimed().key_for(claimant).unwrap())
                    .unwrap();
            }
            claims.insert(claims.key_for("a").unwrap()).unwrap();
            assert_eq!(claims.claimants().collect::<Vec<_>>(), ["b", "c", "a"]);
        }
    }

    #[test]
    fn foreign_keys_are_rejected() {
        for key in ["/name/x", "/name/1/x", "/other/00000000000000000001/x"] {
            let key = Key::parse(key).unwrap();
            assert_eq!(
                unclaimed().insert(key.clone()),
                Err(InvalidClaim::ForeignKey(key))
            );
        }
    }

    #[test]
    fn full_resource_accepts_only_renewals() {
        let mut claims = unclaimed();
        for ticket in 0..Claims::MAX as u64 {
            claims.insert(claims.key(ticket, "a").unwrap()).unwrap();
        }
        assert!(claims.key_for("a").is_ok());
        assert_eq!(claims.key_for("b"), Err(InvalidClaim::TooMany));
    }
}
