//! Invitations to a fleet. These calls need the admin scope.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use ureq::http::Method;

use crate::{Client, ClientError, Document, api, encode};

const PATH: &str = "/v1/fleet/invitations";

impl Client {
    /// Creates an invitation, which only the responding member redeems.
    pub fn invite(&self, request: &api::InviteRequest) -> Result<api::Invited, ClientError> {
        self.call_with(Method::POST, PATH, request)
    }

    /// Lists the invitations of all members.
    pub fn invitations(&self) -> Result<Document<api::Invitations>, ClientError> {
        self.get_json(PATH)
    }

    /// Revokes an invitation. Nodes that have used it stay.
    pub fn revoke_invitation(&self, id: &str) -> Result<api::InvitationRevoked, ClientError> {
        self.call(Method::DELETE, &format!("{PATH}/{}", encode(id)))
    }
}
