//! Acting for clients whose commands are already authorized, here or at another member.

use std::sync::{Arc, LazyLock};

use super::{Caller, Identity};
use crate::config::Scope;
use crate::service::credential::{Credential, Source};
use crate::service::grant::Grant;
use crate::service::{Sender, Service};

pub(super) static AGENT: LazyLock<Credential> = LazyLock::new(|| {
    let grant = Grant::unlimited([Scope::Read, Scope::Write]);
    Credential::new("(agent)".into(), Source::Config, grant)
});

/// Identifies a client to another member, which may know of a revocation earlier.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Voucher {
    /// The API is open.
    #[prost(message, tag = "1")]
    Open(()),
    /// The digest of one of the fleet's tokens.
    #[prost(bytes = "bytes", tag = "2")]
    Fleet(bytes::Bytes),
    /// A token that only the client's member knows.
    #[prost(message, tag = "3")]
    Local(()),
}

impl Caller {
    /// May read and write any key, for as long as the tokens of all `clients` are valid.
    pub(crate) fn agent(service: &Arc<Service>, clients: impl IntoIterator<Item = Self>) -> Self {
        let tokens = clients
            .into_iter()
            .filter_map(|client| match client.identity {
                Identity::Client(token) => Some(token),
                _ => None,
            });
        let mut tokens: Vec<_> = tokens.collect();
        tokens.sort_by_key(Arc::as_ptr);
        tokens.dedup_by_key(|it| Arc::as_ptr(it));
        Self {
            service: Arc::clone(service),
            identity: Identity::Agent(tokens.into()),
            sender: Sender::Unknown,
            lookup: None,
            window: None,
        }
    }

    pub(crate) fn voucher(&self) -> Option<Voucher> {
        let Identity::Client(token) = &self.identity else {
            return None;
        };
        Some(match token.source {
            Source::Open => Voucher::Open(()),
            Source::Config | Source::Node | Source::Private => Voucher::Local(()),
            Source::Fleet => Voucher::Fleet(
                self.service
                    .tokens
                    .keyring
                    .digest_of(token)?
                    .to_vec()
                    .into(),
            ),
        })
    }

    /// The client of another member; `None` if it would not be admitted here.
    pub(crate) fn vouched(service: &Arc<Service>, voucher: &Voucher) -> Option<Self> {
        let keyring = &service.tokens.keyring;
        let identity = match voucher {
            Voucher::Open(()) => Identity::Client(keyring.anonymous()?),
            Voucher::Fleet(digest) => {
                Identity::Client(keyring.get(digest.as_ref().try_into().ok()?)?)
            }
            Voucher::Local(()) => Identity::Agent([].into()),
        };
        Some(Self {
            service: Arc::clone(service),
            identity,
            sender: Sender::Unknown,
            lookup: None,
            window: None,
        })
    }
}
