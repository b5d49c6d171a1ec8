//! Finds the copies of purged values that arrive after the horizon.
//!
//! **The rule.** A *late copy* was written before this node accepted the horizon, is merged afterwards, and takes no effect: it is
//! a surplus attempt, a put that a holder removes as overwritten, or a lost proposal. Once no row has it any more, the node that
//! found it extends the horizon to its own heads, so that every node erases again.
//!
//! Ordinary writes that race with a purge are no late copies. They would otherwise extend the horizon for as long as clients write.

use std::collections::{BTreeSet, VecDeque};

use crdt::internal::{Role, has_outbid_proposal, is_lost_proposal};
use crdt::limits::MAX_CLOCK_DRIFT_MS;
use crdt::{Block, Change, Clock, Dot, ReplicaId, Stamp, View, WallTime};

use super::{Request, Target};
use crate::PeerId;
use crate::identity::peer_of;

/// A holder removes a value in the commit that merges it, so at most this many log entries later.
const REMOVED_WITHIN_BLOCKS: u64 = 4_096;
/// Bounds [`LateSearch::recent_writers`].
const MAX_RECENT_WRITERS: usize = 4_096;

/// The result of a [`LateSearch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Late {
    /// No late copy has arrived.
    None,
    /// A lost proposal awaits the one that replaces it. Erasing would leave it in its row.
    Unsettled,
    /// This request covers the late copies and their removal.
    Found(Request),
}

/// Follows the log beyond what an erasure discards.
#[derive(Debug, Default)]
pub struct LateSearch {
    /// No block that was written before the horizon was accepted has a higher stamp. Set by the first run.
    pub(super) until: Option<Stamp>,
    /// The local copy whose log this follows.
    copy: Option<u64>,
    /// The last revision searched.
    revision: u64,
    /// Writers whose stamps have passed `until` for good. Their blocks need not be read.
    recent_writers: BTreeSet<ReplicaId>,
    has_found: bool,
}

impl LateSearch {
    /// Starts after the target, unless the search follows this copy already.
    pub(super) fn follow(&mut self, target: Target) {
        if self.copy.replace(target.copy) != Some(target.copy) {
            (self.revision, self.has_found) = (target.through, false);
            self.recent_writers.clear();
        }
    }

    /// Searches the blocks merged since the last run. `holder` is this node's id if it is a member of a fleet.
    ///
    /// # Errors
    /// The view cannot be read. The next run searches the same blocks.
    pub fn run<V: View>(
        &mut self,
        request: &Request,
        view: &V,
        holder: Option<PeerId>,
        now: WallTime,
    ) -> Result<Late, V::Error> {
        let until = match self.until {
            Some(until) => until,
            None => Clock::resume(view.state()?.meta.clock).tick(now),
        };
        self.until = Some(until);
        self.has_found = self.has_found || self.search_log(view, until, holder)?;
        if has_outbid_proposal(request.database, until, view)? {
            return Ok(Late::Unsettled);
        }
        if !self.has_found {
            return Ok(Late::None);
        }
        let (name, heads) = (request.name.clone(), view.state()?.heads);
        Ok(Late::Found(Request::new(request.database, name, &heads)))
    }

    fn search_log<V: View>(
        &mut self,
        view: &V,
        until: Stamp,
        holder: Option<PeerId>,
    ) -> Result<bool, V::Error> {
        // The blocks from before the purge that a removal may still follow, with their revisions.
        let mut early: VecDeque<(u64, Dot)> = VecDeque::new();
        let (mut revision, mut recent_writers) = (self.revision, self.recent_writers.clone());
        for entry in view.log(revision + 1) {
            let entry = entry?;
            revision = entry.revision;
            let is_past = |it: &(u64, Dot)| it.0 + REMOVED_WITHIN_BLOCKS < revision;
            early.drain(..early.partition_point(is_past));
            if !entry.names_block()
                || early.is_empty() && recent_writers.contains(&entry.dot.replica)
            {
                continue;
            }
            let stored = view.block(&entry.dot)?;
            let Some(block) = stored.and_then(|it| Block::from_store(it.bytes).ok()) else {
                continue;
            };
            if holder.is_some_and(|me| removes_any(&block, &early, me)) {
                return Ok(true);
            }
            if block.stamp() <= until {
                if is_lost_proposal(&block, view)? || has_surplus_put(&block, view)? {
                    return Ok(true);
                }
                // An agreed write was visible until a put overwrote it, like any value that raced with the purge.
                if Role::of(&block).0 != Role::Agreed {
                    early.push_back((revision, entry.dot));
                }
            } else if block.stamp().unix_ms() > until.unix_ms().saturating_add(MAX_CLOCK_DRIFT_MS)
                && recent_writers.len() < MAX_RECENT_WRITERS
            {
                recent_writers.insert(entry.dot.replica);
            }
        }
        (self.revision, self.recent_writers) = (revision, recent_writers);
        Ok(false)
    }
}

/// Whether the block has a put of a request whose record names another attempt.
fn has_surplus_put<V: View>(block: &Block, view: &V) -> Result<bool, V::Error> {
    let is_put = |at: &u32| {
        let op = usize::try_from(*at).ok().and_then(|at| block.ops().get(at));
        op.is_some_and(|op| op.change != Change::Tombstone)
    };
    for answer in block.answers() {
        if answer.ops.iter().any(is_put)
            && let Some(record) = view.request(&answer.request)?
            && record.dot != block.dot()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the holder has removed one of these blocks' values by itself. Its clients' deletes have a request id.
///
/// This also finds a late attempt that outranks the confirmed one, and has thus taken its place in the record.
fn removes_any(block: &Block, blocks: &VecDeque<(u64, Dot)>, holder: PeerId) -> bool {
    let ops = block.ops().iter();
    let deletes = ops.filter(|op| op.change == Change::Tombstone && op.touch().is_none());
    let mut removed = deletes.flat_map(|op| &op.superseded);
    block.answers().is_empty()
        && removed.any(|dot| blocks.iter().any(|it| it.1 == *dot))
        && peer_of(&block.author().public_key) == Some(holder)
}

#[cfg(test)]
mod tests {
    use crdt::testing::MemoryStore;
    use crdt::{
        DatabaseId, Durability, Ed25519Signer, Heads, Key, LocalOp, RequestId, Signer as _, Source,
        Store as _,
    };

    use super::*;
    use crate::engine::machine::{Engine, TurnEnv, Work};

    const DATABASE: DatabaseId = DatabaseId([7; 32]);
    const PURGED_AT: u64 = 1_000_000;

    struct Holder {
        engine: Engine<MemoryStore>,
        signer: Ed25519Signer,
        search: LateSearch,
    }

    impl Holder {
        fn new(seed: u8) -> Self {
            let mut store = MemoryStore::default();
            store.create(DATABASE);
            let mut holder = Self {
                engine: Engine::new(store),
                signer: Ed25519Signer::from_seed([seed; 32]),
                search: LateSearch::default(),
            };
            holder.engine.remove_all_duplicates(true);
            holder.turn(Work::Open(DATABASE), 0);
            holder
        }

        /// A holder that has purged the put of request 1.
        fn purged() -> Self {
            let mut holder = Self::new(1);
            holder.write(1, Some("secret"), PURGED_AT - 2_000);
            holder.write(2, None, PURGED_AT);
            holder.search.follow(Target {
                copy: 1,
                rows: 1,
                last_chunk: 0,
                through: 2,
            });
            assert!(!holder.finds(Vec::new()));
            holder
        }

        fn turn(&mut self, work: Work, now: u64) -> Vec<Block> {
            let env = &mut TurnEnv {
                now: WallTime(now),
                signer: &self.signer,
                random: &mut || 1,
            };
            let advanced = self.engine.turn(vec![work], env).advanced;
            advanced.into_iter().flat_map(|it| it.sealed).collect()
        }

        fn write(&mut self, request: u8, value: Option<&'static str>, now: u64) -> Vec<Block> {
            let change = value.map_or(Change::Tombstone, |value| Change::Put {
                value: value.into(),
                expiry: None,
            });
            let work = Work::Write {
                database: DATABASE,
                ops: vec![LocalOp::new(Key::parse("/k").unwrap(), change)],
                request: Some(RequestId([request; 16])),
                durability: Durability::Buffered,
            };
            self.turn(work, now)
        }

        /// Merges the blocks, and returns whether the search then extends the horizon.
        fn finds(&mut self, blocks: Vec<Block>) -> bool {
            let work = Work::Blocks {
                database: DATABASE,
                blocks,
                source: Source(1),
            };
            self.turn(work, PURGED_AT);
            let request = Request::new(DATABASE, "d".parse().unwrap(), &Heads::default());
            let view = self.engine.store().view(&DATABASE).unwrap();
            let me = peer_of(&self.signer.public_key());
            let late = self.search.run(&request, &view, me, WallTime(PURGED_AT));
            matches!(late.unwrap(), Late::Found(_))
        }
    }

    #[test]
    fn late_attempt_extends_the_horizon_whichever_attempt_counts() {
        for stamp in [PURGED_AT - 3_000, PURGED_AT - 1_000] {
            let attempt = Holder::new(2).write(1, Some("secret"), stamp);
            assert!(Holder::purged().finds(attempt), "{stamp}");
        }
    }

    #[test]
    fn writes_that_race_with_the_purge_do_not_extend_it() {
        let (mut holder, mut other) = (Holder::purged(), Holder::new(2));
        let mut blocks = other.write(3, Some("a"), PURGED_AT - 3);
        blocks.extend(other.write(4, Some("b"), PURGED_AT - 2));
        holder.turn(
            Work::Blocks {
                database: DATABASE,
                blocks,
                source: Source(1),
            },
            PURGED_AT,
        );
        holder.write(5, None, PURGED_AT);
        assert!(!holder.finds(Vec::new()));
    }

    #[test]
    fn retry_after_the_purge_does_not_extend_it() {
        let mut holder = Holder::purged();
        holder.write(3, Some("a"), PURGED_AT + 2_000);
        assert!(!holder.finds(Holder::new(2).write(3, Some("a"), PURGED_AT + 1_000)));
    }
}
