//! Blocks: a commit's changes and their place in the DAG, sealed by the author's signature.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use cid::Cid;
use multihash::Multihash;
use thiserror::Error;

use crate::data::clock::Stamp;
use crate::data::codec::block as codec;
use crate::data::codec::cbor::CborError;
use crate::data::codec::links::{self, LinkHashes, links_values};
use crate::data::database::DatabaseId;
use crate::data::dot::{Author, Dot, ReplicaId};
use crate::data::key::{Key, KeyError};
use crate::data::limits::{
    MAX_BLOCK_BYTES, MAX_BLOCK_OPS, MAX_BLOCK_PARENTS, MAX_BLOCK_REQUESTS, MAX_OP_SUPERSEDED,
    MAX_UINT, MAX_VALUE_BYTES, MAX_WRITER_SIBLINGS,
};
use crate::data::prefixes::AddOnly;
use crate::data::sign::{Signed, Signer, Verifier};
use crate::util::sha256::Sha256;

const DAG_CBOR: u64 = 0x71;
const SHA2_256: u64 = 0x12;

/// SHA-256 of a block's bytes: the block's address, since every CID here has the same version, codec and hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockHash(pub [u8; 32]);

impl BlockHash {
    /// The address of the block with these bytes. In block version 3, it covers large values through their hashes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        if links_values(bytes) {
            return Self(Sha256::digest(
                links::split(&Bytes::copy_from_slice(bytes)).0,
            ));
        }
        Self(Sha256::digest(bytes))
    }

    /// The content id: version 1, DAG-CBOR, sha2-256.
    ///
    /// # Panics
    /// Never: a multihash of 64 bytes holds a digest of 32.
    #[must_use]
    pub fn cid(&self) -> Cid {
        #[expect(clippy::expect_used, reason = "32 bytes fit a multihash of 64")]
        let hash = Multihash::wrap(SHA2_256, &self.0).expect("32 bytes fit");
        Cid::new_v1(DAG_CBOR, hash)
    }
}

/// The text is not a valid block CID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid block address; expected a version 1 CID with DAG-CBOR and sha2-256, such as bafyrei…"
)]
pub struct BlockHashError;

impl std::str::FromStr for BlockHash {
    type Err = BlockHashError;

    fn from_str(text: &str) -> Result<Self, BlockHashError> {
        let cid = Cid::try_from(text).map_err(|_| BlockHashError)?;
        let digest = <[u8; 32]>::try_from(cid.hash().digest()).map_err(|_| BlockHashError)?;
        if Self(digest).cid() == cid {
            Ok(Self(digest))
        } else {
            Err(BlockHashError)
        }
    }
}

impl std::fmt::Debug for BlockHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.cid())
    }
}

/// When a put expires: Unix milliseconds, from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Expiry(std::num::NonZeroU64);

impl Expiry {
    /// Creates an expiry; `None` for 0, which is reserved for "never", and for 2^63 or more.
    #[must_use]
    pub fn at_unix_ms(ms: u64) -> Option<Self> {
        if ms > crate::data::limits::MAX_UINT {
            None
        } else {
            std::num::NonZeroU64::new(ms).map(Self)
        }
    }

    /// The time in Unix milliseconds.
    #[must_use]
    pub fn unix_ms(self) -> u64 {
        self.0.get()
    }
}

/// What an op does to its key.
#[derive(Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a value.
    Put {
        /// The value; the empty value is a value.
        value: Bytes,
        /// When it stops being visible.
        expiry: Option<Expiry>,
    },
    /// Removes the superseded values and adds none.
    Tombstone,
}

impl std::fmt::Debug for Change {
    // Values never appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Put {
                value,
                expiry: None,
            } => write!(f, "Put({} bytes)", value.len()),
            Self::Put {
                value,
                expiry: Some(expiry),
            } => write!(f, "Put({} bytes, until {})", value.len(), expiry.unix_ms()),
            Self::Tombstone => f.write_str("Tombstone"),
        }
    }
}

/// A change to one key. It replaces the puts in `superseded`; a put also replaces its author's earlier puts, except those in
/// `kept`. A writer therefore has at most [`MAX_WRITER_SIBLINGS`] values at a key. See [`Op::touch`] for the one exception.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// The key.
    pub key: Key,
    /// The put or delete.
    pub change: Change,
    /// The puts that this op replaces, encoded in ascending order of (replica index, seq).
    pub superseded: Vec<Dot>,
    /// For a put, the seqs of the author's earlier puts that remain as siblings, encoded in ascending order.
    pub kept: Vec<u64>,
}

/// A block that this block builds on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    /// The block's dot.
    pub dot: Dot,
    /// Its address.
    pub hash: BlockHash,
}

/// A record that a block applies a caller's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The caller's id of the request.
    pub request: RequestId,
    /// The indexes of the request's ops in the block, ascending.
    pub ops: Vec<u32>,
}

/// A caller's id for a write, so that a retry is recognised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub [u8; 16]);

/// A block's fields before it is sealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    /// The database it belongs to.
    pub database: DatabaseId,
    /// Its author.
    pub author: Author,
    /// The writer's sequence number, starting at 1.
    pub seq: u64,
    /// The author's clock.
    pub stamp: Stamp,
    /// The blocks it builds on, in any order.
    pub parents: Vec<Parent>,
    /// The changes, in any order, one per key.
    pub ops: Vec<Op>,
    /// The requests applied, in any order. Their `ops` index the ops after sorting by key.
    pub answers: Vec<Answer>,
}

/// Why a block or draft is invalid. Validity depends only on the bytes.
#[derive(Debug, Clone, PartialEq, Eq, Error, strum::VariantNames)]
#[non_exhaustive]
pub enum BlockError {
    /// The block exceeds the size limit.
    #[error("the block has {bytes} bytes, the limit is {MAX_BLOCK_BYTES}")]
    TooLarge {
        /// Its length.
        bytes: usize,
    },
    /// The CBOR is malformed or has the wrong structure.
    #[error("malformed block: {0}")]
    Cbor(#[from] CborError),
    /// The format version is unsupported.
    #[error(
        "unsupported block format version {found}; upgrade this node if its peers run a newer release"
    )]
    Version {
        /// The version found.
        found: u64,
    },
    /// An op's key is not a key in normal form.
    #[error("op {op}: {source}")]
    Key {
        /// Index of the op.
        op: usize,
        /// What is wrong with the key.
        source: KeyError,
    },
    /// A value that is too long.
    #[error("op {op}: the value has {bytes} bytes, the limit is {MAX_VALUE_BYTES}")]
    ValueTooLarge {
        /// Index of the op.
        op: usize,
        /// Its length.
        bytes: usize,
    },
    /// A list that is too long.
    #[error("{len} {what}, the limit is {limit}")]
    TooMany {
        /// What is counted.
        what: &'static str,
        /// How many there are.
        len: usize,
        /// How many are allowed.
        limit: usize,
    },
    /// A rule of the format is broken.
    #[error("invalid block: {0}")]
    Rule(Rule),
    /// The signature does not match the author's key.
    #[error("the signature does not match the author's key")]
    Signature,
}

/// The rules of the format beyond types and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, strum::VariantNames)]
#[non_exhaustive]
pub enum Rule {
    /// Seqs start at 1.
    #[error("a seq is 0")]
    SeqZero,
    /// Integers are below 2^63. Reported only for drafts; received bytes fail in the decoder.
    #[error("an integer is 2^63 or more")]
    IntegerTooLarge,
    /// References to the author's own blocks have smaller seqs.
    #[error("the block references a seq of its own author that is not below its own seq")]
    OwnSeqNotSmaller,
    /// The replica table ascends.
    #[error("the replica table is not strictly ascending")]
    TableOrder,
    /// The author is index 0 and not in the table.
    #[error("the replica table contains the author")]
    TableHasAuthor,
    /// Each replica of the table is used.
    #[error("the replica table has an unused entry")]
    TableUnused,
    /// Replica indexes are within the table.
    #[error("a replica index is out of range")]
    ReplicaIndex,
    /// Parents ascend, at most one per replica.
    #[error("the parents are not strictly ascending by replica")]
    ParentOrder,
    /// Superseded dots ascend.
    #[error("superseded dots are not strictly ascending")]
    SupersededOrder,
    /// A block has at least one op or, from version 2, a request.
    #[error("the block has no op")]
    NoOps,
    /// An op has three items, four with an expiry, or five with kept seqs.
    #[error("an op has fewer than 3 items")]
    OpItems,
    /// Keys ascend.
    #[error("the ops are not strictly ascending by key")]
    OpOrder,
    /// A tombstone removes something.
    #[error("a tombstone supersedes nothing")]
    EmptyTombstone,
    /// Tombstones do not expire.
    #[error("a tombstone has an expiry")]
    TombstoneExpiry,
    /// Kept seqs ascend.
    #[error("kept seqs are not strictly ascending")]
    KeptOrder,
    /// A list of kept seqs is not empty.
    #[error("an op of 5 items has no kept seqs")]
    NothingKept,
    /// Tombstones have no kept seqs.
    #[error("a tombstone has kept seqs")]
    TombstoneKeeps,
    /// An expiry is at least 1.
    #[error("an expiry is 0")]
    ExpiryZero,
    /// Answers ascend by request id.
    #[error("the requests are not strictly ascending")]
    RequestOrder,
    /// An answer's op indexes ascend and exist.
    #[error("a request's op indexes are not strictly ascending indexes of ops")]
    RequestOps,
}

impl From<Rule> for BlockError {
    fn from(rule: Rule) -> Self {
        Self::Rule(rule)
    }
}

/// A valid block, either sealed locally or received and verified. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Block(Arc<Inner>);

#[derive(Clone)]
struct Inner {
    bytes: Bytes,
    /// Computed lazily, because most readers of stored blocks need no hash.
    hashes: OnceLock<Hashes>,
    replica: ReplicaId,
    fields: Draft,
    add_only: AddOnly,
}

impl PartialEq for Inner {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes && self.add_only == other.add_only
    }
}

impl Eq for Inner {}

#[derive(Clone)]
struct Hashes {
    block: BlockHash,
    values: LinkHashes,
}

/// The bytes that a block's address and signature cover, without the signature itself.
struct Covered<'a> {
    bytes: Cow<'a, [u8]>,
    values: LinkHashes,
}

impl<'a> Covered<'a> {
    fn of(unsigned: &'a [u8]) -> Self {
        let (bytes, values) = if links_values(unsigned) {
            let (linked, values) = links::link(unsigned);
            (linked.into(), values)
        } else {
            (unsigned.into(), LinkHashes::new())
        };
        Self { bytes, values }
    }

    fn signed_message(&self) -> [u8; 44] {
        let items = self.bytes.get(codec::ARRAY_HEAD.len()..);
        let mut message = [0; 44];
        let (tag, hash) = message.split_at_mut(12);
        tag.copy_from_slice(b"kvdb/block/1");
        hash.copy_from_slice(&Sha256::digest(items.unwrap_or_default()));
        message
    }

    fn hashes(&self, signature: &[u8; 64]) -> Hashes {
        let hash = Sha256::new_with_prefix(&self.bytes).chain_update(codec::SIGNATURE_HEAD);
        Hashes {
            block: BlockHash(hash.chain_update(signature).finalize()),
            values: self.values.clone(),
        }
    }
}

impl Block {
    pub(crate) fn add_only(&self) -> &AddOnly {
        &self.0.add_only
    }

    /// Sorts a draft's lists, validates it like a received block, then signs and encodes it.
    ///
    /// # Errors
    /// When the draft breaks a rule or a limit.
    pub fn seal(draft: Draft, signer: &dyn Signer) -> Result<Self, BlockError> {
        Self::seal_linked(draft, false, signer)
    }

    /// As [`Self::seal`]. With `may_link`, the block has version 3 if there is a value to link.
    ///
    /// # Errors
    /// The draft breaks a rule or a limit.
    #[doc(hidden, alias = "internal")]
    pub fn seal_linked(
        mut draft: Draft,
        may_link: bool,
        signer: &dyn Signer,
    ) -> Result<Self, BlockError> {
        let replica = draft.author.replica(&draft.database);
        codec::sort(&mut draft, replica);
        check(&draft, replica)?;
        let mut out = codec::encode_unsigned(&draft, replica, may_link);
        let covered = Covered::of(out.as_slice());
        let signature = signer.sign(&covered.signed_message());
        let hashes = covered.hashes(&signature);
        out.bytes(&signature);
        // Queues account for a block by its length, so release the buffer's spare capacity.
        let bytes = Bytes::from(out.0.into_boxed_slice());
        if bytes.len() > MAX_BLOCK_BYTES {
            return Err(BlockError::TooLarge { bytes: bytes.len() });
        }
        Ok(Self(Arc::new(Inner {
            bytes,
            hashes: hashes.into(),
            replica,
            fields: draft,
            add_only: AddOnly::default(),
        })))
    }

    /// Validates a received block's size, encoding, rules and signature.
    ///
    /// # Errors
    /// When the bytes are not a valid block; the same bytes give the same verdict on every node.
    pub fn verify(bytes: Bytes, verifier: &mut dyn Verifier) -> Result<Self, BlockError> {
        Self::verify_all(vec![bytes], verifier)
            .pop()
            .unwrap_or(Err(BlockError::Signature))
    }

    /// As [`Block::verify`], with batch signature verification. Returns one result per block, in order.
    #[must_use]
    pub fn verify_all(
        blocks: Vec<Bytes>,
        verifier: &mut dyn Verifier,
    ) -> Vec<Result<Self, BlockError>> {
        let mut signed = Vec::with_capacity(blocks.len());
        let decoded: Vec<Result<Self, BlockError>> = blocks
            .into_iter()
            .map(|bytes| {
                let block = Self::from_store(bytes)?;
                let (covered, signature) = block.covered();
                block.0.hashes.get_or_init(|| covered.hashes(&signature));
                let message = covered.signed_message();
                signed.push(Signed {
                    public_key: block.author().public_key,
                    signature,
                    message: message.to_vec(),
                });
                Ok(block)
            })
            .collect();
        let mut verdicts = verifier.verify(&signed).into_iter();
        decoded
            .into_iter()
            .map(|block| {
                let block = block?;
                if verdicts.next().unwrap_or(false) {
                    Ok(block)
                } else {
                    Err(BlockError::Signature)
                }
            })
            .collect()
    }

    /// As [`Self::verify`], but skips the signature of a block that the caller has verified before.
    ///
    /// # Errors
    /// The bytes are not a valid block.
    #[doc(hidden, alias = "internal")]
    pub fn verify_single(
        bytes: Bytes,
        is_verified: impl FnOnce(&BlockHash) -> bool,
    ) -> Result<Self, BlockError> {
        let block = Self::from_store(bytes)?;
        let (covered, signature) = block.covered();
        block.0.hashes.get_or_init(|| covered.hashes(&signature));
        let is_valid = is_verified(&block.hash())
            || crate::data::sign::item(
                block.author().public_key,
                &signature,
                &covered.signed_message(),
            )
            .verify_single()
            .is_ok();
        is_valid.then_some(block).ok_or(BlockError::Signature)
    }

    /// Decodes a previously verified block from the local store. Everything except the signature is rechecked to detect
    /// corruption.
    ///
    /// # Errors
    /// When the bytes are not a block.
    pub fn from_store(bytes: Bytes) -> Result<Self, BlockError> {
        if bytes.len() > MAX_BLOCK_BYTES {
            return Err(BlockError::TooLarge { bytes: bytes.len() });
        }
        let (fields, replica) = codec::decode(&bytes)?;
        check(&fields, replica)?;
        Ok(Self(Arc::new(Inner {
            bytes,
            hashes: OnceLock::new(),
            replica,
            fields,
            add_only: AddOnly::default(),
        })))
    }

    fn covered(&self) -> (Covered<'_>, [u8; 64]) {
        let (rest, signature) = self.bytes().split_last_chunk().unwrap_or((&[], &[0; 64]));
        let unsigned = rest.strip_suffix(&codec::SIGNATURE_HEAD);
        (Covered::of(unsigned.unwrap_or_default()), *signature)
    }

    fn hashes(&self) -> &Hashes {
        self.0.hashes.get_or_init(|| {
            let (covered, signature) = self.covered();
            covered.hashes(&signature)
        })
    }

    /// The ops, each with the hash of its value if the block links the value (see `codec::links`).
    pub(crate) fn hashed_ops(&self) -> impl Iterator<Item = (&Op, Option<[u8; 32]>)> {
        let mut hashes = self.hashes().values.iter().copied();
        let ops = self.ops().iter();
        ops.map(move |op| (op, codec::is_linkable(op).then(|| hashes.next()).flatten()))
    }

    /// The block's dot.
    #[must_use]
    pub fn dot(&self) -> Dot {
        Dot {
            replica: self.0.replica,
            seq: self.0.fields.seq,
        }
    }

    /// The block's address.
    #[must_use]
    pub fn hash(&self) -> BlockHash {
        self.hashes().block
    }

    /// The encoded block.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.0.bytes
    }

    /// The database it belongs to.
    #[must_use]
    pub fn database(&self) -> DatabaseId {
        self.0.fields.database
    }

    /// Its author.
    #[must_use]
    pub fn author(&self) -> Author {
        self.0.fields.author
    }

    /// The author's clock.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        self.0.fields.stamp
    }

    /// The blocks it builds on.
    #[must_use]
    pub fn parents(&self) -> &[Parent] {
        &self.0.fields.parents
    }

    /// The changes, ascending by key.
    #[must_use]
    pub fn ops(&self) -> &[Op] {
        &self.0.fields.ops
    }

    /// The block's dependencies on other writers: its parents and the dots that its ops supersede.
    pub fn builds_on(&self) -> impl Iterator<Item = Dot> + '_ {
        let parents = self.parents().iter().map(|parent| parent.dot);
        parents.chain(
            self.ops()
                .iter()
                .flat_map(|op| op.superseded.iter().copied()),
        )
    }

    /// The block's format version.
    #[must_use]
    pub fn version(&self) -> u64 {
        codec::version(&self.0.fields, links_values(self.bytes()))
    }

    /// The requests that the block applies, ascending.
    #[must_use]
    pub fn answers(&self) -> &[Answer] {
        &self.0.fields.answers
    }

    /// Marks a received block, so that the copy merges it only if it adds new keys below the prefixes. The mark stays in memory, and
    /// travels with the block because the sender's grant may change while the block is queued.
    #[doc(hidden, alias = "internal")]
    pub fn only_adding(&mut self, prefixes: &AddOnly) {
        if !prefixes.is_empty() {
            Arc::make_mut(&mut self.0).add_only = prefixes.clone();
        }
    }
}

impl std::fmt::Debug for Block {
    // Values never appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Block({}, {} ops, {} bytes)",
            self.dot(),
            self.ops().len(),
            self.0.bytes.len()
        )
    }
}

/// Checks the format's rules on a draft whose lists are in wire order. The decoder checks the types
/// and most limits.
fn check(draft: &Draft, own: ReplicaId) -> Result<(), BlockError> {
    count("parents", draft.parents.len(), MAX_BLOCK_PARENTS)?;
    count("ops", draft.ops.len(), MAX_BLOCK_OPS)?;
    count("requests", draft.answers.len(), MAX_BLOCK_REQUESTS)?;
    if draft.seq == 0 {
        return Err(Rule::SeqZero.into());
    }
    if draft.seq.max(draft.stamp.0).max(draft.author.nonce) > MAX_UINT {
        return Err(Rule::IntegerTooLarge.into());
    }
    for parent in &draft.parents {
        check_dot(&parent.dot, own, draft.seq)?;
    }
    let position = |dot: &Dot| codec::index_order(dot, own);
    if !ascending(draft.parents.iter().map(|parent| position(&parent.dot).0)) {
        return Err(Rule::ParentOrder.into());
    }
    if draft.ops.is_empty() && draft.answers.is_empty() {
        return Err(Rule::NoOps.into());
    }
    if !ascending(draft.ops.iter().map(|op| &op.key)) {
        return Err(Rule::OpOrder.into());
    }
    for (index, op) in draft.ops.iter().enumerate() {
        count("superseded dots", op.superseded.len(), MAX_OP_SUPERSEDED)?;
        for dot in &op.superseded {
            check_dot(dot, own, draft.seq)?;
        }
        if !ascending(op.superseded.iter().map(position)) {
            return Err(Rule::SupersededOrder.into());
        }
        check_kept(op, own, draft.seq)?;
        match &op.change {
            Change::Put { value, .. } if value.len() > MAX_VALUE_BYTES => {
                return Err(BlockError::ValueTooLarge {
                    op: index,
                    bytes: value.len(),
                });
            }
            Change::Tombstone if op.superseded.is_empty() => {
                return Err(Rule::EmptyTombstone.into());
            }
            Change::Put { .. } | Change::Tombstone => {}
        }
    }
    if !ascending(draft.answers.iter().map(|answer| answer.request)) {
        return Err(Rule::RequestOrder.into());
    }
    for answer in &draft.answers {
        let exists = |op: &u32| usize::try_from(*op).is_ok_and(|op| op < draft.ops.len());
        if !ascending(answer.ops.iter()) || !answer.ops.iter().all(exists) {
            return Err(Rule::RequestOps.into());
        }
    }
    Ok(())
}

fn check_kept(op: &Op, own: ReplicaId, seq: u64) -> Result<(), BlockError> {
    if let Some(touch) = op.touch() {
        return match touch.generation {
            0 => Err(Rule::SeqZero.into()),
            1..=MAX_UINT => Ok(()),
            _ => Err(Rule::IntegerTooLarge.into()),
        };
    }
    count("kept seqs", op.kept.len(), MAX_WRITER_SIBLINGS - 1)?;
    for dot in op.kept.iter().map(|&seq| Dot { replica: own, seq }) {
        check_dot(&dot, own, seq)?;
    }
    if !ascending(op.kept.iter()) {
        return Err(Rule::KeptOrder.into());
    }
    if op.change == Change::Tombstone && !op.kept.is_empty() {
        Err(Rule::TombstoneKeeps.into())
    } else {
        Ok(())
    }
}

fn check_dot(dot: &Dot, own: ReplicaId, seq: u64) -> Result<(), Rule> {
    if dot.seq == 0 {
        return Err(Rule::SeqZero);
    }
    if dot.seq > MAX_UINT {
        return Err(Rule::IntegerTooLarge);
    }
    if dot.replica == own && dot.seq >= seq {
        return Err(Rule::OwnSeqNotSmaller);
    }
    Ok(())
}

fn count(what: &'static str, len: usize, limit: usize) -> Result<(), BlockError> {
    if len > limit {
        Err(BlockError::TooMany { what, len, limit })
    } else {
        Ok(())
    }
}

fn ascending<T: PartialOrd>(items: impl Iterator<Item = T>) -> bool {
    items.is_sorted_by(|a, b| a < b)
}
