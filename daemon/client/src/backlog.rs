//! The progress of an edge replica.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use crate::{Client, ClientError};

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
    ///
    /// # Errors
    /// [`Code::NotHeld`](crate::problem::Code::NotHeld) after the timeout, or as [`Self::backlog`].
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

pub(crate) fn only<T>(servers: &[T]) -> Result<&T, ClientError> {
    match servers {
        [server] => Ok(server),
        _ => Err(ClientError::bad_input(
            "each replica has its own backlog; use a client with one server",
        )),
    }
}

pub(crate) fn path(wait: Option<Duration>) -> String {
    match wait {
        Some(wait) => format!("/v1/replica/wait?timeout_ms={}", wait.as_millis()),
        None => "/v1/replica".to_owned(),
    }
}
