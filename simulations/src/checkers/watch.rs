//! Watch events applied to a map reproduce the node's rows. A token is refused exactly when the log cannot resume from it,
//! and a watcher that missed changes gets a reset.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, Key, WallTime};
use kvdb_proto::watch::{WatchChange, WatchEvent};

use super::{Check, Copy, Model, Verdict};
use crate::observe::{NodeId, Observation, Watched};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Watching {
    watchers: BTreeMap<usize, Known>,
    /// How often each node's disk has lost something.
    losses: BTreeMap<NodeId, u64>,
}

/// What is known of one watcher.
#[derive(Debug, Default)]
struct Known {
    /// The revision up to which it has been told everything, at least.
    told: u64,
    /// The revision at which its map was compared.
    compared: Option<u64>,
    /// The keys that it was told of since.
    heard: BTreeSet<Key>,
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
        let Known {
            told,
            compared,
            heard,
            losses: before,
        } = self.watchers.entry(*watcher).or_default();
        // Whether a token is good then depends on what was lost; that nothing is missed holds all the same.
        let lost = *before != losses;
        let said = |what: String| Err(format!("watcher {watcher} of n{node} {what}"));
        match what {
            Watched::Listed { map, at, wall } => {
                (*told, *compared, *before) = (*at, None, losses);
                let must = copy.alive.keys().filter(|key| prefix.covers(key));
                let must: BTreeMap<Key, Dot> = must
                    .filter_map(|key| Some((key.clone(), copy.winner(key, *wall)?)))
                    .collect();
                if **map == must {
                    Ok(())
                } else {
                    said(format!(
                        "receives a listing of {} keys, expected {}",
                        map.len(),
                        must.len()
                    ))
                }
            }
            Watched::Resumed(token) => {
                let (revision, dot) = (token.revision(), token.dot());
                (*told, *compared) = (revision, None);
                if has(copy, revision, dot) {
                    Ok(())
                } else {
                    said(format!("resumes from {token}, which is not in the log"))
                }
            }
            Watched::TooOld(token) => {
                let (revision, dot) = (token.revision(), token.dot());
                let good = !lost && has(copy, revision, dot) && copy.switched_at() <= revision;
                if good {
                    said(format!(
                        "cannot resume from {token}, although all later history is retained"
                    ))
                } else {
                    Ok(())
                }
            }
            Watched::Ready(event, wall) => ready(*told, event, copy, *wall).or_else(said),
            Watched::Event(event) => {
                *told = event
                    .token
                    .map_or(*told, |token| token.revision().max(*told));
                match &event.change {
                    WatchChange::Put(put) => drop(heard.insert(put.key.clone())),
                    WatchChange::Deleted(key) => drop(heard.insert(key.clone())),
                    WatchChange::Listed | WatchChange::Reset => *compared = None,
                }
                Ok(())
            }
            Watched::CaughtUp { .. } if *compared == Some(copy.revision()) => Ok(()),
            Watched::CaughtUp { map } => {
                let heard = std::mem::take(heard);
                // What was the same at the last comparison is so still, but for what was merged or told since.
                let keys: BTreeSet<Key> = match compared
                    .replace(copy.revision())
                    .filter(|since| copy.switched_at() <= *since)
                {
                    None => map.keys().chain(copy.alive.keys()).cloned().collect(),
                    Some(since) => heard
                        .into_iter()
                        .chain(written(model, *database, copy, since))
                        .collect(),
                };
                caught_up(
                    *told,
                    map,
                    keys.iter().filter(|key| prefix.covers(key)),
                    copy,
                )
                .or_else(said)
            }
        }
    }
}

/// An event tells of the key as it is at that moment; a reset that something cannot be told.
fn ready(told: u64, event: &WatchEvent, copy: &Copy, wall: WallTime) -> Verdict {
    let (key, says) = match &event.change {
        WatchChange::Reset if copy.switched_at() > told || copy.floor > told => return Ok(()),
        WatchChange::Reset => {
            return Err(format!(
                "is reset at {told}, although all later history is retained"
            ));
        }
        WatchChange::Listed => return Ok(()),
        WatchChange::Put(put) => (&put.key, Some(put.dot)),
        WatchChange::Deleted(key) => (key, None),
    };
    let must = copy.winner(key, wall);
    if says == must {
        Ok(())
    } else {
        Err(format!(
            "receives {says:?} at {key}, but a read returns {must:?}"
        ))
    }
}

/// Nothing is left to tell: what was told is what is there. What has expired is told only with its tombstone.
fn caught_up<'a>(
    told: u64,
    map: &BTreeMap<Key, Dot>,
    keys: impl Iterator<Item = &'a Key>,
    copy: &Copy,
) -> Verdict {
    if copy.switched_at() > told {
        return Err(format!(
            "misses the snapshot switch at revision {}; its position is {told}",
            copy.switched_at()
        ));
    }
    for key in keys {
        let puts = copy.alive.get(key);
        if puts.is_some_and(|puts| puts.values().any(|put| put.expiry.is_some())) {
            continue;
        }
        let (has, must) = (map.get(key).copied(), copy.winner(key, WallTime(0)));
        if has != must {
            return Err(format!(
                "has {has:?} at {key} with no events pending, expected {must:?}"
            ));
        }
    }
    Ok(())
}

/// The keys that a copy's blocks name that were merged after this revision.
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

/// Whether the log has the token's block, or all from the beginning on.
fn has(copy: &Copy, revision: u64, dot: Option<Dot>) -> bool {
    match dot {
        None => copy.floor == 0,
        Some(_) => {
            let at = usize::try_from(revision.saturating_sub(1)).ok();
            revision > copy.floor && at.and_then(|at| copy.log.get(at)).copied().flatten() == dot
        }
    }
}
