//! The random calls of one node's user for one file.

use std::cell::Cell;
use std::error::Error;
use std::pin::pin;

use bytes::Bytes;
use crdt::Dot;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::files::{
    self, CHUNK_BYTES, FileError, FileKey, FileStore as _, Put, Removal, Resume, Scan,
};
use sha2::{Digest as _, Sha256};
use simulations::app::{Cluster, DbError, ErrorKind, Op, Result};

use super::ledger::{Confirmed, Mark, WHOLE, checked_read};
use super::store::{Store, is_head};
use super::{Shortcut, file_key};
use crate::app::SECOND;

/// The length of a short last chunk.
const TAIL_BYTES: usize = 1_000;
/// The versions of a file draw from so many different chunks, so that they often have one in common.
const PATTERNS: u8 = 3;

pub(super) struct User {
    cluster: Cluster,
    store: Store,
    number: u8,
    file: FileKey,
    /// The source of an unconfirmed put. It survives a crash, like a file on the user's disk.
    unsent: Cell<Option<Bytes>>,
}

/// Whether a fault or a concurrent call explains the error.
fn is_expected(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<DbError>() {
        return error.kind() != ErrorKind::Invalid;
    }
    matches!(
        error.downcast_ref::<FileError>(),
        Some(
            FileError::NotFound(_)
                | FileError::Unfinished(_)
                | FileError::NoVersion(..)
                | FileError::Incomplete(_)
                | FileError::Changed(_)
                | FileError::CannotResume(_)
                | FileError::UploadTaken(_)
        )
    )
}

fn tolerate(result: Result) -> Result {
    match result {
        Err(error) if is_expected(&*error) => Ok(()),
        other => other,
    }
}

fn offset_of(resume: &Resume) -> usize {
    usize::try_from(resume.offset).unwrap()
}

impl User {
    pub(super) fn new(cluster: Cluster, store: Store, number: u8) -> Self {
        Self {
            cluster,
            store,
            number,
            file: file_key(number),
            unsent: Cell::new(None),
        }
    }

    pub(super) async fn act(&self) -> Result {
        self.store.node.sleep_up_to(2 * SECOND).await;
        tolerate(self.read().await)?;
        tolerate(self.change().await)?;
        if self.store.takes(Shortcut::CollectChunksWithoutHead) && self.below(2) == 0 {
            tolerate(self.remove(Removal::Unfinished).await)?;
        }
        tolerate(self.read().await)
    }

    fn below(&self, end: usize) -> usize {
        usize::try_from(self.store.node.random(end as u64)).unwrap()
    }

    /// Up to two full chunks, and usually a short one. The period of a chunk is prime, so that a wrong offset shows.
    fn draw_content(&self) -> Bytes {
        let full = [0, 1, 1, 2][self.below(4)];
        let mut lengths = vec![CHUNK_BYTES; full];
        if self.below(4) > 0 {
            lengths.push(TAIL_BYTES);
        }
        let mut content = Vec::new();
        for length in lengths {
            let mut period: Vec<u8> = (b'a'..=b'w').collect();
            let pattern = u8::try_from(self.below(PATTERNS.into())).unwrap();
            period[0] = b'A' + self.number * PATTERNS + pattern;
            let chunk = period.repeat(length.div_ceil(period.len()));
            content.extend_from_slice(&chunk[..length]);
        }
        content.into()
    }

    async fn read(&self) -> Result {
        let start = [0, TAIL_BYTES / 2, CHUNK_BYTES - 1, CHUNK_BYTES][self.below(4)];
        let (range, mark) = match self.below(2) {
            0 => (WHOLE, Mark::WholeRead),
            _ => (start..start + self.below(2 * CHUNK_BYTES), Mark::RangeRead),
        };
        let bytes = checked_read(&self.store, &self.file, None, range).await?;
        if !bytes.is_empty() {
            self.store.mark(mark);
        }
        Ok(())
    }

    async fn change(&self) -> Result {
        if let Some(content) = self.unsent.take() {
            return match self.below(5) {
                0 => self.remove(Removal::OwnUnfinished).await,
                _ => self.put(content).await,
            };
        }
        let page = files::list(&self.store, self.file.prefix(), None, 1).await?;
        let versions = page.files.into_iter().flat_map(|file| file.versions);
        let ids: Vec<_> = versions.map(|version| version.id).collect();
        match self.below(8) {
            0 if !ids.is_empty() => self.remove(Removal::Versions).await,
            1..=5 if ids.len() > 1 => self.resolve(ids).await,
            _ => self.put(self.draw_content()).await,
        }
    }

    async fn remove(&self, removal: Removal) -> Result {
        if removal == Removal::Versions {
            let key = self.file.key().clone();
            self.store.ledger.borrow_mut().removed.insert(key);
        }
        let store = self.store.begin(None);
        let removed = files::remove(&store, &self.file, removal).await?;
        if removed.versions > 0 {
            store.mark(Mark::Removal);
        }
        if removed.unfinished > 0 {
            store.mark(Mark::Abort);
        }
        Ok(())
    }

    async fn put(&self, content: Bytes) -> Result {
        self.unsent.set(Some(content.clone()));
        let length = Some(content.len() as u64);
        let offers = files::prepare(&self.store, &self.file, length).await?;
        let resume = offers.into_iter().find(|offer| {
            let hash: [u8; 32] = Sha256::digest(&content[..offset_of(offer)]).into();
            hash == offer.sha256
        });
        let rest = content.slice(resume.as_ref().map_or(0, offset_of)..);
        let pieces = rest.chunks(CHUNK_BYTES).map(Bytes::copy_from_slice);
        let pieces = stream::iter(pieces.enumerate());
        let source = pin!(pieces.then(|(index, piece)| self.send(index, piece)));
        let store = self.store.begin(Some(content));
        let arguments = Put { length, resume };
        let uploaded = Box::pin(files::put(&store, &self.file, arguments, source)).await?;
        self.unsent.set(None);
        if uploaded.resumed > 0 {
            store.mark(Mark::Resume);
        }
        self.confirm(uploaded.id, uploaded.dot.unwrap());
        if store.takes(Shortcut::PutDeletesUnfinished) {
            self.remove(Removal::Unfinished).await?;
        }
        Ok(())
    }

    /// Delivers a piece of a source slowly. After the first, the node may crash or the client may stop.
    async fn send(&self, index: usize, piece: Bytes) -> Result<Bytes> {
        let node = &self.store.node;
        node.sleep_up_to(SECOND).await;
        match self.below(6) {
            0 if index > 0 => {
                self.store.mark(Mark::CrashInUpload);
                self.cluster.crash(node.id());
                // The executor drops the user's call at this wait.
                self.cluster.sleep(SECOND).await;
                Err("the call has survived its node".into())
            }
            1 if index > 0 => Err(DbError::new(ErrorKind::Closed, "the client has stopped").into()),
            _ => Ok(piece),
        }
    }

    fn confirm(&self, id: String, head: Dot) {
        let file = self.file.clone();
        let version = Confirmed { file, id, head };
        self.store.ledger.borrow_mut().confirmed.push(version);
    }

    /// Keeps one of the versions.
    async fn resolve(&self, mut ids: Vec<String>) -> Result {
        let kept = ids.remove(self.below(ids.len()));
        if let Some(Shortcut::ResolveByNewHead | Shortcut::ResolveByDeleting) = self.store.shortcut
        {
            return self.resolve_in_place(kept, &ids).await;
        }
        let content = checked_read(&self.store, &self.file, Some(kept.as_str()), WHOLE).await?;
        self.put(content).await?;
        self.store.mark(Mark::Resolution);
        Ok(())
    }

    /// Deletes the other versions, and uploads nothing. [`Shortcut::ResolveByNewHead`] also writes the kept head again.
    async fn resolve_in_place(&self, kept: String, others: &[String]) -> Result {
        let store = self.store.begin(None);
        let scan = Scan {
            prefix: self.file.prefix(),
            after: None,
            keys_only: false,
        };
        let mut entries = store.scan(scan).await?;
        let mut ops = Vec::new();
        let mut has_new_head = false;
        while let Some(entry) = entries.try_next().await? {
            let key = entry.key.as_str();
            let is_kept_head = is_head(&entry.key) && key.ends_with(kept.as_str());
            if others.iter().any(|id| key.contains(id.as_str())) {
                ops.push(Op::delete(entry.key));
            } else if is_kept_head && store.takes(Shortcut::ResolveByNewHead) {
                ops.push(Op::put(entry.key, entry.value));
                has_new_head = true;
            }
        }
        if ops.is_empty() {
            return Ok(());
        }
        let dot = store.write(ops).await?;
        if has_new_head {
            self.confirm(kept, dot.unwrap());
        }
        Ok(())
    }
}
