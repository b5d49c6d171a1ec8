//! Checks a file against a node's copies, in bounded steps.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use crdt::{Block, BlockHash, DatabaseId, Dot, Verifier, VersionVector};

use super::{CarError, CarReader, MAX_NEW_WRITERS, STEP_BYTES};
use crate::PeerId;
use crate::access::Policy;
use crate::identity::peer_of;

/// Blocks whose signatures are verified together.
const STEP_BLOCKS: usize = 256;
/// Ranges of missing blocks that an error lists.
const MAX_LISTED_GAPS: usize = 8;

/// A block whose author may not write. Sorts by dot first, so that an error names the lowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Unvouched {
    dot: Dot,
    author: Option<PeerId>,
}

/// One pass over a file.
#[derive(Debug)]
pub struct CarImport<R> {
    reader: CarReader<R>,
    /// For each partition, the blocks that the node has, that were read so far, or that were already reported as missing.
    known: BTreeMap<DatabaseId, VersionVector>,
    me: PeerId,
    policy: Arc<Policy>,
    /// Blocks whose authors may not write. Each stays here until a later block links to it; any that remain fail the import.
    unvouched: BTreeMap<BlockHash, Unvouched>,
    new_writers: usize,
    missing: u64,
    gaps: Vec<String>,
}

impl<R: Read> CarImport<R> {
    /// Starts a pass for a node with these versions of a database's partitions. A file has no sender whose rights could be checked, so each
    /// new block must have an author that may write, or be an ancestor of such a block. That is known only at the end of a pass, so the
    /// caller must merge nothing during the first pass.
    ///
    /// # Errors
    /// As [`CarReader::open`].
    pub fn begin(
        input: R,
        known: BTreeMap<DatabaseId, VersionVector>,
        me: PeerId,
        policy: Arc<Policy>,
    ) -> Result<Self, CarError> {
        Ok(Self {
            reader: CarReader::open(input)?,
            known,
            me,
            policy,
            unvouched: BTreeMap::new(),
            new_writers: 0,
            missing: 0,
            gaps: Vec::new(),
        })
    }

    /// The next valid blocks, which can be merged in this order; none at the end.
    ///
    /// # Errors
    /// See [`CarError`]. After a gap, the call keeps reading so that it can report all missing blocks.
    pub fn step(&mut self, verifier: &mut dyn Verifier) -> Result<Vec<Block>, CarError> {
        loop {
            let mut sections = Vec::new();
            let mut bytes = 0;
            while sections.len() < STEP_BLOCKS
                && bytes < STEP_BYTES
                && let Some(block) = self.reader.next_block()?
            {
                bytes += block.len();
                sections.push(block);
            }
            let blocks = Block::verify_all(sections, verifier).into_iter();
            let blocks = blocks.collect::<Result<Vec<_>, _>>()?;
            blocks.iter().try_for_each(|it| self.admit(it))?;
            let is_over = blocks.is_empty() || self.unvouched.len() > MAX_NEW_WRITERS;
            if is_over
                && let Some(Unvouched { dot, author }) = self.unvouched.values().min().copied()
            {
                return Err(CarError::Author { dot, author });
            } else if self.missing == 0 {
                return Ok(blocks);
            } else if blocks.is_empty() {
                let count = self.missing;
                let listed = self.gaps.join(", ");
                return Err(CarError::Missing { count, listed });
            }
        }
    }

    fn admit(&mut self, block: &Block) -> Result<(), CarError> {
        let database = block.database();
        let dot = block.dot();
        let known = self.known.get_mut(&database);
        let known = known.ok_or(CarError::Foreign(database))?;
        if known.covers(&dot) {
            return Ok(());
        }
        let author = peer_of(&block.author().public_key);
        for parent in block.parents() {
            self.unvouched.remove(&parent.hash);
        }
        // A node is not on its own allow list, so its own blocks need an exception. In a shared database it is on the list of subscribers.
        let is_own = author == Some(self.me) && !self.policy.rules.groups.is_shared(&database);
        if !is_own && !self.policy.counts(block) {
            self.unvouched
                .insert(block.hash(), Unvouched { dot, author });
        }
        let writers = known.len();
        let seq = dot.seq - 1;
        for needed in [Dot { seq, ..dot }].into_iter().chain(block.builds_on()) {
            let seq = known.get(&needed.replica) + 1;
            if seq > needed.seq {
                continue;
            }
            self.missing = self.missing.saturating_add(needed.seq - seq + 1);
            let first = Dot { seq, ..needed };
            match self.gaps.len() {
                ..MAX_LISTED_GAPS if first == needed => self.gaps.push(first.to_string()),
                ..MAX_LISTED_GAPS => self.gaps.push(format!("{first} to {}", needed.seq)),
                MAX_LISTED_GAPS => self.gaps.push("and more".to_owned()),
                _ => {}
            }
            known.raise(needed.replica, needed.seq);
        }
        known.raise(dot.replica, dot.seq);
        self.new_writers += known.len() - writers;
        if self.new_writers > MAX_NEW_WRITERS {
            return Err(CarError::TooManyWriters);
        }
        Ok(())
    }
}
