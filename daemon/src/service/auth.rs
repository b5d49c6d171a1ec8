//! Authentication and authorization.

use std::sync::Arc;

use kvdb::{DatabaseName, PeerId, RequestId};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use tokio::sync::OwnedSemaphorePermit;

use super::backend::Service;
use super::grant::{Grant, Target};
use crate::config::Scope;
use crate::problem::{Code, Problem};

/// The sender of a request. Operations reach the service through [`Caller::authorize`].
#[derive(Clone)]
pub(crate) struct Caller {
    service: Arc<Service>,
    identity: Identity,
}

#[derive(Clone)]
enum Identity {
    /// No tokens are configured.
    Unrestricted,
    Token(Arc<Grant>),
    MissingToken,
    UnknownToken,
    /// Another member, which has authorized its own client. Its requests are not forwarded again.
    Member {
        _slot: Arc<OwnedSemaphorePermit>,
    },
}

impl Caller {
    /// Identifies a client by its token. A bad token is reported when an operation needs a scope.
    pub(crate) fn client(service: Arc<Service>, secret: Option<&str>) -> Self {
        let identity = match secret {
            _ if service.tokens.is_empty() => Identity::Unrestricted,
            None => Identity::MissingToken,
            Some(secret) => {
                // No early exit: the time taken must not depend on which token matches.
                let mut identity = Identity::UnknownToken;
                for token in &service.tokens {
                    if token.secret.as_bytes().ct_eq(secret.as_bytes()).into() {
                        identity = Identity::Token(Grant::unlimited(token.scopes.clone()).into());
                    }
                }
                identity
            }
        };
        Self { service, identity }
    }

    /// Admits one request from a peer, unless it is not a member or all slots are taken.
    pub(crate) async fn member(service: Arc<Service>, peer: PeerId) -> Option<Self> {
        let member = service.member()?;
        let Ok(slot) = Arc::clone(&member.slots).try_acquire_owned() else {
            member.legacy.stats().overloaded += 1;
            return None;
        };
        let known = member
            .fleet
            .look(move |fleet, _| fleet.membership().is_member(&peer));
        if known.await != Ok(true) {
            member.legacy.stats().non_member += 1;
            tracing::warn!(%peer, "rejected a forwarded request from a non-member");
            return None;
        }
        member.legacy.stats().accepted += 1;
        let identity = Identity::Member { _slot: slot.into() };
        Some(Self { service, identity })
    }

    pub(crate) fn is_member(&self) -> bool {
        matches!(self.identity, Identity::Member { .. })
    }

    /// Authorizes an operation on the whole node or fleet. Refuses every limited token.
    pub(crate) fn authorize(&self, scope: Scope) -> Result<&Service, Problem> {
        let service = self.check_scope(scope)?;
        self.limits()
            .map_or(Ok(service), |grant| Err(grant.exceeded()))
    }

    /// Authorizes an operation on a part of one database.
    pub(crate) fn authorize_in(
        &self,
        scope: Scope,
        database: &DatabaseName,
        target: Target<'_>,
    ) -> Result<&Service, Problem> {
        let service = self.check_scope(scope)?;
        match self.limits() {
            Some(grant) if !grant.covers(database, target) => Err(grant.exceeded()),
            _ => Ok(service),
        }
    }

    /// The id under which a database remembers the caller's request. Each prefix has its own ids, so that a token cannot
    /// detect, suppress or displace a write outside its prefix by reusing that write's id.
    pub(super) fn request_id(&self, mut id: RequestId) -> RequestId {
        if let Some(prefix) = self.limits().and_then(|grant| grant.prefix.as_ref()) {
            let hash = Sha256::new()
                .chain_update(id.0)
                .chain_update(prefix.as_str());
            for (byte, hashed) in id.0.iter_mut().zip(hash.finalize()) {
                *byte = hashed;
            }
        }
        id
    }

    fn limits(&self) -> Option<&Grant> {
        match &self.identity {
            Identity::Token(grant) if grant.is_limited() => Some(grant),
            _ => None,
        }
    }

    fn check_scope(&self, scope: Scope) -> Result<&Service, Problem> {
        match &self.identity {
            Identity::Unrestricted => Ok(&self.service),
            Identity::Token(token) if token.scopes.contains(&scope) => Ok(&self.service),
            Identity::Member { .. } if scope == Scope::Read => Ok(&self.service),
            Identity::Token(_) | Identity::Member { .. } => Err(Problem::new(
                Code::Forbidden,
                format!("the token lacks the scope {scope:?}").to_lowercase(),
            )),
            Identity::MissingToken => Err(Problem::new(
                Code::Unauthorized,
                "missing token; send an Authorization: Bearer header, or set KVDB_TOKEN for the CLI",
            )),
            Identity::UnknownToken => Err(Problem::new(
                Code::Unauthorized,
                "unknown token; use one from the node's http.tokens",
            )),
        }
    }

    /// Grants access without a check, for health probes.
    pub(super) fn unauthenticated(&self) -> &Service {
        &self.service
    }
}
