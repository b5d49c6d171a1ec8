//! Cleanup deletes exactly the values past their grace period, and discards only the oldest request outcomes, never early.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Dot, Key, RequestId, Stamp, WallTime, WriteSet};
use kvdb_proto::limits::{EXPIRY_PATIENCE, UPKEEP_KEYS};

use super::{Check, Copy, Model, Verdict};
use crate::ids::CopyId;
use crate::observe::{NodeId, Observation};

/// Cleanup may discard the request outcomes before `cutoff`, and those beyond `count`.
#[derive(Debug, Clone, Copy)]
struct RetentionLimit {
    cutoff: Stamp,
    count: u64,
}

#[derive(Debug)]
pub(super) struct Retention {
    grace_ms: u64,
    /// The most lenient retention so far: the latest cutoff stamp, and the lowest count to keep.
    keep: BTreeMap<CopyId, RetentionLimit>,
    forgotten: u64,
}

impl Retention {
    pub(super) fn new(grace_ms: u64) -> Self {
        Self {
            grace_ms,
            keep: BTreeMap::new(),
            forgotten: 0,
        }
    }

    fn expired(&self, copy: &Copy, now: WallTime, periods: u64) -> BTreeSet<(Key, Dot)> {
        let until = now.0.saturating_sub(self.grace_ms * periods);
        let puts = copy
            .alive
            .iter()
            .flat_map(|(key, puts)| puts.iter().map(move |(dot, put)| (key, *dot, put)));
        let gone =
            puts.filter(|(.., put)| put.expiry.is_some_and(|expiry| expiry.unix_ms() <= until));
        gone.map(|(key, dot, _)| (key.clone(), dot)).collect()
    }
}

impl Check for Retention {
    fn name(&self) -> &'static str {
        "retention"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        let Observation::Tidies {
            node,
            database,
            ops,
            now,
            mine,
            keep,
        } = seen
        else {
            return Ok(());
        };
        let (cutoff, count) = *keep;
        let limit = self
            .keep
            .entry(CopyId::new(*node, *database))
            .or_insert(RetentionLimit { cutoff, count });
        limit.cutoff = limit.cutoff.max(cutoff);
        limit.count = limit.count.min(count);
        let copy = model.copy(*node, *database);
        let due = self.expired(
            copy,
            *now,
            if *mine { 1 } else { u64::from(EXPIRY_PATIENCE) },
        );
        let seen = |op: &crdt::LocalOp| {
            op.terms
                .as_ref()
                .and_then(|terms| terms.seen.clone())
                .unwrap_or_default()
        };
        let named: BTreeSet<(Key, Dot)> = ops
            .iter()
            .flat_map(|op| seen(op).into_iter().map(|dot| (op.key.clone(), dot)))
            .collect();
        if let Some((key, dot)) = named.difference(&due).next() {
            return Err(format!(
                "n{node} is about to expire {dot} at {key}, which it may not do at {} ms",
                now.0
            ));
        }
        match due.difference(&named).next() {
            Some((key, dot)) if ops.len() < UPKEEP_KEYS => Err(format!(
                "n{node} does not delete the expired sibling {dot} at {key}"
            )),
            _ => Ok(()),
        }
    }

    fn trimming(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        // A record that an abandoned snapshot left is replaced, not discarded, when its block arrives.
        let replaced =
            |request: &RequestId| set.requests.iter().any(|(written, _)| written == request);
        let forgotten: BTreeMap<RequestId, Stamp> = set
            .forgotten
            .iter()
            .copied()
            .filter(|(request, _)| !replaced(request))
            .collect();
        let Some(last) = forgotten.values().max().copied() else {
            return Ok(());
        };
        let copy = model.copy(node, set.database);
        let RetentionLimit { cutoff, count } = self
            .keep
            .get(&CopyId::new(node, set.database))
            .copied()
            .unwrap_or(RetentionLimit {
                cutoff: Stamp(0),
                count: u64::MAX,
            });
        self.forgotten += forgotten.len() as u64;
        let stamp = |dot: &Dot| {
            model
                .blocks
                .get(&(set.database, *dot))
                .map_or(Stamp(0), crdt::Block::stamp)
        };
        // Cleanup chose its victims before the blocks of this turn arrived.
        let new: BTreeSet<Dot> = set.blocks.iter().map(|(_, block)| block.dot()).collect();
        let sure = |request: &RequestId, dot: &Dot| {
            !forgotten.contains_key(request) && !copy.unsure.contains(request) && !new.contains(dot)
        };
        let mut kept = copy
            .answers
            .iter()
            .filter(|(request, dot)| sure(request, dot));
        if let Some((request, dot)) = kept.find(|(_, dot)| stamp(dot) < last) {
            return Err(format!(
                "n{node} discards a request stamped {last:?} before {request:?} of {dot}, which is older"
            ));
        }
        let left = set.meta.requests;
        if last >= cutoff && left < count {
            return Err(format!(
                "n{node} discards a request stamped {last:?} too early, with {left} left"
            ));
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("requests_forgotten", self.forgotten)]
    }
}
