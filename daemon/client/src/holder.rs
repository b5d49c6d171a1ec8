//! Moves the blocking client to the holder that executes its writes, which saves a hop.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::Client;
use crate::database::{SERVED_BY, header};
use crate::retry::{DISCOVERY_INTERVAL, DISCOVERY_TIMEOUT, Timing};

/// A program that ends sooner would gain nothing from a search.
const FIRST_SEARCH: Duration = Duration::from_secs(1);
/// How long searches skip a server that has failed. It may pass `/readyz` and still fail calls.
const AVOID_FAILED_FOR: Duration = Duration::from_secs(30);

/// What the clones of a client know about their servers, by index.
#[derive(Debug)]
pub(crate) struct HolderSearch(Mutex<State>);

#[derive(Debug)]
struct State {
    next_search: Instant,
    peer_ids: BTreeMap<usize, Option<String>>,
    failed: BTreeMap<usize, Instant>,
}

impl HolderSearch {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(State {
            next_search: Instant::now() + FIRST_SEARCH,
            peer_ids: BTreeMap::new(),
            failed: BTreeMap::new(),
        }))
    }

    pub(crate) fn failed(&self, server: usize) {
        self.state().failed.insert(server, Instant::now());
    }

    pub(crate) fn is_avoided(&self, server: usize) -> bool {
        let failed = self.state().failed.get(&server).copied();
        failed.is_some_and(|at| at.elapsed() < AVOID_FAILED_FOR)
    }

    /// Whether to search now for a holder that `server` has named.
    fn begins(&self, server: usize, holder: &str) -> bool {
        let mut state = self.state();
        let now = Instant::now();
        let own = state.peer_ids.get(&server).and_then(Option::as_deref);
        let begins = own != Some(holder) && now >= state.next_search;
        if begins {
            state.next_search = now + DISCOVERY_INTERVAL;
        }
        begins
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Searches in the background for the holder that executed a write, unless that is the server itself.
    pub(crate) fn follow(&self, from: usize, holder: Option<&str>) {
        let is_due = |holder: &&str| self.servers.len() > 1 && self.search.begins(from, holder);
        let Some(holder) = holder.filter(is_due).map(str::to_owned) else {
            return;
        };
        let client = self.clone();
        let search = move || {
            let client = client.with_timeouts(DISCOVERY_TIMEOUT, DISCOVERY_TIMEOUT);
            let others = (0..client.servers.len()).filter(|it| *it != from);
            let found = std::iter::once(from)
                .chain(others.filter(|it| !client.search.is_avoided(*it)))
                .find(|server| client.identify(*server).as_ref() == Some(&holder));
            if let Some(to) = found {
                client.at.switch(from, to);
            }
        };
        // Without a thread, the client stays where it is.
        drop(std::thread::Builder::new().spawn(search));
    }

    /// The peer id of a server that is a ready member of this fleet.
    fn identify(&self, server: usize) -> Option<String> {
        let response = self.get_once(server, Timing::default(), "/readyz").ok();
        let id = response.and_then(|response| header(response.headers(), SERVED_BY));
        self.search.state().peer_ids.insert(server, id.clone());
        id
    }
}
