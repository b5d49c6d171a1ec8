//! Keeps a client with several servers within one fleet.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use ureq::http::{HeaderMap, HeaderValue, Response};

use crate::transport::{Timeouts, agent};
use crate::{Client, ClientError};

const HEADER: &str = "kvdb-fleet";
const ANY: &str = "any";
/// How long [`Client::choose_fleet`] waits for servers.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The fleet that responded first. Servers of any other refuse the client, which then fails over.
#[derive(Debug, Clone)]
pub(crate) struct FleetId(Option<Arc<OnceLock<HeaderValue>>>);

impl FleetId {
    pub(crate) fn new(servers: usize) -> Self {
        Self((servers > 1).then(Arc::default))
    }

    pub(crate) fn is_known(&self) -> bool {
        self.0.as_ref().is_some_and(|id| id.get().is_some())
    }

    pub(crate) fn expect(&self, headers: &mut HeaderMap) {
        if let Some(id) = &self.0 {
            headers.insert(
                HEADER,
                id.get().cloned().unwrap_or(HeaderValue::from_static(ANY)),
            );
        }
    }

    pub(crate) fn observe<B>(&self, response: &Response<B>) {
        if let Some((own, id)) = self.0.as_ref().zip(response.headers().get(HEADER))
            && !response.status().is_server_error()
        {
            own.get_or_init(|| id.clone());
        }
    }
}

impl Client {
    /// Asks all servers for their fleet, and keeps to the one that most of them are in. Call it before any request, or the
    /// client keeps to the fleet that responds first. Blocks for up to half a second.
    ///
    /// # Errors
    /// If two fleets have equally many of the servers that respond.
    pub fn choose_fleet(&self) -> Result<(), ClientError> {
        let Some(chosen) = &self.fleet.0 else {
            return Ok(());
        };
        let timeouts = Timeouts {
            response: TIMEOUT,
            idle: TIMEOUT,
            probe: None,
        };
        let (sender, answers) = mpsc::channel();
        for server in self.servers.iter().cloned() {
            let agent = agent(timeouts, &self.tls, self.own.as_ref());
            let sender = sender.clone();
            std::thread::spawn(move || {
                let response = agent
                    .get(format!("{server}/healthz"))
                    .header(HEADER, ANY)
                    .call();
                let id = response
                    .ok()
                    .and_then(|response| response.headers().get(HEADER).cloned());
                id.map(|id| sender.send((id, server)))
            });
        }
        drop(sender);
        let mut fleets = BTreeMap::<_, Vec<_>>::new();
        while !fleets
            .values()
            .any(|servers| 2 * servers.len() > self.servers.len())
            && let Ok((id, server)) = answers.recv_timeout(TIMEOUT)
        {
            fleets.entry(id).or_default().push(server);
        }
        let most = fleets.values().map(Vec::len).max();
        let mut largest = fleets
            .into_iter()
            .filter(|(_, servers)| Some(servers.len()) == most);
        match (largest.next(), largest.next()) {
            (Some((_, one)), Some((_, other))) => {
                let one = one.join(", ");
                let other = other.join(", ");
                return Err(ClientError::bad_input(format!(
                    "{one} and {other} are in different fleets; list the servers of only one"
                )));
            }
            (Some((id, _)), None) => drop(chosen.set(id)),
            (None, _) => {}
        }
        Ok(())
    }
}
