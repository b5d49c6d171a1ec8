//! The role of a block in a fleet: whether its writes passed a quorum check or agreement.

use crate::data::{Answer, Block, Dot, Key, RequestId, Stamp};
use crate::interface::write::{Origin, Write};
use crate::interface::{RequestRecord, Turn, View};
use crate::util::sha256::Sha256;

/// How the puts and deletes of a block were ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The writes had no quorum check, or named the siblings that they replace. `precedence` never
    /// removes such values.
    Unordered,
    /// The writes passed a quorum check, and are stamped above all values that their holder had at
    /// their keys.
    Quorum,
    /// The holders agreed on the writes.
    Agreed,
    /// As `Agreed`, but written while all holders applied `OrderVersion::V2`. The block's stamp is
    /// close to the fleet's time, so it can be compared with expiries.
    Timed,
    /// As `Timed`, but a fast clock has raised the stamp above the fleet's time.
    Untimed,
}

impl Role {
    /// Whether the holders agreed on the writes.
    pub fn is_agreed(self) -> bool {
        matches!(self, Self::Agreed | Self::Timed | Self::Untimed)
    }

    /// Whether every holder applies the second version of the rules to these agreed writes. A holder of release 0.6.0 could remove
    /// an agreed value while a newer holder removes the attempt that seemed to overwrite it, and the key would have neither.
    pub(crate) fn is_version_2(self) -> bool {
        matches!(self, Self::Timed | Self::Untimed)
    }

    /// The ids under which a block lists each role.
    fn ids(block: Dot) -> [(Self, RequestId); 4] {
        let hash = Sha256::new_with_prefix(b"kvdb/role/1")
            .chain_update(block.replica.0)
            .chain_update(block.seq.to_be_bytes())
            .finalize();
        let id = |half: Option<&[u8; 16]>| RequestId(half.copied().unwrap_or_default());
        let inverted = |id: RequestId| RequestId(id.0.map(|byte| !byte));
        let quorum = id(hash.first_chunk());
        let agreed = id(hash.last_chunk());
        [
            (Self::Quorum, quorum),
            (Self::Agreed, agreed),
            (Self::Timed, inverted(agreed)),
            (Self::Untimed, inverted(quorum)),
        ]
    }

    /// The request entry by which a block declares this role. `unordered` lists the ops to which
    /// the role does not apply.
    pub(crate) fn entry(self, block: Dot, unordered: Vec<u32>) -> Option<Answer> {
        if self == Self::Unordered {
            return None;
        }
        let (_, request) = Self::ids(block)
            .into_iter()
            .find(|(role, _)| *role == self)?;
        let ops = unordered;
        Some(Answer { request, ops })
    }

    /// A block's role, and the ops to which it does not apply.
    pub fn of(block: &Block) -> (Self, &[u32]) {
        let answers = block.answers();
        let find = |(role, id)| {
            let at = answers.binary_search_by_key(&id, |it| it.request).ok()?;
            Some((role, &answers.get(at)?.ops[..]))
        };
        let ids = (!answers.is_empty()).then(|| Self::ids(block.dot()));
        let found = ids.into_iter().flatten().find_map(find);
        found.unwrap_or((Self::Unordered, &[]))
    }

    /// The stamp of a merged block, if it has quorum puts.
    pub(crate) fn quorum_stamp<V: View>(
        block: Dot,
        view: &V,
        turn: &Turn,
    ) -> Result<Option<Stamp>, V::Error> {
        let [(_, id), ..] = Self::ids(block);
        let record = turn.request(view, &id)?;
        Ok(record.filter(|it| it.dot == block).map(|it| it.stamp))
    }

    /// The role of a merged value. If its block has unordered ops and has been discarded, the value
    /// may be one of those, and counts as `Unordered`.
    pub(crate) fn recorded<E>(
        key: &Key,
        dot: Dot,
        record: impl Fn(&RequestId) -> Result<Option<RequestRecord>, E>,
        block: impl FnOnce() -> Result<Option<Block>, E>,
    ) -> Result<Self, E> {
        for (role, id) in Self::ids(dot) {
            let Some(record) = record(&id)?.filter(|it| it.dot == dot) else {
                continue;
            };
            let is_other = |block: &Block, at: &u32| {
                let op = usize::try_from(*at).ok().and_then(|at| block.ops().get(at));
                op.is_none_or(|op| op.key != *key)
            };
            let is_ordered = record.ops.is_empty()
                || block()?.is_some_and(|block| record.ops.iter().all(|at| is_other(&block, at)));
            return Ok(if is_ordered { role } else { Self::Unordered });
        }
        Ok(Self::Unordered)
    }
}

impl Write {
    pub(crate) fn role(&self) -> Role {
        match self.origin {
            Origin::Checked(_) => Role::Quorum,
            // A batch of plain puts depends on no value, so it is ordered by its stamp like any
            // quorum put. An older put that arrives late need not overwrite it.
            Origin::Proposal(_) if self.only_overwrites() => Role::Quorum,
            Origin::Proposal(_) => Role::Agreed,
            Origin::Local | Origin::Edge | Origin::Attempt(_) => Role::Unordered,
        }
    }
}
