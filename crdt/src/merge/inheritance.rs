//! Applies touches to the concurrent updates that had not seen them. An *update* is a put that
//! keeps the expiry of the value that it replaces.
//!
//! **The rule.** A touch of a value also extends the updates that kept that value's expiry, as if
//! it were their first touch. For example, if node A renews a key while node B updates it offline,
//! B's value gets the renewed expiry.
//!
//! In a fleet, agreement orders updates and touches, so the rule concerns only edge replicas and
//! standalone peers. Their blocks list updates under [`updates_id`]. A node applies the rule with
//! an ordinary touch, in the commit in which it first has both writes.

use std::collections::BTreeMap;

use crate::data::row::ValueId;
use crate::data::touch::{Kind, Touch};
use crate::data::{Block, Change, Dot, Expiry, Key, Op, RequestId, Row};
use crate::interface::{Turn, View};
use crate::util::sha256::Sha256;

/// Limits on how far a touch is followed through a chain of updates. A holder that received the
/// touch first follows a longer chain incrementally, as each batch arrives.
const MAX_CHAIN_BYTES: usize = 16 << 20;
const MAX_CHAIN_BLOCKS: usize = 4_096;

/// The id of the record that lists the puts of a block that keep an expiry.
#[must_use]
pub fn updates_id(block: Dot) -> RequestId {
    let hash = Sha256::new_with_prefix(b"kvdb/updates/1")
        .chain_update(block.replica.0)
        .chain_update(block.seq.to_be_bytes())
        .finalize();
    RequestId(hash.first_chunk().copied().unwrap_or_default())
}

/// The block's op at a key and its expiry, if the block lists that op as an update.
fn update<'a>(block: &'a Block, key: &Key) -> Option<(&'a Op, Option<Expiry>)> {
    let at = block.ops().binary_search_by_key(&key, |op| &op.key).ok()?;
    let op = block.ops().get(at)?;
    let id = updates_id(block.dot());
    let updates = block.answers().iter().find(|it| it.request == id)?;
    updates.ops.binary_search(&u32::try_from(at).ok()?).ok()?;
    match op.change {
        Change::Put { expiry, .. } => Some((op, expiry)),
        Change::Tombstone => None,
    }
}

/// The touches of replaced values that the current input has revealed.
#[derive(Debug, Default)]
pub(crate) struct Inheritance(BTreeMap<ValueId, Touch>);

impl Inheritance {
    /// Records the touches that merging an op into this row would lose.
    pub(crate) fn observe(&mut self, op: &Op, row: &Row) {
        for dot in &op.superseded {
            let lost = match (op.kind(), &op.change) {
                (Kind::Touch(touch), _) => row.touch_of(dot).is_none().then_some(touch),
                (_, Change::Put { expiry, .. }) if row.generation(dot) > 0 => {
                    row.touch_of(dot).filter(|it| it.expiry != *expiry)
                }
                _ => None,
            };
            if let Some(touch) = lost {
                let id = ValueId {
                    key: op.key.clone(),
                    dot: *dot,
                };
                let greatest = self.0.entry(id).or_insert(touch);
                if touch.beats(*greatest) {
                    *greatest = touch;
                }
            }
        }
    }

    /// The next op that applies the rule, limited to the values for which `guards` returns true.
    /// Merge the op before calling this again.
    pub(crate) fn next_touch<V: View>(
        &mut self,
        guards: impl Fn(&Dot) -> bool,
        view: &V,
        turn: &mut Turn,
    ) -> Result<Option<Op>, V::Error> {
        while let Some((ValueId { key, dot: touched }, touch)) = self.0.pop_first() {
            // Generations are comparable only among the touches of one value, so start a new one.
            let touch = Touch::after([], touch.expiry);
            let row = &turn.row(view, &key)?.row;
            let loses = |dot: &Dot| {
                row.touch_of(dot)
                    .is_some_and(|current| touch.beats(Touch::after([current], current.expiry)))
            };
            let mut heirs = Vec::new();
            for dot in row.dots().filter(loses).filter(&guards).collect::<Vec<_>>() {
                if inherits(
                    &key,
                    dot,
                    |it| *it == touched,
                    |kept| touch.beats(Touch::after([], kept)),
                    |it| turn.block(view, it),
                )? {
                    heirs.push(dot);
                }
            }
            if !heirs.is_empty() {
                return Ok(Some(Op::touching(key, heirs, touch)));
            }
        }
        Ok(None)
    }
}

/// Whether `heir` descends from a value that `base` covers through a chain that consists only of
/// updates.
///
/// # Errors
/// A block cannot be read.
pub fn keeps_expiry_of<E>(
    key: &Key,
    heir: Dot,
    base: &crate::data::VersionVector,
    block: impl Fn(&Dot) -> Result<Option<Block>, E>,
) -> Result<bool, E> {
    inherits(key, heir, |it| base.covers(it), |_| true, block)
}

/// Whether `heir` descends from a touched value through a chain of updates, and the touch beats the
/// expiry of each update.
fn inherits<E>(
    key: &Key,
    heir: Dot,
    is_touched: impl Fn(&Dot) -> bool,
    beats: impl Fn(Option<Expiry>) -> bool,
    block: impl Fn(&Dot) -> Result<Option<Block>, E>,
) -> Result<bool, E> {
    let mut chain = vec![heir];
    let mut bytes = 0;
    for _ in 0..MAX_CHAIN_BLOCKS {
        let Some(dot) = chain.pop().filter(|_| bytes < MAX_CHAIN_BYTES) else {
            break;
        };
        let Some(block) = block(&dot)? else {
            continue;
        };
        bytes += block.bytes().len();
        if let Some((op, kept)) = update(&block, key)
            && beats(kept)
        {
            if op.superseded.iter().any(&is_touched) {
                return Ok(true);
            }
            chain.extend(&op.superseded);
        }
    }
    Ok(false)
}
