//! The writes that an edge replica or a standalone peer has yet to send.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use crate::api::Waited;
use crate::problem::Code;
use crate::{Client, ClientError, Database};

/// What an edge replica has yet to send.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Backlog {
    /// The commits that the fleet has not confirmed; `None` while that is unknown.
    pub unsent_writes: Option<u64>,
    /// `None` while the replica is online.
    pub offline_seconds: Option<u64>,
    /// The writes that the grant no longer allows, by database.
    pub excluded_writes: BTreeMap<String, u64>,
    /// The expired and deleted values that the replica has ever dropped for lack of space, before the fleet confirmed them.
    #[serde(default)]
    pub dropped_values: u64,
}

impl Client {
    /// Reports what the server, an edge replica, has yet to send in all its databases. The call is not retried.
    ///
    /// # Errors
    /// If the client has several servers, or its server is unreachable or no replica.
    pub fn backlog(&self) -> Result<Backlog, ClientError> {
        self.ask_replica(None)
    }

    /// Waits up to `timeout` (at most 60 s) until the fleet has confirmed all earlier writes of the server, an edge replica.
    /// For a standalone peer, use [`Database::wait_sent`].
    ///
    /// # Errors
    /// [`Code::NotHeld`] after the timeout, or as [`Self::backlog`].
    pub fn wait_sent(&self, timeout: Duration) -> Result<Backlog, ClientError> {
        self.ask_replica(Some(timeout))
    }

    fn ask_replica(&self, wait: Option<Duration>) -> Result<Backlog, ClientError> {
        only(&self.servers)?;
        self.clone()
            .with_retries(Duration::ZERO)
            .get_json(&path(wait))
    }
}

impl Database {
    /// As [`Client::wait_sent`]. On a standalone peer, it waits until other writers have all earlier writes of this database, and
    /// returns an empty backlog.
    ///
    /// # Errors
    /// As [`Client::wait_sent`].
    pub fn wait_sent(&self, timeout: Duration) -> Result<Backlog, ClientError> {
        match self.client().wait_sent(timeout) {
            Err(refusal) if may_be_peer(&refusal) => {
                let client = self.client().clone().with_retries(Duration::ZERO);
                of_peer(
                    client.get_json(&self.url(&format!("/{}", peer_path(timeout)))),
                    refusal,
                )
            }
            result => result,
        }
    }
}

/// A token for one database may ask only about that.
pub(crate) fn may_be_peer(refusal: &ClientError) -> bool {
    matches!(refusal.code(), Some(Code::NoFleet | Code::Forbidden))
}

pub(crate) fn peer_path(timeout: Duration) -> String {
    format!("wait?sent=true&timeout_ms={}", timeout.as_millis())
}

/// The first refusal stands if the server is no peer either.
pub(crate) fn of_peer(
    waited: Result<Waited, ClientError>,
    refusal: ClientError,
) -> Result<Backlog, ClientError> {
    match waited {
        Ok(_) => Ok(Backlog {
            unsent_writes: Some(0),
            offline_seconds: None,
            excluded_writes: BTreeMap::new(),
            dropped_values: 0,
        }),
        Err(error) if error.code() == Some(Code::NoNetwork) => Err(refusal),
        Err(error) => Err(error),
    }
}

pub(crate) fn only<T>(servers: &[T]) -> Result<&T, ClientError> {
    match servers {
        [server] => Ok(server),
        _ => Err(ClientError::bad_input(
            "each node has its own backlog, subscriptions and salvage files; use a client with one server",
        )),
    }
}

pub(crate) fn path(wait: Option<Duration>) -> String {
    match wait {
        Some(wait) => format!("/v1/replica/wait?timeout_ms={}", wait.as_millis()),
        None => "/v1/replica".to_owned(),
    }
}
