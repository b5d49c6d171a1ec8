//! One token: its permissions, its lifetime and its stored form.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kvdb_client::api;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::SetOnce;

use super::budget::Usage;
use super::grant::Grant;
use crate::problem::{Code, Problem};

/// Starts every generated secret.
pub(super) const SECRET_PREFIX: &str = "kvdb_";
/// Timers are monotonic, so a wait for an expiry must reread the wall clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The hash of a secret. Stored secrets have 256 random bits, so they need no salt or slow hash, and the timing of a
/// lookup by hash reveals nothing useful.
pub(super) type Digest = [u8; 32];

pub(super) fn digest(secret: &str) -> Digest {
    Sha256::digest(secret).into()
}

pub(super) fn new_secret() -> String {
    format!("{SECRET_PREFIX}{}", hex::encode(rand::random::<[u8; 32]>()))
}

pub(super) fn unix_ms() -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_millis().try_into().unwrap_or(u64::MAX)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Source {
    /// The node's user or root, while the API is open.
    Open,
    Config,
    Node,
    Fleet,
    /// The token of a private node's user, which lasts for one run.
    Private,
}

#[derive(Debug)]
pub(super) struct Credential {
    pub(super) name: String,
    pub(super) source: Source,
    pub(super) grant: Grant,
    pub(super) expires_ms: Option<u64>,
    pub(super) created_by: Option<String>,
    /// Read without a lock, several times per request.
    pub(super) revoked: Arc<SetOnce<()>>,
    pub(super) usage: Arc<Usage>,
}

/// An unknown field may be a limit from a later release, so it invalidates the token.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    name: String,
    scopes: Vec<String>,
    database: Option<String>,
    prefix: Option<String>,
    expires_ms: Option<u64>,
    created_by: Option<String>,
}

impl Credential {
    pub(super) fn new(name: String, source: Source, grant: Grant) -> Self {
        Self {
            name,
            source,
            grant,
            expires_ms: None,
            created_by: None,
            revoked: Arc::default(),
            usage: Arc::default(),
        }
    }

    pub(super) fn decode(source: Source, bytes: &[u8]) -> Option<Self> {
        let record: Record = serde_json::from_slice(bytes).ok()?;
        let grant = Grant::parse(
            &record.scopes,
            record.database.as_deref(),
            record.prefix.as_deref(),
        );
        Some(Self {
            expires_ms: record.expires_ms,
            created_by: record.created_by,
            ..Self::new(record.name, source, grant.ok()?)
        })
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, Problem> {
        let info = self.describe();
        let record = Record {
            name: info.name,
            scopes: info.scopes,
            database: info.database,
            prefix: info.prefix,
            expires_ms: info.expires_ms,
            created_by: info.created_by,
        };
        serde_json::to_vec(&record).map_err(|error| Problem::new(Code::Internal, error.to_string()))
    }

    pub(super) fn describe(&self) -> api::TokenInfo {
        api::TokenInfo {
            created_by: self.created_by.clone(),
            database: self.grant.database.as_ref().map(ToString::to_string),
            expires_ms: self.expires_ms,
            name: self.name.clone(),
            prefix: self.grant.prefix.as_ref().map(ToString::to_string),
            scopes: super::strings(&self.grant.scopes),
            source: self.source.to_string(),
        }
    }

    /// Whether this token can always create any other.
    pub(super) fn has_full_access(&self) -> bool {
        self.expires_ms.is_none() && self.grant == Grant::full()
    }

    pub(super) fn revoke(&self) {
        // Fails only if it is already revoked.
        let _ = self.revoked.set(());
    }

    pub(super) fn is_expired(&self) -> bool {
        self.expires_ms.is_some_and(|at| at <= unix_ms())
    }

    pub(super) fn check_valid(&self) -> Result<(), Problem> {
        let detail = match (self.revoked.initialized(), self.source) {
            (true, Source::Open) => "the API now requires a token; set KVDB_TOKEN for the CLI",
            (true, _) => "the token was revoked or changed; use a current one",
            _ if self.is_expired() => {
                "the token has expired; get a new one from `kvdb token create`"
            }
            _ => return Ok(()),
        };
        Err(Problem::new(Code::Unauthorized, detail))
    }

    /// Resolves when the token is revoked or expires.
    pub(super) async fn ended(&self) -> Problem {
        loop {
            if let Err(problem) = self.check_valid() {
                return problem;
            }
            match self.expires_ms {
                None => *self.revoked.wait().await,
                Some(at) => {
                    let wait =
                        Duration::from_millis(at.saturating_sub(unix_ms())).min(CLOCK_INTERVAL);
                    drop(tokio::time::timeout(wait, self.revoked.wait()).await);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{"name":"app","scopes":["read"],"database":"d","prefix":"/a","expires_ms":7,"created_by":"root"}"#;

    #[test]
    fn stored_form_is_stable() {
        let token = Credential::decode(Source::Node, STORED.as_bytes()).unwrap();
        assert_eq!(token.encode().unwrap(), STORED.as_bytes());
    }

    #[test]
    fn record_with_an_unknown_or_invalid_limit_grants_nothing() {
        for (valid, invalid) in [
            ("prefix", "subnet"),
            ("/a", ""),
            ("/a", "/.."),
            ("read", "all"),
            ("\"d\"", "\"\""),
        ] {
            let record = STORED.replace(valid, invalid);
            assert!(
                Credential::decode(Source::Node, record.as_bytes()).is_none(),
                "{record}"
            );
        }
    }
}
