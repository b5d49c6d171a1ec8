//! Creating, listing and revoking API tokens.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use ureq::http::Method;

use crate::api::{TokenCreated, TokenInfo, TokenRequest, Tokens};
use crate::{Client, ClientError, encode};

impl Client {
    /// Creates a token. If the outcome is unknown, revoke the name and create it again.
    pub fn create_token(
        &self,
        name: &str,
        request: &TokenRequest,
    ) -> Result<TokenCreated, ClientError> {
        self.call_with(
            Method::POST,
            &format!("/v1/tokens/{}", encode(name)),
            request,
        )
    }

    /// Lists the tokens within this client's database and prefix.
    pub fn tokens(&self) -> Result<Tokens, ClientError> {
        self.get_json("/v1/tokens")
    }

    /// Describes this client's own token.
    pub fn current_token(&self) -> Result<TokenInfo, ClientError> {
        self.get_json("/v1/token")
    }

    /// Revokes the tokens of this name and returns them. The last one with full access needs `force`.
    pub fn revoke_token(&self, name: &str, force: bool) -> Result<Tokens, ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/tokens/{}?force={force}", encode(name)),
        )
    }
}
