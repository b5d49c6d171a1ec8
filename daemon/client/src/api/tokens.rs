//! API tokens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The permissions of a new token. They cannot exceed its creator's.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Limits the token to this database.
    pub database: Option<String>,
    /// Limits the token to the keys below this path.
    pub prefix: Option<String>,
    /// Confirms that an open API will require tokens from now on.
    #[serde(default)]
    pub require_tokens: bool,
    /// Any of `read`, `write` and `admin`. No scope implies another.
    pub scopes: Vec<String>,
    /// Time to live. By default the token expires with its creator's, if that expires.
    pub ttl_ms: Option<u64>,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// The name of the token that created this one.
    pub created_by: Option<String>,
    pub database: Option<String>,
    /// In Unix milliseconds.
    pub expires_ms: Option<u64>,
    pub name: String,
    pub prefix: Option<String>,
    pub scopes: Vec<String>,
    /// Where the token is kept: `config`, `node`, `fleet`, or `private` for that of `--private`. `open` stands for the node's user on an API without tokens.
    pub source: String,
}

/// A new token.
#[derive(Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TokenCreated {
    /// This is the first stored token, so nodes that were open now require tokens.
    pub first: bool,
    /// The bearer token. It cannot be retrieved later.
    pub secret: String,
    pub token: TokenInfo,
}

impl std::fmt::Debug for TokenCreated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TokenCreated(.., {:?})", self.token)
    }
}

/// Tokens in name order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Tokens {
    pub tokens: Vec<TokenInfo>,
}
