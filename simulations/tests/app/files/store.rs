//! Runs the rules of files on a simulated node, and reports to the ledger what each call saw and wrote.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::error::Error;
use std::future::ready;
use std::rc::Rc;

use bytes::Bytes;
use crdt::{Dot, Key};
use futures::stream::{self, LocalBoxStream, StreamExt as _};
use hoarder_proto::internal::files::{FileKey, FileStore, Owner, Scan, Uploader};
use kvdb_db::internal::write_op_of;
use kvdb_proto::PeerId;
use simulations::app::{Db as _, DbError, Entry, ErrorKind, Node, Op, Result};

use super::Shortcut;
use super::ledger::{Ledger, Mark};

#[derive(Clone)]
pub(super) struct Store {
    pub(super) node: Node,
    pub(super) shortcut: Option<Shortcut>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    /// The heads in the call's first listing.
    seen: Rc<OnceCell<Vec<Dot>>>,
    /// The source of the call, if it is a put.
    content: Option<Bytes>,
}

pub(super) fn is_head(key: &Key) -> bool {
    FileKey::of_head(key).is_some()
}

/// The id in a head's key, or the checksum in a chunk's.
fn suffix(key: &Key) -> &str {
    key.as_str().rsplit_once('-').unwrap().1
}

/// Where [`Shortcut::ShareChunksByHash`] keeps a chunk's bytes. The chunk's own key is then an empty reference.
fn shared_key(chunk: &Key) -> Key {
    format!("/shared/{}", suffix(chunk)).parse().unwrap()
}

impl Store {
    pub(super) fn new(node: Node, shortcut: Option<Shortcut>, ledger: Rc<RefCell<Ledger>>) -> Self {
        Self {
            node,
            shortcut,
            ledger,
            seen: Rc::default(),
            content: None,
        }
    }

    /// The store for one call that changes a file.
    pub(super) fn begin(&self, content: Option<Bytes>) -> Self {
        Self {
            seen: Rc::default(),
            content,
            ..self.clone()
        }
    }

    pub(super) fn takes(&self, shortcut: Shortcut) -> bool {
        self.shortcut == Some(shortcut)
    }

    pub(super) fn mark(&self, mark: Mark) {
        self.ledger.borrow_mut().marks.insert(mark);
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Entry>> {
        Ok(Box::pin(self.node.list(prefix)).await?)
    }

    async fn batch(&self, ops: Vec<Op>) -> Result<Option<Dot>> {
        Ok(Box::pin(self.node.batch(ops)).await?.dot)
    }

    /// Runs before the write, which may survive a crash of its caller.
    fn record(&self, ops: &[Op]) {
        let mut ledger = self.ledger.borrow_mut();
        for op in ops.iter().cloned().map(write_op_of) {
            if !is_head(&op.key) {
                continue;
            }
            ledger.replaced.extend(self.seen.get().unwrap());
            if let Some(content) = &self.content
                && op.action.value().is_some()
            {
                let id = suffix(&op.key).to_owned();
                ledger.contents.insert(id, content.clone());
            }
        }
    }

    /// Replaces each reference by its shared chunk, and drops it if that is missing.
    async fn follow_references(&self, entries: &mut Vec<Entry>) -> Result {
        let shared = self.list("/shared").await?;
        entries.retain_mut(|entry| {
            if is_head(&entry.key) {
                return true;
            }
            let key = shared_key(&entry.key);
            let Some(chunk) = shared.iter().find(|chunk| chunk.key == key) else {
                return false;
            };
            entry.value = chunk.value.clone();
            entry.len = chunk.len;
            true
        });
        Ok(())
    }

    /// Skips a chunk that this node has, and deletes a chunk with the last reference that this node knows.
    async fn write_shared(&self, ops: Vec<Op>) -> Result<Option<Dot>> {
        let shared = self.list("/shared").await?;
        let mut batch = Vec::new();
        let mut released = BTreeSet::new();
        for op in ops {
            let parts = write_op_of(op.clone());
            if is_head(&parts.key) {
                batch.push(op);
                continue;
            }
            let key = shared_key(&parts.key);
            let Some(bytes) = parts.action.value() else {
                released.insert(key);
                batch.push(op);
                continue;
            };
            if shared.iter().all(|chunk| chunk.key != key) {
                batch.push(Op::put(key, bytes.clone()));
            }
            batch.push(Op::put(parts.key.clone(), ""));
        }
        let dot = self.batch(batch).await?;
        for entry in self.list("/files").await? {
            released.remove(&shared_key(&entry.key));
        }
        if !released.is_empty() {
            let deletes = released.into_iter().map(Op::delete).collect();
            self.batch(deletes).await?;
        }
        Ok(dot)
    }
}

impl FileStore for Store {
    type Error = Box<dyn Error>;
    type Entries = LocalBoxStream<'static, Result<Entry>>;

    fn uploader(&self) -> Uploader {
        // An identity multihash of one byte.
        let multihash = [0, 1, u8::try_from(self.node.id()).unwrap()];
        let peer = PeerId::from_bytes(&multihash).unwrap();
        Uploader::Node(Owner::node(peer, &[]))
    }

    fn random(&self) -> u64 {
        self.node.random(1 << 48)
    }

    async fn scan(&self, scan: Scan) -> Result<Self::Entries> {
        let mut entries = self.list(scan.prefix.as_str()).await?;
        entries.retain(|entry| Some(&entry.key) > scan.after.as_ref());
        let heads = entries.iter().filter(|entry| is_head(&entry.key));
        _ = self.seen.set(heads.map(|entry| entry.dot).collect());
        if self.takes(Shortcut::ShareChunksByHash) {
            self.follow_references(&mut entries).await?;
        }
        if scan.keys_only {
            for entry in &mut entries {
                entry.value = Bytes::new();
            }
        }
        Ok(stream::iter(entries).map(Ok).boxed_local())
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        Ok(Box::pin(self.node.get(key.as_str())).await?)
    }

    async fn write(&self, ops: Vec<Op>) -> Result<Option<Dot>> {
        self.record(&ops);
        if self.takes(Shortcut::ShareChunksByHash) {
            return self.write_shared(ops).await;
        }
        self.batch(ops).await
    }

    /// Writes wait for no other node.
    fn confirm(&self, _: &FileKey) -> impl Future<Output = Result> {
        ready(Ok(()))
    }

    /// The database has no partitions, and its disk no limit.
    fn admit(&self, _: &FileKey, _: u64, _: bool) -> impl Future<Output = Result> {
        ready(Ok(()))
    }

    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T>> {
        ready(Ok(work()))
    }

    fn is_condition_failure(error: &Self::Error) -> bool {
        let kind = error.downcast_ref::<DbError>().map(DbError::kind);
        kind == Some(ErrorKind::ConditionFailed)
    }

    fn before_head(error: Self::Error) -> Self::Error {
        error
    }

    fn after_head(error: Self::Error) -> Self::Error {
        error
    }
}
