//! Watch events applied to a map reproduce the node's rows. A token is refused exactly when the log cannot resume from it,
//! and a watcher that missed changes gets a reset.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, Key, Prefix, WallTime};
use kvdb_proto::watch::{WatchChange, WatchEvent};

use super::{Check, Copy, Model, Verdict};
use crate::observe::{NodeId, Observation, Watched};

#[derive(Debug, Default)]
pub(super) struct Watching {
    watchers: BTreeMap<usize, Watcher>,
    /// How often each node's disk has lost batches.
    losses: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Default)]
struct Watcher {
    /// A revision up to which it has received every change.
    position: u64,
    /// The revision at which its map was compared.
    compared: Option<u64>,
    /// The keys of its events since then.
    notified: BTreeSet<Key>,
    /// The losses of its node's disk when it last listed.
    losses: u64,
}

impl Check for Watching {
    fn name(&self) -> &'static str {
        "watchers miss nothing"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        if let Observation::Ended {
            node, lost: 1.., ..
        } = seen
        {
            *self.losses.entry(*node).or_default() += 1;
        }
        let Observation::Watch {
            watcher,
            node,
            database,
            prefix,
            what,
        } = seen
        else {
            return Ok(());
        };
        let copy = model.copy(*node, *database);
        let losses = self.losses.get(node).copied().unwrap_or(0);
        let Watcher {
            position,
            compared,
            notified,
            losses: before,
        } = self.watchers.entry(*watcher).or_default();
        // After a loss, a token may rightly be refused, but the watcher expected still miss nothing.
        let lost = *before != losses;
        let fail = |what: String| Err(format!("watcher {watcher} of n{node} {what}"));
        match what {
            Watched::Listed { map, at, wall } => {
                *position = *at;
                *compared = None;
                *before = losses;
                listed(map, prefix, copy, *wall).or_else(fail)
            }
            Watched::Resumed(token) => {
                let revision = token.revision();
                let dot = token.dot();
                *position = revision;
                *compared = None;
                if can_resume(copy, revision, dot) {
                    Ok(())
                } else {
                    fail(format!("resumes from {token}, which is not in the log"))
                }
            }
            Watched::TooOld(token) => {
                let revision = token.revision();
                let dot = token.dot();
                let valid =
                    !lost && can_resume(copy, revision, dot) && copy.switched_at() <= revision;
                if valid {
                    fail(format!(
                        "cannot resume from {token}, although all later history is retained"
                    ))
                } else {
                    Ok(())
                }
            }
            Watched::Ready(event, wall) => ready(*position, event, copy, *wall).or_else(fail),
            Watched::Event(event) => {
                *position = event
                    .token
                    .map_or(*position, |token| token.revision().max(*position));
                match &event.change {
                    WatchChange::Put(put) => drop(notified.insert(put.key.clone())),
                    WatchChange::Deleted(key) => drop(notified.insert(key.clone())),
                    WatchChange::Listed | WatchChange::Reset => *compared = None,
                }
                Ok(())
            }
            Watched::CaughtUp { .. } if *compared == Some(copy.revision()) => Ok(()),
            Watched::CaughtUp { map } => {
                let notified = std::mem::take(notified);
                // Only keys that were merged or reported since the last comparison can differ.
                let keys: BTreeSet<Key> = match compared
                    .replace(copy.revision())
                    .filter(|since| copy.switched_at() <= *since)
                {
                    None => map.keys().chain(copy.alive.keys()).cloned().collect(),
                    Some(since) => notified
                        .into_iter()
                        .chain(written(model, *database, copy, since))
                        .collect(),
                };
                caught_up(
                    *position,
                    map,
                    keys.iter().filter(|key| prefix.covers(key)),
                    copy,
                )
                .or_else(fail)
            }
        }
    }
}

/// A listing has the winner of each live key.
fn listed(map: &BTreeMap<Key, Dot>, prefix: &Prefix, copy: &Copy, wall: WallTime) -> Verdict {
    let expected = copy.alive.keys().filter(|key| prefix.covers(key));
    let expected: BTreeMap<Key, Dot> = expected
        .filter_map(|key| Some((key.clone(), copy.winner(key, wall)?)))
        .collect();
    if *map == expected {
        Ok(())
    } else {
        Err(format!(
            "receives a listing of {} keys, expected {}",
            map.len(),
            expected.len()
        ))
    }
}

/// An event carries the key's current winner. A reset requires a gap in the history.
fn ready(position: u64, event: &WatchEvent, copy: &Copy, wall: WallTime) -> Verdict {
    let (key, reported) = match &event.change {
        WatchChange::Reset if copy.switched_at() > position || copy.floor > position => {
            return Ok(());
        }
        WatchChange::Reset => {
            return Err(format!(
                "is reset at {position}, although all later history is retained"
            ));
        }
        WatchChange::Listed => return Ok(()),
        WatchChange::Put(put) => (&put.key, Some(put.dot)),
        WatchChange::Deleted(key) => (key, None),
    };
    let expected = copy.winner(key, wall);
    if reported == expected {
        Ok(())
    } else {
        Err(format!(
            "receives {reported:?} at {key}, but a read returns {expected:?}"
        ))
    }
}

/// With no events pending, the map equals the rows, apart from values with an expiry, whose events may be late.
fn caught_up<'a>(
    position: u64,
    map: &BTreeMap<Key, Dot>,
    keys: impl Iterator<Item = &'a Key>,
    copy: &Copy,
) -> Verdict {
    if copy.switched_at() > position {
        return Err(format!(
            "misses the snapshot switch at revision {}; its position is {position}",
            copy.switched_at()
        ));
    }
    for key in keys {
        let puts = copy.alive.get(key);
        if puts.is_some_and(|puts| puts.values().any(|put| put.expiry.is_some())) {
            continue;
        }
        let has = map.get(key).copied();
        let expected = copy.winner(key, WallTime(0));
        if has != expected {
            return Err(format!(
                "has {has:?} at {key} with no events pending, expected {expected:?}"
            ));
        }
    }
    Ok(())
}

/// The keys written after this revision.
fn written(
    model: &Model,
    database: DatabaseId,
    copy: &Copy,
    since: u64,
) -> impl Iterator<Item = Key> {
    let dots = copy
        .log
        .iter()
        .skip(usize::try_from(since).unwrap_or(usize::MAX))
        .flatten();
    let blocks = dots.filter_map(move |dot| model.blocks.get(&(database, *dot)));
    blocks.flat_map(|block| block.ops().iter().map(|op| op.key.clone()))
}

/// Whether the log has the token's block or, for a token without one, is complete.
fn can_resume(copy: &Copy, revision: u64, dot: Option<Dot>) -> bool {
    match dot {
        None => copy.floor == 0,
        Some(_) => {
            let at = usize::try_from(revision.saturating_sub(1)).ok();
            revision > copy.floor && at.and_then(|at| copy.log.get(at)).copied().flatten() == dot
        }
    }
}
