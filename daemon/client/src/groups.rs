//! Tickets and subscriptions. These calls concern one standalone peer, so use a client with one server.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use ureq::http::Method;

use crate::api::{self, Subscription};
use crate::{Client, ClientError, Database, Document, encode};

impl Client {
    /// Issues a ticket, with which one node, or `uses` nodes, can subscribe to a database. The server owns the group that this founds.
    pub fn share(&self, request: &api::ShareRequest) -> Result<api::Shared, ClientError> {
        self.call_with(Method::POST, "/v1/tickets", request)
    }

    /// Subscribes to a database, and returns once the download can begin. [`Database::subscription`] reports its progress,
    /// and [`Database::wait_caught_up`] waits for its end.
    pub fn subscribe(
        &self,
        request: &api::SubscribeRequest,
    ) -> Result<Document<Subscription>, ClientError> {
        self.call_with(Method::POST, "/v1/subscriptions", request)
    }
}

impl Database {
    /// Returns the server's subscription to this database, with the subscribers.
    pub fn subscription(&self) -> Result<Document<Subscription>, ClientError> {
        self.client().get_json(&self.url("/subscribers"))
    }

    /// Lists the valid tickets that the server has issued for this database.
    pub fn tickets(&self) -> Result<Document<api::Tickets>, ClientError> {
        self.client().get_json(&self.url("/tickets"))
    }

    /// Revokes a ticket by its text or its id. The nodes that it has admitted stay.
    pub fn revoke_ticket(&self, ticket_or_id: &str) -> Result<Document<Subscription>, ClientError> {
        let request = api::RevokeTicketRequest {
            ticket_or_id: ticket_or_id.to_owned(),
        };
        self.client()
            .call_with(Method::POST, &self.url("/revoke-ticket"), &request)
    }

    /// Stops replicating this database and keeps the copy, until [`Client::subscribe`] is called with its name.
    pub fn pause(&self) -> Result<Document<Subscription>, ClientError> {
        self.client().call(Method::POST, &self.url("/pause"))
    }

    /// Removes the server's copy. Unless forced, it fails with `would_lose` unless a connected writer has all of that copy's
    /// writes, and on the owner of a group.
    pub fn unsubscribe(&self, force: bool) -> Result<api::Unsubscribed, ClientError> {
        let url = self.url("/unsubscribe").with("force", force);
        self.client().call(Method::POST, &url)
    }

    /// Removes a subscriber for the whole group. `peer` is its peer id, a unique start or end of that, or its unique name.
    pub fn remove_subscriber(&self, peer: &str) -> Result<Document<Subscription>, ClientError> {
        let url = self.url(&format!("/subscribers/{}", encode(peer)));
        self.client().call(Method::DELETE, &url)
    }

    /// Makes a subscriber read-only for the whole group. `peer` is as in [`Self::remove_subscriber`].
    pub fn make_read_only(&self, peer: &str) -> Result<Document<Subscription>, ClientError> {
        let url = self.url(&format!("/subscribers/{}/read-only", encode(peer)));
        self.client().call(Method::POST, &url)
    }
}
