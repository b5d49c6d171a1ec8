//! An update keeps the expiry of the values that it replaces, and a condition on an expiry holds when its write is applied.

use crdt::internal::{Action, IfExpiry, Manifest, WriteOp};
use crdt::{Change, Dot, Expiry, Op};

use super::{Check, Merging, Model, Verdict};

/// How far the times of two members may differ, in milliseconds.
const SKEW_MS: u64 = 250;

#[derive(Debug)]
pub(super) struct Lifetimes {
    /// Agreement orders every touch, so a proposal has seen those that its holder has.
    are_touches_ordered: bool,
    kept: u64,
    matched: u64,
}

impl Lifetimes {
    pub(super) fn new(are_touches_ordered: bool) -> Self {
        Self {
            are_touches_ordered,
            kept: 0,
            matched: 0,
        }
    }

    /// The expiries that an update may keep, and those that a condition may have found.
    fn allowed(
        &self,
        asked: &WriteOp,
        op: &Op,
        at: &Merging<'_>,
    ) -> Option<[Vec<Option<Expiry>>; 2]> {
        let expiry = |dot: &Dot| Some(at.before.alive.get(&op.key)?.get(dot)?.expiry);
        let end = |it: &Option<Expiry>| it.map_or(u64::MAX, Expiry::unix_ms);
        if at.local {
            let is_read = |dot: &&Dot| match &asked.seen {
                Some(seen) => seen.contains(dot),
                None => expiry(dot).is_some_and(|it| end(&it) > at.wall.0),
            };
            let row = at.before.row(&op.key);
            let read = row.iter().filter(is_read).filter_map(expiry);
            let winner = at.before.winner(&op.key, at.wall);
            let found = winner.as_ref().and_then(expiry).into_iter().collect();
            return Some([vec![read.max_by_key(end).flatten()], found]);
        }
        // A proposal was judged earlier, and a plain put may have replaced some of its values since.
        let found: Vec<_> = op.superseded.iter().map(expiry).collect::<Option<_>>()?;
        let have_expired = found.iter().all(|it| end(it) <= at.wall.0 + SKEW_MS);
        let kept = found.iter().copied().chain(have_expired.then_some(None));
        let kept = kept.collect();
        self.are_touches_ordered.then_some([kept, found])
    }

    fn check(&mut self, asked: &WriteOp, op: &Op, at: &Merging<'_>) -> Verdict {
        let Some([kept, found]) = self.allowed(asked, op, at) else {
            return Ok(());
        };
        let dot = at.block.dot();
        let key = &op.key;
        if let (Action::Update(_), Change::Put { expiry, .. }) = (&asked.action, &op.change) {
            self.kept += u64::from(expiry.is_some());
            if !kept.contains(expiry) {
                return Err(format!(
                    "{dot} updates {key} with the expiry {expiry:?}, expected one of {kept:?}"
                ));
            }
        }
        if let Some(IfExpiry(expiry)) = asked.if_expiry {
            self.matched += 1;
            if !found.contains(&expiry) {
                return Err(format!(
                    "{dot} requires the expiry {expiry:?} at {key}, but found {found:?}"
                ));
            }
        }
        Ok(())
    }
}

impl Check for Lifetimes {
    fn name(&self) -> &'static str {
        "expiries are kept"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let block = merging.block;
        let database = merging.database;
        let dot = block.dot();
        let first = model.blocks.get(&(database, Dot { seq: 1, ..dot }));
        let is_reissue = || first.and_then(Manifest::of).is_some();
        if model.blocks.contains_key(&(database, dot)) || is_reissue() {
            return Ok(());
        }
        for answer in block.answers() {
            let ops = answer.ops.iter();
            for op in ops.filter_map(|at| block.ops().get(*at as usize)) {
                let all = model.exact_ops(&answer.request).iter();
                // Several ops of a batch on one key combine.
                if let [asked] = all.filter(|it| it.key == op.key).collect::<Vec<_>>()[..] {
                    self.check(asked, op, merging)?;
                }
            }
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("expiries_kept", self.kept),
            ("expiries_matched", self.matched),
        ]
    }
}
