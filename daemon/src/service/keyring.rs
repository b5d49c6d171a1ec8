//! The in-memory table of valid tokens, against which every request is checked.
//!
//! The API is *open* until the first sign of a token from any source: it serves the node's user and root without one. Nothing opens
//! it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;

use super::credential::{Credential, Digest, Source, digest, new_secret};
use super::grant::Grant;
use crate::config::Token;

/// The tokens of one source.
type TokenTable = BTreeMap<Digest, Arc<Credential>>;

pub(crate) struct Keyring {
    /// Stands for all clients of an open API. Revoking it closes the API and ends their streams.
    anonymous: Arc<Credential>,
    /// The contents of the file `token`, for one run. It proves that a client is the node's user, and grants only what that does.
    user_secret: String,
    user_digest: Digest,
    tokens: RwLock<BTreeMap<Source, TokenTable>>,
}

impl Keyring {
    pub(super) fn new(configured: &[Token]) -> Self {
        let anonymous = Credential::new("(anonymous)".into(), Source::Open, Grant::full());
        let user_secret = new_secret();
        let keyring = Self {
            anonymous: anonymous.into(),
            user_digest: digest(&user_secret),
            user_secret,
            tokens: RwLock::default(),
        };
        keyring.configure(configured);
        keyring
    }

    pub(crate) fn require_tokens(&self) {
        self.anonymous.revoke();
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.anonymous.revoked.initialized()
    }

    /// Replaces the tokens from the configuration.
    pub(crate) fn configure(&self, tokens: &[Token]) {
        let named = tokens.iter().enumerate().map(|(index, token)| {
            let grant = Grant::unlimited(token.scopes.iter().copied());
            let name = format!("http.tokens[{index}]");
            (
                digest(&token.secret),
                Credential::new(name, Source::Config, grant),
            )
        });
        self.replace(Source::Config, named.collect());
        if !tokens.is_empty() {
            self.require_tokens();
        }
    }

    pub(crate) fn user_secret(&self) -> &str {
        &self.user_secret
    }

    pub(super) fn is_user_secret(&self, digest: &Digest) -> bool {
        *digest == self.user_digest
    }

    /// Closes the API, and makes the user's secret a token with full access. The token is not stored.
    pub(crate) fn make_private(&self) {
        let token = Credential::new("(private)".into(), Source::Private, Grant::full());
        self.replace(Source::Private, vec![(self.user_digest, token)]);
        self.require_tokens();
    }

    pub(super) fn is_private(&self) -> bool {
        self.tokens.read().contains_key(&Source::Private)
    }

    /// Replaces the tokens of one source, and revokes those that are gone or changed.
    pub(super) fn replace(&self, source: Source, tokens: Vec<(Digest, Credential)>) {
        let mut all = self.tokens.write();
        let table = all.entry(source).or_default();
        let mut previous = std::mem::take(table);
        for (digest, mut token) in tokens {
            if let Some(old) = previous.get(&digest)
                && (&old.grant, old.expires_ms) == (&token.grant, token.expires_ms)
            {
                token.revoked = old.revoked.clone();
                token.usage = old.usage.clone();
                previous.remove(&digest);
            }
            table.insert(digest, token.into());
        }
        for token in previous.values() {
            token.revoke();
        }
    }

    /// The credential of the node's user, while the API is open.
    pub(super) fn anonymous(&self) -> Option<Arc<Credential>> {
        self.is_open().then(|| Arc::clone(&self.anonymous))
    }

    pub(super) fn find(&self, secret: &str) -> Option<Arc<Credential>> {
        self.get(&digest(secret))
    }

    pub(super) fn digest_of(&self, token: &Credential) -> Option<Digest> {
        let tokens = self.tokens.read();
        let mut table = tokens.get(&token.source)?.iter();
        table.find_map(|(digest, credential)| {
            Arc::ptr_eq(&credential.revoked, &token.revoked).then_some(*digest)
        })
    }

    pub(super) fn get(&self, digest: &Digest) -> Option<Arc<Credential>> {
        self.tokens
            .read()
            .values()
            .find_map(|table| table.get(digest).cloned())
    }

    pub(super) fn all(&self) -> Vec<(Digest, Arc<Credential>)> {
        self.tokens.read().values().flat_map(Clone::clone).collect()
    }
}
