//! A database's idle watchers, indexed by scope, so that a commit costs nothing for those that it does not affect.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Changes, Key};

use super::{Position, Recent, WatchToken, Watcher};
use crate::purge::Selection;

/// Identifies a parked watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ParkingId(u64);

#[derive(Debug)]
struct Parked<W> {
    scope: Selection,
    phase: Phase<W>,
}

#[derive(Debug)]
enum Phase<W> {
    Asleep(W),
    /// No commit up to this position affected the watcher.
    Woken(Position),
}

/// Watchers that have nothing to report, each with a waker `W`. Every commit must be passed to this index before it is passed to
/// [`Recent`].
#[derive(Debug)]
pub struct Idle<W> {
    parked: BTreeMap<ParkingId, Parked<W>>,
    /// The sleeping watchers by [`path`].
    by_path: BTreeMap<String, BTreeSet<ParkingId>>,
    /// The sleeping watchers that a shortened lifetime or a losing sibling may affect.
    by_minor_change: BTreeSet<ParkingId>,
    issued: u64,
}

impl<W> Default for Idle<W> {
    fn default() -> Self {
        Self {
            parked: BTreeMap::new(),
            by_path: BTreeMap::new(),
            by_minor_change: BTreeSet::new(),
            issued: 0,
        }
    }
}

/// A key, or a prefix with a trailing slash.
fn path(scope: &Selection) -> String {
    match scope {
        Selection::Key(key) => key.as_str().to_owned(),
        Selection::Prefix(prefix) => format!("{}/", prefix.as_str().trim_end_matches('/')),
    }
}

/// The paths of all scopes that cover a key.
fn paths(key: &Key) -> impl Iterator<Item = &str> {
    let text = key.as_str();
    let prefixes = text
        .match_indices('/')
        .filter_map(|(at, _)| text.get(..=at));
    prefixes.chain([text])
}

impl<W> Idle<W> {
    /// Parks a watcher, unless [`Watcher::look`] finds changes.
    pub fn park(&mut self, watcher: &mut Watcher, recent: &Recent, waker: W) -> Option<ParkingId> {
        if watcher.look(recent) {
            return None;
        }
        self.issued += 1;
        let id = ParkingId(self.issued);
        let scope = watcher.scope().clone();
        self.by_path.entry(path(&scope)).or_default().insert(id);
        if watcher.awaits_minor_change() {
            self.by_minor_change.insert(id);
        }
        let phase = Phase::Asleep(waker);
        self.parked.insert(id, Parked { scope, phase });
        Some(id)
    }

    /// Moves a parked watcher past the commits that did not affect it.
    pub fn catch_up(&self, id: ParkingId, watcher: &mut Watcher, recent: &Recent) {
        if let Some(to) = self.unaffected(id, recent) {
            watcher.skip_to(to);
        }
    }

    /// The token that the watcher would have after [`Self::catch_up`].
    pub fn token(&self, id: ParkingId, watcher: &Watcher, recent: &Recent) -> Option<WatchToken> {
        watcher.token_at(self.unaffected(id, recent)?)
    }

    /// Forgets a parked watcher.
    pub fn remove(&mut self, id: ParkingId) {
        if let Some(parked) = self.parked.remove(&id) {
            self.unindex(id, &path(&parked.scope));
        }
    }

    /// Returns the wakers of the watchers that a commit up to `revision` affects.
    pub fn commit(&mut self, recent: &Recent, revision: u64, changes: Option<&Changes>) -> Vec<W> {
        let before = recent.latest().revision;
        if self.by_path.is_empty() || revision <= before {
            return Vec::new();
        }
        let Some(changes) =
            changes.filter(|changes| (changes.from, changes.to) == (before, revision))
        else {
            return self.wake_all(recent);
        };
        let mut affected = BTreeSet::new();
        for key in &changes.keys {
            if key.is_reserved() {
                affected.append(&mut self.by_minor_change);
            } else {
                let ids = paths(key).filter_map(|path| self.by_path.remove(path));
                affected.extend(ids.flatten());
            }
        }
        self.wake(affected, recent)
    }

    /// Returns all wakers, before a reset or a close.
    pub fn wake_all(&mut self, recent: &Recent) -> Vec<W> {
        let asleep = std::mem::take(&mut self.by_path).into_values().flatten();
        self.wake(asleep.collect(), recent)
    }

    fn wake(&mut self, asleep: BTreeSet<ParkingId>, recent: &Recent) -> Vec<W> {
        let wake = |id| {
            let parked = self.parked.get_mut(&id)?;
            let path = path(&parked.scope);
            let phase = std::mem::replace(&mut parked.phase, Phase::Woken(recent.latest()));
            self.unindex(id, &path);
            match phase {
                Phase::Asleep(waker) => Some(waker),
                Phase::Woken(_) => None,
            }
        };
        asleep.into_iter().filter_map(wake).collect()
    }

    fn unaffected(&self, id: ParkingId, recent: &Recent) -> Option<Position> {
        Some(match self.parked.get(&id)?.phase {
            Phase::Asleep(_) => recent.latest(),
            Phase::Woken(position) => position,
        })
    }

    fn unindex(&mut self, id: ParkingId, path: &str) {
        self.by_minor_change.remove(&id);
        if let Some(ids) = self.by_path.get_mut(path) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_path.remove(path);
            }
        }
    }
}
