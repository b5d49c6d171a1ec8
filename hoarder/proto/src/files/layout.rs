//! The keys of a file.
//!
//! ```text
//! /photos/a.jpg/kvdb-file-<id>                       head
//! /photos/a.jpg/kvdb-file-<id>/00000000-<checksum>   chunks
//! ```
//!
//! A chunk's key names its content, so two calls that resume one upload from different sources cannot overwrite each other's chunks.
//! No file's key has the reserved segment, so the keys of two files never interleave.

use std::fmt;
use std::str::FromStr;

use crdt::limits::MAX_KEY_BYTES;
use crdt::{Key, Prefix};
use kvdb_proto::PeerId;
use sha2::{Digest as _, Sha256};

use super::FileError;

/// The length of each chunk but the last.
pub const CHUNK_BYTES: usize = 512 << 10;
/// The largest file. Its head takes half of the largest value.
pub const MAX_FILE_BYTES: u64 = 16 << 30;
/// The start of the segment that names an upload.
const RESERVED: &str = "/kvdb-file-";
/// The longest key of a file. It leaves space for the id, the index, the checksum and two separators.
pub const MAX_FILE_KEY_BYTES: usize = MAX_KEY_BYTES - RESERVED.len() - 32 - 8 - 32 - 2;

/// The first half of a chunk's SHA-256.
pub(super) type Checksum = [u8; 16];

fn short_hash<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let hash = Sha256::digest(bytes);
    hash.first_chunk().copied().unwrap_or([0; N])
}

pub(super) fn checksum(bytes: &[u8]) -> Checksum {
    short_hash(bytes)
}

fn from_hex(text: &str) -> Option<[u8; 16]> {
    let bytes = hex::FromHex::from_hex(text).ok();
    bytes.filter(|_| !text.contains(char::is_uppercase))
}

/// The node that has begun an upload. Only there is an upload without a head known to be unfinished, and not still arriving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner([u8; 8]);

impl Owner {
    /// All members of a fleet count as one node, because each reads the confirmed writes of the others.
    pub const FLEET: Self = Self([0; 8]);

    /// One node, with the ids of its stores. A restore renews those, because the backup may lack the end of an upload.
    pub fn node(peer: PeerId, stores: &[[u8; 16]]) -> Self {
        let mut identity = peer.to_bytes();
        identity.extend_from_slice(stores.as_flattened());
        Self(short_hash(&identity))
    }
}

/// The id of an upload, and of the version that it becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UploadId {
    pub(super) owner: Owner,
    pub(super) random: u64,
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{:016x}", hex::encode(self.owner.0), self.random)
    }
}

impl FromStr for UploadId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = from_hex(text).ok_or("expected 32 lower-case hex digits")?;
        let [owner @ .., _, _, _, _, _, _, _, _] = bytes;
        let [_, _, _, _, _, _, _, _, random @ ..] = bytes;
        Ok(Self {
            owner: Owner(owner),
            random: u64::from_be_bytes(random),
        })
    }
}

/// The last segment of a chunk's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChunkName {
    pub(super) index: usize,
    pub(super) checksum: Checksum,
}

impl ChunkName {
    fn parse(text: &str) -> Option<Self> {
        let (index, checksum) = text.split_once('-')?;
        let is_index = index.len() == 8 && index.bytes().all(|byte| byte.is_ascii_digit());
        Some(Self {
            index: index.parse().ok().filter(|_| is_index)?,
            checksum: from_hex(checksum)?,
        })
    }
}

/// The key of a head or a chunk, taken apart.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) file: FileKey,
    pub(super) id: UploadId,
    /// `None` for the head.
    pub(super) chunk: Option<ChunkName>,
}

impl Part {
    pub(super) fn parse(key: &Key) -> Option<Self> {
        let (parent, rest) = key.as_str().split_once(RESERVED)?;
        let (id, chunk) = match rest.split_once('/') {
            Some((id, chunk)) => (id, Some(ChunkName::parse(chunk)?)),
            None => (rest, None),
        };
        Some(Self {
            file: FileKey::new(Key::parse(parent).ok()?).ok()?,
            id: id.parse().ok()?,
            chunk,
        })
    }
}

/// A key that can have a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileKey(Key);

impl FileKey {
    /// Checks the key.
    pub fn new(key: Key) -> Result<Self, FileError> {
        let text = key.as_str();
        if text.len() > MAX_FILE_KEY_BYTES {
            return Err(FileError::KeyTooLong(text.len()));
        }
        if text.contains(RESERVED) {
            return Err(FileError::ReservedKey);
        }
        Ok(Self(key))
    }

    /// The file to which a head or a chunk belongs.
    pub fn of_part(key: &Key) -> Option<Self> {
        Part::parse(key).map(|part| part.file)
    }

    /// The file to which a head belongs.
    pub fn of_head(key: &Key) -> Option<Self> {
        let part = Part::parse(key).filter(|part| part.chunk.is_none())?;
        Some(part.file)
    }

    /// The key that the user has named.
    pub fn key(&self) -> &Key {
        &self.0
    }

    /// The prefix that covers all its heads and chunks.
    pub fn prefix(&self) -> Prefix {
        Prefix::parse(self.0.as_str()).unwrap_or_default()
    }

    /// Refuses a key whose versions would lie in different partitions.
    pub fn check_depth(&self, depth: u8) -> Result<(), FileError> {
        if self.0.as_str().matches('/').count() < depth.into() {
            return Err(FileError::KeyTooShort(depth));
        }
        Ok(())
    }

    /// A key just before all its heads and chunks.
    pub fn start(&self) -> Key {
        self.below(format_args!(""))
    }

    /// A key just after all its heads and chunks.
    pub fn end(&self) -> Key {
        self.below(format_args!("g"))
    }

    pub(super) fn head(&self, id: UploadId) -> Key {
        self.below(format_args!("{id}"))
    }

    pub(super) fn chunk(&self, id: UploadId, name: ChunkName) -> Key {
        let checksum = hex::encode(name.checksum);
        self.below(format_args!("{id}/{:08}-{checksum}", name.index))
    }

    /// A key just before the chunks with this index.
    pub(super) fn before_chunk(&self, id: UploadId, index: usize) -> Key {
        self.below(format_args!("{id}/{index:08}"))
    }

    #[expect(clippy::expect_used, reason = "`new` has checked the length")]
    fn below(&self, rest: fmt::Arguments<'_>) -> Key {
        Key::parse(&format!("{}{RESERVED}{rest}", self.0)).expect("a valid key")
    }
}
