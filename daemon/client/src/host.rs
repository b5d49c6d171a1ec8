//! Name lookups. A slow name server delays only the first connection to a host.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Long enough for a resolver to pass over two dead name servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// After this, a connection uses the addresses from the previous lookup.
const SLOW_LOOKUP: Duration = Duration::from_millis(200);

/// The addresses of a server. Concurrent connections share one lookup.
#[derive(Debug)]
pub(crate) struct Host {
    name_and_port: String,
    state: Mutex<State>,
    finished: Condvar,
}

#[derive(Debug, Default)]
struct State {
    known: Vec<SocketAddr>,
    running_since: Option<Instant>,
    /// Why the last lookup failed, if it did.
    failure: Option<String>,
}

impl Host {
    pub(crate) fn new(name_and_port: String) -> Arc<Self> {
        Arc::new(Self {
            name_and_port,
            state: Mutex::default(),
            finished: Condvar::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn resolve(self: &Arc<Self>, timeout: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = self.name_and_port.parse() {
            return Ok(vec![address]);
        }
        let mut state = self.state();
        if state.running_since.is_none() {
            let host = Arc::clone(self);
            std::thread::Builder::new().spawn(move || host.look_up())?;
        }
        let started = *state.running_since.get_or_insert_with(Instant::now);
        let limit = if state.known.is_empty() {
            LOOKUP_TIMEOUT
        } else {
            SLOW_LOOKUP
        };
        let left = limit.saturating_sub(started.elapsed()).min(timeout);
        let (state, wait) = self
            .finished
            .wait_timeout_while(state, left, |it| it.running_since == Some(started))
            .unwrap_or_else(PoisonError::into_inner);
        match &state.failure {
            Some(failure) if !wait.timed_out() => Err(io::Error::other(failure.clone())),
            _ if state.known.is_empty() => Err(io::Error::other(format!(
                "the name lookup took over {limit:?}"
            ))),
            _ => Ok(state.known.clone()),
        }
    }

    #[cfg(feature = "async")]
    pub(crate) async fn resolve_async(self: &Arc<Self>) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = self.name_and_port.parse() {
            return Ok(vec![address]);
        }
        let host = Arc::clone(self);
        tokio::task::spawn_blocking(move || host.resolve(LOOKUP_TIMEOUT)).await?
    }

    fn look_up(&self) {
        let found = self.name_and_port.to_socket_addrs();
        let mut state = self.state();
        state.running_since = None;
        state.failure = found.as_ref().err().map(ToString::to_string);
        if let Ok(addresses) = found {
            state.known = addresses.collect();
        }
        self.finished.notify_all();
    }
}
