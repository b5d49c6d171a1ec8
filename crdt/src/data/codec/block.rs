//! Block encoding: a DAG-CBOR array of ten items.

use bytes::Bytes;

use crate::data::block::{
    Answer, BlockError, BlockHash, Change, Draft, Expiry, Op, Parent, RequestId, Rule,
};
use crate::data::clock::Stamp;
use crate::data::codec::cbor::{Reader, Writer};
use crate::data::codec::links::{MAX_UNLINKED_BYTES, links_values};
use crate::data::database::DatabaseId;
use crate::data::dot::{Author, Dot, ReplicaId};
use crate::data::key::Key;
use crate::data::limits::{
    MAX_BLOCK_BYTES, MAX_BLOCK_OPS, MAX_BLOCK_PARENTS, MAX_BLOCK_REQUESTS, MAX_KEY_BYTES,
    MAX_OP_SUPERSEDED, MAX_VALUE_BYTES, MAX_WRITER_SIBLINGS,
};
use crate::data::touch::Touch;

/// The CBOR header of an array of ten items.
pub(crate) const ARRAY_HEAD: [u8; 1] = [0x8a];
/// The CBOR header of a string of 64 bytes.
pub(crate) const SIGNATURE_HEAD: [u8; 2] = [0x58, 0x40];
/// Tag 42, a byte string of 37: identity multibase, CID version 1, DAG-CBOR, sha2-256 of 32 bytes.
const LINK_PREFIX: [u8; 9] = [0xd8, 0x2a, 0x58, 0x25, 0x00, 0x01, 0x71, 0x12, 0x20];
/// The bytes that the array header and the signature item add to a block's body.
pub(crate) const FRAME_BYTES: usize = 1 + 2 + 64;

/// The format version of a block. It is 3 if `may_link` is set and a value is large enough to be
/// linked. Otherwise it is 2 if the block has a touch, the reserved key or no ops, and else 1.
pub(crate) fn version(draft: &Draft, may_link: bool) -> u64 {
    if may_link && draft.ops.iter().any(is_linkable) {
        return 3;
    }
    let is_new = |op: &Op| op.touch().is_some() || op.key.is_reserved();
    1 + u64::from(draft.ops.is_empty() || draft.ops.iter().any(is_new))
}

pub(crate) fn is_linkable(op: &Op) -> bool {
    matches!(&op.change, Change::Put { value, .. } if value.len() > MAX_UNLINKED_BYTES)
}

/// The order of dots in a block: the author is index 0, the others follow in the table's order.
pub(crate) fn index_order(dot: &Dot, own: ReplicaId) -> (Option<ReplicaId>, u64) {
    ((dot.replica != own).then_some(dot.replica), dot.seq)
}

/// Sorts all lists into wire order. Answers refer to ops by index, so the ops of a draft with
/// answers must already be sorted by key.
pub(crate) fn sort(draft: &mut Draft, own: ReplicaId) {
    draft
        .parents
        .sort_unstable_by_key(|parent| index_order(&parent.dot, own));
    draft.ops.sort_by(|a, b| a.key.cmp(&b.key));
    for op in &mut draft.ops {
        op.superseded
            .sort_unstable_by_key(|dot| index_order(dot, own));
        if op.touch().is_none() {
            op.kept.sort_unstable();
        }
    }
    draft.answers.sort_unstable_by_key(|answer| answer.request);
}

/// Encodes a block up to its signature, for which it leaves capacity.
pub(crate) fn encode_unsigned(draft: &Draft, own: ReplicaId, may_link: bool) -> Writer {
    let table = table(draft, own);
    let index = |replica: ReplicaId| -> u64 {
        if replica == own {
            0
        } else {
            table.binary_search(&replica).map_or(0, |at| at as u64 + 1)
        }
    };
    let mut out = Writer::with_capacity(body_bytes(draft, table.len()) + FRAME_BYTES);
    out.raw(&ARRAY_HEAD)
        .uint(version(draft, may_link))
        .bytes(&draft.database.0);
    out.array(2)
        .bytes(&draft.author.public_key)
        .uint(draft.author.nonce);
    out.array(table.len());
    for replica in &table {
        out.bytes(&replica.0);
    }
    out.uint(draft.seq).uint(draft.stamp.0);
    out.array(draft.parents.len());
    for Parent { dot, hash } in &draft.parents {
        out.array(3)
            .uint(index(dot.replica))
            .uint(dot.seq)
            .raw(&LINK_PREFIX)
            .raw(&hash.0);
    }
    out.array(draft.ops.len());
    for op in &draft.ops {
        let expiry = match &op.change {
            Change::Put { expiry, .. } => *expiry,
            Change::Tombstone => op.touch().and_then(|touch| touch.expiry),
        };
        let items = match (expiry, op.kept.len()) {
            _ if op.touch().is_some() => 6,
            (None, 0) => 3,
            (Some(_), 0) => 4,
            _ => 5,
        };
        out.array(items).text(op.key.as_str());
        match &op.change {
            Change::Put { value, .. } => out.bytes(value),
            Change::Tombstone => out.null(),
        };
        out.array(op.superseded.len());
        for dot in &op.superseded {
            out.array(2).uint(index(dot.replica)).uint(dot.seq);
        }
        if items > 3 {
            out.uint(expiry.map_or(0, Expiry::unix_ms));
        }
        if let Some(touch) = op.touch() {
            out.array(0).uint(touch.generation);
        } else if items > 4 {
            out.array(op.kept.len());
            for seq in &op.kept {
                out.uint(*seq);
            }
        }
    }
    out.array(draft.answers.len());
    for Answer { request, ops } in &draft.answers {
        out.array(2).bytes(&request.0).array(ops.len());
        for op in ops {
            out.uint(u64::from(*op));
        }
    }
    out
}

/// Decodes a block and validates its replica table. The caller checks the order and meaning of the
/// other fields.
pub(crate) fn decode(bytes: &Bytes) -> Result<(Draft, ReplicaId), BlockError> {
    let mut input = Reader::new(bytes.clone());
    input.literal("an array of 10 items", &ARRAY_HEAD)?;
    let found = input.uint("the format version")?;
    if !(1..=3).contains(&found) {
        return Err(BlockError::Version { found });
    }
    let database = DatabaseId(input.bytes_of("a database id of 32 bytes")?);
    input.array_of("an author of 2 items", 2)?;
    let author = Author {
        public_key: input.bytes_of("a public key of 32 bytes")?,
        nonce: input.uint("a nonce")?,
    };
    let own = author.replica(&database);
    let mut table = Table::read(&mut input, own)?;
    let seq = input.uint("a seq")?;
    let stamp = Stamp(input.uint("a stamp")?);
    let parents = read_parents(&mut input, &mut table)?;
    let ops = read_ops(&mut input, &mut table, found)?;
    let answers = read_answers(&mut input)?;
    input.bytes_of::<64>("a signature of 64 bytes")?;
    input.finish()?;
    if table.used.contains(&false) {
        return Err(Rule::TableUnused.into());
    }
    let draft = Draft {
        database,
        author,
        seq,
        stamp,
        parents,
        ops,
        answers,
    };
    match (found, version(&draft, found == 3)) {
        (1, 2) => return Err(Rule::NoOps.into()),
        (2, 1) | (3, 1 | 2) => return Err(BlockError::Version { found }),
        _ => {}
    }
    Ok((draft, own))
}

/// Predicts the bytes of the writer's next block, assuming that it repeats this block's ops. The
/// signature is all zeros. Returns `None` if `block` cannot be decoded.
pub fn predict_successor(block: &Bytes) -> Option<Bytes> {
    let (mut draft, replica) = decode(block).ok()?;
    let seq = draft.seq;
    let hash = BlockHash::of(block);
    let dot = Dot { replica, seq };
    draft.seq = seq + 1;
    draft.parents = vec![Parent { dot, hash }];
    let mut next = encode_unsigned(&draft, replica, links_values(block));
    next.bytes(&[0; 64]);
    Some(next.into_bytes())
}

/// An upper bound of the bytes that an op adds to a block, its replica table entries included.
pub(crate) fn op_bytes(op: &Op) -> usize {
    let value = match &op.change {
        Change::Put { value, .. } => value.len() + 5,
        Change::Tombstone => 1,
    };
    // List heads, key head, expiry; per dot a list head, an index up to 2^32, a seq, and a table entry.
    1 + 3
        + op.key.as_bytes().len()
        + value
        + 9
        + 3
        + op.superseded.len() * (1 + 5 + 9 + 17)
        + 2
        + op.kept.len() * 9
}

/// An upper bound of the bytes of a block without ops and answers.
pub(crate) const EMPTY_BLOCK_BYTES: usize =
    FRAME_BYTES + 128 + MAX_BLOCK_PARENTS * (1 + 5 + 9 + 9 + 32 + 17);
/// An upper bound of the bytes of an answer without its op indexes, and of each index.
pub(crate) const ANSWER_BYTES: usize = 1 + 17 + 5;
pub(crate) const ANSWER_OP_BYTES: usize = 5;

fn body_bytes(draft: &Draft, table: usize) -> usize {
    let ops: usize = draft
        .ops
        .iter()
        .map(|op| op_bytes(op) - op.superseded.len() * 17)
        .sum();
    let answers: usize = draft
        .answers
        .iter()
        .map(|answer| ANSWER_BYTES + ANSWER_OP_BYTES * answer.ops.len())
        .sum();
    128 + table * 17 + draft.parents.len() * 56 + ops + answers
}

/// The replicas that the block names besides its author, ascending.
fn table(draft: &Draft, own: ReplicaId) -> Vec<ReplicaId> {
    let superseded = draft.ops.iter().flat_map(|op| &op.superseded);
    let mut table: Vec<ReplicaId> = draft
        .parents
        .iter()
        .map(|parent| &parent.dot)
        .chain(superseded)
        .map(|dot| dot.replica)
        .filter(|replica| *replica != own)
        .collect();
    table.sort_unstable();
    table.dedup();
    table
}

/// The replica table of the block being decoded. `used` marks the entries that a dot has
/// referenced.
struct Table {
    own: ReplicaId,
    replicas: Vec<ReplicaId>,
    used: Vec<bool>,
}

impl Table {
    fn read(input: &mut Reader, own: ReplicaId) -> Result<Self, BlockError> {
        // Each entry takes 17 bytes, which bounds the number that fit in a block.
        let len = input.array("a replica table", MAX_BLOCK_BYTES / 17)?;
        let mut replicas = Vec::with_capacity(len.min(input.left() / 17));
        for _ in 0..len {
            let replica = ReplicaId(input.bytes_of("a replica id of 16 bytes")?);
            if replica == own {
                return Err(Rule::TableHasAuthor.into());
            }
            if replicas.last().is_some_and(|last| *last >= replica) {
                return Err(Rule::TableOrder.into());
            }
            replicas.push(replica);
        }
        Ok(Self {
            own,
            used: vec![false; replicas.len()],
            replicas,
        })
    }

    fn dot(&mut self, input: &mut Reader) -> Result<Dot, BlockError> {
        let index = input.uint("a replica index")?;
        let replica = if index == 0 {
            self.own
        } else {
            let at = usize::try_from(index - 1).map_err(|_| Rule::ReplicaIndex)?;
            *self.used.get_mut(at).ok_or(Rule::ReplicaIndex)? = true;
            *self.replicas.get(at).ok_or(Rule::ReplicaIndex)?
        };
        Ok(Dot {
            replica,
            seq: input.uint("a seq")?,
        })
    }
}

fn read_parents(input: &mut Reader, table: &mut Table) -> Result<Vec<Parent>, BlockError> {
    let len = input.array("a list of parents", MAX_BLOCK_PARENTS)?;
    let mut parents = Vec::with_capacity(len);
    for _ in 0..len {
        input.array_of("a parent of 3 items", 3)?;
        let dot = table.dot(input)?;
        input.literal("a link", &LINK_PREFIX)?;
        parents.push(Parent {
            dot,
            hash: BlockHash(input.raw()?),
        });
    }
    Ok(parents)
}

fn read_ops(input: &mut Reader, table: &mut Table, version: u64) -> Result<Vec<Op>, BlockError> {
    let len = input.array("a list of ops", MAX_BLOCK_OPS)?;
    // An op can be as short as a few bytes on the wire but is much larger in memory, so bound the
    // preallocation to a small multiple of the remaining input.
    let mut ops = Vec::with_capacity(len.min(input.left() / 32 + 1));
    for index in 0..len {
        let items = match version {
            1 => input.array("an op of 3 to 5 items", 5)?,
            _ => input.array("an op of 3 to 6 items", 6)?,
        };
        let key = input.text("a key", MAX_KEY_BYTES)?;
        let key = match version {
            1 => Key::from_normal(&key),
            _ => Key::from_stored(&key),
        };
        let key = key.map_err(|source| BlockError::Key { op: index, source })?;
        let value = input.bytes_or_null("a value or null", MAX_VALUE_BYTES)?;
        let dots = input.array("a list of superseded dots", MAX_OP_SUPERSEDED)?;
        let mut superseded = Vec::with_capacity(dots.min(input.left() / 3));
        for _ in 0..dots {
            input.array_of("a dot of 2 items", 2)?;
            superseded.push(table.dot(input)?);
        }
        let expiry = match items {
            3 => None,
            4 => Some(Expiry::at_unix_ms(input.uint("an expiry")?).ok_or(Rule::ExpiryZero)?),
            5 | 6 => Expiry::at_unix_ms(input.uint("an expiry")?),
            _ => return Err(Rule::OpItems.into()),
        };
        if items == 6 {
            input.array_of("an empty list", 0)?;
            let generation = input.uint("a generation")?;
            if value.is_some() {
                return Err(Rule::OpItems.into());
            }
            ops.push(Op::touching(key, superseded, Touch { generation, expiry }));
            continue;
        }
        let kept = if items == 5 {
            read_kept(input)?
        } else {
            Vec::new()
        };
        let change = match (value, expiry) {
            (Some(value), expiry) => Change::Put { value, expiry },
            (None, None) => Change::Tombstone,
            (None, Some(_)) => return Err(Rule::TombstoneExpiry.into()),
        };
        ops.push(Op {
            key,
            change,
            superseded,
            kept,
        });
    }
    Ok(ops)
}

fn read_kept(input: &mut Reader) -> Result<Vec<u64>, BlockError> {
    let len = input.array("a list of kept seqs", MAX_WRITER_SIBLINGS - 1)?;
    let kept: Vec<u64> = (0..len)
        .map(|_| input.uint("a kept seq"))
        .collect::<Result<_, _>>()?;
    if kept.is_empty() {
        Err(Rule::NothingKept.into())
    } else {
        Ok(kept)
    }
}

fn read_answers(input: &mut Reader) -> Result<Vec<Answer>, BlockError> {
    let len = input.array("a list of requests", MAX_BLOCK_REQUESTS)?;
    let mut answers = Vec::with_capacity(len.min(input.left() / 19 + 1));
    for _ in 0..len {
        input.array_of("a request of 2 items", 2)?;
        let request = RequestId(input.bytes_of("a request id of 16 bytes")?);
        let indexes = input.array("a list of op indexes", MAX_BLOCK_OPS)?;
        let mut ops = Vec::with_capacity(indexes);
        for _ in 0..indexes {
            ops.push(u32::try_from(input.uint("an op index")?).map_err(|_| Rule::RequestOps)?);
        }
        answers.push(Answer { request, ops });
    }
    Ok(answers)
}
