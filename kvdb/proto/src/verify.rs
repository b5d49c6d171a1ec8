//! Replica verification: recomputes derived state from values and blocks, and reports mismatches.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{
    Block, DatabaseId, Digest, Dot, Heads, Key, KeyRange, LogEntry, Order, Projection, ReplicaId,
    ReplicaState, Row, Verifier, View,
};

use crate::limits::{MAX_DAMAGES, VERIFY_BATCH_BLOCKS, VERIFY_BATCH_BYTES};

/// Keys or log entries between two reports of progress.
const PROGRESS_STEP: u64 = 256;

/// The result of verifying a replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verified {
    /// Number of keys with a live value.
    pub keys: u64,
    /// Number of values.
    pub siblings: u64,
    /// Number of retained blocks.
    pub blocks: u64,
    /// The first 1,000 problems found.
    pub damages: Vec<Damage>,
    /// Number of additional problems.
    pub more: u64,
}

impl Verified {
    /// Whether no corruption was found.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.damages.is_empty()
    }

    fn unreadable(&mut self, part: &'static str, error: &dyn std::error::Error) {
        let cause = error.to_string();
        self.damage(Damage::Unreadable { part, cause });
    }

    fn block(&mut self, dot: Dot, what: impl Into<String>) {
        let what = what.into();
        self.damage(Damage::Block { dot, what });
    }

    fn head(&mut self, dot: Dot, what: &'static str) {
        self.damage(Damage::Head { dot, what });
    }

    fn damage(&mut self, damage: Damage) {
        if self.damages.len() < MAX_DAMAGES {
            self.damages.push(damage);
        } else {
            self.more += 1;
        }
    }
}

/// An inconsistency found by verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// A value does not match its checksum.
    #[error("the value of {dot} at {key} does not have its check")]
    Value {
        /// The key.
        key: Key,
        /// The sibling.
        dot: Dot,
    },
    /// A value is missing.
    #[error("the value of {dot} at {key} is missing")]
    NoValue {
        /// The key.
        key: Key,
        /// The sibling.
        dot: Dot,
    },
    /// A sibling's dot is not in the version vector.
    #[error("{dot} at {key} is of a block that is not merged")]
    NotMerged {
        /// The key.
        key: Key,
        /// The sibling.
        dot: Dot,
    },
    /// The stored digest does not match the rows.
    #[error("the digest of the rows is {found}, but {kept} is kept")]
    Digest {
        /// Computed from the values.
        found: Digest,
        /// The stored digest.
        kept: Digest,
    },
    /// The stored key count does not match the rows.
    #[error("there are {found} keys, but {kept} are counted")]
    Keys {
        /// The actual count.
        found: u64,
        /// The stored count.
        kept: u64,
    },
    /// A block is invalid or missing.
    #[error("the block {dot}: {what}")]
    Block {
        /// The block's dot.
        dot: Dot,
        /// What is wrong with it.
        what: String,
    },
    /// A head is inconsistent with the stored blocks.
    #[error("the head {dot}: {what}")]
    Head {
        /// The block's dot.
        dot: Dot,
        /// What is wrong with it.
        what: &'static str,
    },
    /// A replica id does not match its writer's key.
    #[error("the writer {0} is not who it says")]
    Author(ReplicaId),
    /// A record is unreadable; the rest of that part was not checked.
    #[error("{part} cannot be read further: {cause}")]
    Unreadable {
        /// For example the state, the rows or the log.
        part: &'static str,
        /// The store's error message, which identifies the record.
        cause: String,
    },
}

/// Verifies a whole database from one view, in bounded memory.
pub fn verify<V: View>(view: &V, database: &DatabaseId, verifier: &mut dyn Verifier) -> Verified {
    check(view, database, verifier, &mut |_, _| {})
}

pub(crate) mod internal {
    use super::{DatabaseId, Verified, Verifier, View};

    /// As [`super::verify`]. `progress` receives the number of keys and log entries that were checked, and their total.
    pub fn verify_reporting<V: View>(
        view: &V,
        database: &DatabaseId,
        verifier: &mut dyn Verifier,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Verified {
        super::check(view, database, verifier, progress)
    }
}

fn check<V: View>(
    view: &V,
    database: &DatabaseId,
    verifier: &mut dyn Verifier,
    progress: &mut dyn FnMut(u64, u64),
) -> Verified {
    let mut found = Verified::default();
    let state = match view.state() {
        Ok(state) => state,
        Err(error) => {
            found.unreadable("the state", &error);
            return found;
        }
    };
    for (replica, entry) in &state.vv {
        if entry.author.replica(database) != *replica {
            found.damage(Damage::Author(*replica));
        }
    }
    let entries = state.meta.revision.saturating_sub(state.meta.log_floor);
    let mut done = 0_u64;
    let total = state.meta.keys.saturating_add(entries);
    let mut advance = || {
        if done.is_multiple_of(PROGRESS_STEP) {
            progress(done.min(total), total);
        }
        done += 1;
    };
    if let Err(error) = rows(view, &state, &mut found, &mut advance) {
        found.unreadable("the rows", &error);
    }
    let mut history = History {
        state: &state,
        verifier,
        next: BTreeMap::new(),
        ends: BTreeSet::new(),
        batch: Vec::new(),
        bytes: 0,
    };
    match history.read(view, &mut found, &mut advance) {
        Ok(()) => history.end(&mut found),
        Err(error) => found.unreadable("the log", &error),
    }
    found
}

fn is_merged(state: &ReplicaState, dot: &Dot) -> bool {
    let entry = state.vv.get(&dot.replica);
    entry.is_some_and(|entry| entry.seq >= dot.seq)
}

fn rows<V: View>(
    view: &V,
    state: &ReplicaState,
    verified: &mut Verified,
    advance: &mut dyn FnMut(),
) -> Result<(), V::Error> {
    let mut digest = Digest::default();
    for found in view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows) {
        let (key, row) = found?;
        advance();
        verified.keys += u64::from(!key.is_reserved());
        self::row(view, state, &key, &row, &mut digest, verified)?;
    }
    if digest != state.meta.digest {
        verified.damage(Damage::Digest {
            found: digest,
            kept: state.meta.digest,
        });
    }
    if verified.keys != state.meta.keys {
        verified.damage(Damage::Keys {
            found: verified.keys,
            kept: state.meta.keys,
        });
    }
    Ok(())
}

fn row<V: View>(
    view: &V,
    state: &ReplicaState,
    key: &Key,
    row: &Row,
    digest: &mut Digest,
    verified: &mut Verified,
) -> Result<(), V::Error> {
    for sibling in row.siblings() {
        let dot = sibling.dot;
        verified.siblings += u64::from(!key.is_reserved());
        if !is_merged(state, &dot) {
            verified.damage(Damage::NotMerged {
                key: key.clone(),
                dot,
            });
        }
        let value = match &sibling.value {
            Some(value) => Some(value.clone()),
            None => view.value(key, &dot)?,
        };
        let Some(value) = value else {
            verified.damage(Damage::NoValue {
                key: key.clone(),
                dot,
            });
            continue;
        };
        let check = crdt::row::check(key, &dot, sibling.stamp, sibling.expiry, &value);
        digest.add(check);
        if check != sibling.check || value.len() as u64 != u64::from(sibling.len) {
            verified.damage(Damage::Value {
                key: key.clone(),
                dot,
            });
        }
    }
    Ok(())
}

/// A block that waits for its batch to be verified, with the log entry that names it.
struct UnverifiedBlock {
    entry: LogEntry,
    hash: crdt::BlockHash,
    bytes: Bytes,
}

/// Verifies the retained blocks in log order.
struct History<'a> {
    state: &'a ReplicaState,
    verifier: &'a mut dyn Verifier,
    /// For each writer, the last `seq` found above its floor.
    next: BTreeMap<ReplicaId, u64>,
    /// The blocks read so far that no later block has as a parent. At the end, each must be a head.
    ends: BTreeSet<Dot>,
    batch: Vec<UnverifiedBlock>,
    bytes: usize,
}

impl History<'_> {
    fn read<V: View>(
        &mut self,
        view: &V,
        verified: &mut Verified,
        advance: &mut dyn FnMut(),
    ) -> Result<(), V::Error> {
        for entry in view.log(self.state.meta.log_floor + 1) {
            let entry = entry?;
            advance();
            if !entry.names_block() {
                // A snapshot was applied here. It may have replaced the children of earlier blocks, so those need not be heads.
                self.judge(view, verified)?;
                self.ends.clear();
                continue;
            }
            match view.block(&entry.dot)? {
                Some(block) => {
                    verified.blocks += 1;
                    self.bytes += block.bytes.len();
                    self.batch.push(UnverifiedBlock {
                        entry,
                        hash: block.hash,
                        bytes: block.bytes,
                    });
                }
                // A catch-up has raised the floor, so the store no longer keeps the block's large values.
                None if self.state.floors.covers(&entry.dot) => {}
                None => verified.block(entry.dot, "it is missing"),
            }
            if self.batch.len() >= VERIFY_BATCH_BLOCKS || self.bytes >= VERIFY_BATCH_BYTES {
                self.judge(view, verified)?;
            }
        }
        self.judge(view, verified)
    }

    fn judge<V: View>(&mut self, view: &V, verified: &mut Verified) -> Result<(), V::Error> {
        self.bytes = 0;
        let mut batch = std::mem::take(&mut self.batch);
        let bytes: Vec<_> = batch
            .iter_mut()
            .map(|it| std::mem::take(&mut it.bytes))
            .collect();
        for (UnverifiedBlock { entry, hash, .. }, verdict) in batch
            .into_iter()
            .zip(Block::verify_all(bytes, self.verifier))
        {
            let dot = entry.dot;
            let block = match verdict {
                Ok(block) => block,
                Err(error) => {
                    verified.block(dot, error.to_string());
                    continue;
                }
            };
            if block.hash() != hash || block.dot() != dot {
                verified.block(dot, "another block is kept in its place");
                continue;
            }
            self.place(&block, verified);
            self.parents(view, &block, verified)?;
        }
        Ok(())
    }

    /// Checks that a block above its writer's floor directly follows that writer's previous block, and is in the version vector.
    fn place(&mut self, block: &Block, verified: &mut Verified) {
        let dot = block.dot();
        let floor = self.state.floors.get(&dot.replica);
        if dot.seq <= floor {
            return;
        }
        let last = self.next.insert(dot.replica, dot.seq).unwrap_or(floor);
        if last + 1 != dot.seq {
            let what = format!("it follows {last} in the log");
            verified.block(dot, what);
        }
        if !is_merged(self.state, &dot) {
            verified.block(dot, "it does not count as merged");
        }
    }

    fn parents<V: View>(
        &mut self,
        view: &V,
        block: &Block,
        verified: &mut Verified,
    ) -> Result<(), V::Error> {
        let Dot { replica, seq } = block.dot();
        // A block always builds on its writer's previous block, even if it does not list it as a parent.
        self.ends.remove(&Dot {
            replica,
            seq: seq - 1,
        });
        self.ends.insert(block.dot());
        for parent in block.parents() {
            self.ends.remove(&parent.dot);
            if self.state.heads.get(&parent.dot).is_some() {
                verified.head(parent.dot, "a kept block has it as a parent");
            }
            if view
                .block_hash(&parent.dot)?
                .is_some_and(|kept| kept != parent.hash)
            {
                let what = format!("its parent {} is another block here", parent.dot);
                verified.block(block.dot(), what);
            }
        }
        let head = self.state.heads.get(&block.dot());
        if head.is_some_and(|head| head.hash != block.hash() || head.stamp != block.stamp()) {
            verified.head(block.dot(), "the block of its name is another one");
        }
        Ok(())
    }

    /// Checks that the log had every merged block above the floors, and that the heads match the blocks.
    fn end(&self, verified: &mut Verified) {
        for (replica, entry) in &self.state.vv {
            let last = self
                .next
                .get(replica)
                .copied()
                .unwrap_or_else(|| self.state.floors.get(replica));
            if last < entry.seq {
                let dot = Dot {
                    replica: *replica,
                    seq: last + 1,
                };
                verified.block(dot, "it counts as merged, but is not in the log");
            }
        }
        // A missing or corrupt block has unknown parents, which would look like missing heads, so skip that check.
        let whole = !verified
            .damages
            .iter()
            .any(|damage| matches!(damage, Damage::Block { .. }));
        for dot in self
            .ends
            .iter()
            .filter(|dot| whole && self.state.heads.get(dot).is_none())
        {
            verified.head(*dot, "it is missing, though no kept block builds on it");
        }
        let heads: &Heads = &self.state.heads;
        for (dot, _) in heads.iter().filter(|(dot, _)| !is_merged(self.state, dot)) {
            verified.head(*dot, "it does not count as merged");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damages_are_named_up_to_a_limit_and_counted_beyond_it() {
        let mut verified = Verified::default();
        let damage = Damage::Digest {
            found: Digest(1),
            kept: Digest(2),
        };
        for _ in 0..MAX_DAMAGES {
            verified.damage(damage.clone());
        }
        assert_eq!((verified.damages.len(), verified.more), (MAX_DAMAGES, 0));
        verified.damage(damage);
        assert_eq!((verified.damages.len(), verified.more), (MAX_DAMAGES, 1));
    }
}
