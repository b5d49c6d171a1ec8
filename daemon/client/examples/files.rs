//! A deduplicating store for files over the value limit.
//!
//! ```text
//! /chunks/<cid>          content; the CID names its own encoding and hash function
//! /pins/<cid>/<file>     keeps the chunk from being collected
//! /parts/<file>/<index>  the CID of each of the file's chunks
//! /files/<file>          the reference, written last: the number of chunks
//! /removed/<file>        permanent, so that a delayed reference cannot restore the file
//! ```
//!
//! # Removal is safe against a concurrent upload
//!
//! | Uploading | Collecting a chunk |
//! | --- | --- |
//! | 1. Pin the chunk | 1. Read the chunk's versions |
//! | 2. Put the chunk, even if it exists | 2. List its pins, and stop if there is one |
//! | 3. After all chunks, put the file's reference | 3. Delete with `seen` set to those versions |
//!
//! If the collector read the upload's version, or one that replaced it, the pin was already confirmed and the collector stops.
//! Otherwise the delete does not name that version and cannot remove it, however late it arrives. No grace period is needed.
//!
//! Removing a file writes a permanent marker before it unpins the chunks, so a late reference cannot restore the file. A late pin
//! wastes space until the removal is repeated. Deduplication saves storage once history is compacted; it saves no bandwidth.

use std::io::{Read, Write};
use std::time::Duration;

use cid::{Cid, multihash::Multihash};
use kvdb_client::{Client, Database, Key, KeyBuilder, Op, ReadOptions, WriteOptions, new_request};
use sha2::{Digest as _, Sha256};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const CHUNK_BYTES: u64 = 256 << 10;
// Multicodec codes.
const RAW: u64 = 0x55;
const SHA2_256: u64 = 0x12;

pub(crate) struct Files(pub(crate) Database);

impl Files {
    /// Stores a file under an id that was never used before. After a failure, remove that id.
    pub(crate) fn upload(&self, id: &str, mut content: impl Read) -> Result<()> {
        let options = WriteOptions::default();
        let mut count = 0;
        let mut chunk = Vec::new();
        while content.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
            let cid = address(&chunk)?;
            let pin = Op::Put(path("pins", &cid).segment(id).key()?, Vec::new());
            let part = Op::Put(path("parts", id).number(count).key()?, cid.clone().into());
            self.0.batch(&[pin, part], &options)?;
            // Even if the chunk exists: a collector may already have decided to delete that version.
            self.0.put(&path("chunks", &cid).key()?, &chunk, &options)?;
            chunk.clear();
            count += 1;
        }
        let reference = path("files", id).key()?;
        self.0
            .put(&reference, count.to_string().as_bytes(), &options)?;
        Ok(())
    }

    /// Streams and verifies a file. Returns whether it exists.
    pub(crate) fn download(&self, id: &str, mut output: impl Write) -> Result<bool> {
        let reference = self.get(&path("files", id))?;
        let (Some(count), None) = (reference, self.get(&path("removed", id))?) else {
            return Ok(false);
        };
        let gone = "a chunk is missing; the file was removed during the download";
        for index in 0..String::from_utf8(count)?.parse()? {
            let cid = String::from_utf8(self.get(&path("parts", id).number(index))?.ok_or(gone)?)?;
            let chunk = self.get(&path("chunks", &cid))?.ok_or(gone)?;
            if address(&chunk)? != cid {
                return Err(format!("chunk {cid} is corrupt; upload the file again").into());
            }
            output.write_all(&chunk)?;
        }
        Ok(true)
    }

    /// Unlinks a file or a failed upload, then unpins its chunks. Repeat it after a failure.
    pub(crate) fn remove(&self, id: &str) -> Result<()> {
        let options = WriteOptions::default();
        let marker = Op::Put(path("removed", id).key()?, Vec::new());
        self.0
            .batch(&[marker, Op::Delete(path("files", id).key()?)], &options)?;
        for part in self.0.list(path("parts", id).as_str())? {
            let part = part?;
            let pin = path("pins", str::from_utf8(&part.value)?).segment(id);
            self.0.batch(
                &[pin.key()?, Key::parse(&part.key)?].map(Op::Delete),
                &options,
            )?;
        }
        Ok(())
    }

    /// Deletes unpinned chunks. Uploads and other collectors may run concurrently.
    pub(crate) fn collect(&self) -> Result<()> {
        let chunks = KeyBuilder::new("chunks");
        let read = ReadOptions::default();
        for key in self.0.keys(chunks.as_str(), &read)? {
            let key = key?;
            let [cid] = chunks
                .decode(key.as_str())
                .ok_or("unexpected key below /chunks")?;
            // Versions before pins: an upload whose pin is missed writes a version that is not among these.
            let seen: Vec<_> = self
                .0
                .versions(&key, &read)?
                .iter()
                .map(|v| v.dot)
                .collect();
            let pin = self.0.keys(path("pins", &cid).as_str(), &read)?.next();
            if pin.transpose()?.is_none() && !seen.is_empty() {
                self.0.delete(
                    &key,
                    &WriteOptions {
                        seen,
                        ..WriteOptions::default()
                    },
                )?;
            }
        }
        Ok(())
    }

    fn get(&self, path: &KeyBuilder) -> Result<Option<Vec<u8>>> {
        let value = self.0.get(&path.key()?, &ReadOptions::default())?;
        Ok(value.map(|value| value.bytes))
    }
}

fn path(kind: &str, id: &str) -> KeyBuilder {
    KeyBuilder::new(kind).segment(id)
}

fn address(chunk: &[u8]) -> Result<String> {
    Ok(Cid::new_v1(RAW, Multihash::wrap(SHA2_256, &Sha256::digest(chunk))?).to_string())
}

fn main() -> Result<()> {
    let client = Client::new(std::env::args().skip(1))?.with_retries(Duration::from_secs(30));
    let files = Files(client.database(&"default".parse()?));
    let id = new_request();
    let mut copy = Vec::new();
    files.upload(&id, std::io::repeat(b'x').take(3 << 20))?;
    files.download(&id, &mut copy)?;
    let chunks = files.0.keys("/chunks", &ReadOptions::default())?.count();
    println!("read {} bytes; distinct chunks: {chunks}", copy.len());
    files.remove(&id)?;
    files.collect()
}
