//! Looks up blocks by hash, and exports and imports them as CAR files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::sync::Arc;

use bytes::Bytes;
use crdt::{Block, BlockHash, Dot, Source, VersionVector, View as _, Zip215};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::internal::car::{
    CarError, CarExport, CarImport, car_header, find_block, parse_version, version_text,
};
use kvdb_proto::{PeerId, WriteError};

use super::database::Database;
use super::pacer::Pacer;

/// The blocks of a database: its single copy, or one copy per partition. Partitions never share a writer id, so one version and one CAR
/// file can cover them all.
#[derive(Debug, Clone)]
pub struct Dag(pub Vec<Database>);

/// A file that is being exported.
pub struct Car {
    /// The file's bytes. The stream ends after an error.
    pub chunks: BoxStream<'static, Result<Bytes, CarError>>,
    /// Whether older blocks are missing from the file because they are no longer retained.
    pub is_compacted: bool,
}

/// The result of an import.
#[derive(Debug, Clone, Copy, Default)]
pub struct Imported {
    /// The number of blocks in the file.
    pub blocks: u64,
    /// The number of blocks that were new to this node.
    pub merged: u64,
}

#[expect(clippy::missing_errors_doc, reason = "the error type lists the causes")]
impl Dag {
    /// The version vector of the merged blocks, as text that [`Self::export`] accepts on any node.
    pub fn version(&self) -> String {
        let mut version = VersionVector::default();
        for copy in &self.0 {
            version.merge(&copy.merged());
        }
        version_text(&version)
    }

    /// Finds a retained block by its hash, scanning the history from newest to oldest.
    pub async fn block(&self, hash: BlockHash) -> Result<Option<Bytes>, CarError> {
        for copy in &self.0 {
            let mut last = copy.shared().stats().meta.revision;
            while last > 0 {
                let copy = copy.clone();
                let step = blocking(move || {
                    let pacer = Pacer::default();
                    pacer.pause(|| true);
                    let found = copy.with_view(|view| find_block(view, hash, &mut last))?;
                    pacer.pause(|| found.is_none() && last > 0 && !copy.is_closed());
                    Ok((found, last))
                });
                match step.await? {
                    (None, next) => last = next,
                    (found, _) => return Ok(found),
                }
            }
        }
        Ok(None)
    }

    /// Reads a retained block by its dot, which needs no scan. May block on disk I/O.
    pub fn block_at(copy: &Database, dot: &Dot) -> Result<Option<Block>, ReadError> {
        let stored = copy.with_view(|view| view.block(dot).map_err(|error| read_error(&error)))?;
        let block = stored.map(|it| Block::from_store(it.bytes)).transpose();
        block.map_err(|error| read_error(&error))
    }

    /// Exports the blocks that the [version](Self::version) `since` lacks, or all retained blocks if `since` is `None`.
    pub async fn export(self, since: Option<String>) -> Result<Car, CarError> {
        let parts = blocking(move || {
            let since = since.as_deref().map(parse_version).transpose()?;
            let begin = |copy: Database| {
                let export =
                    copy.with_view(|view| Ok(CarExport::begin(view, since.as_ref())))??;
                Ok::<_, CarError>((copy, export))
            };
            self.0.into_iter().map(begin).collect::<Result<Vec<_>, _>>()
        });
        let mut parts = parts.await?;
        let roots = parts.iter().flat_map(|(_, it)| &it.roots);
        let header = car_header(&roots.copied().collect::<BTreeSet<_>>());
        let is_compacted = parts.iter().any(|(_, it)| it.is_compacted);
        parts.reverse();
        let sections = stream::try_unfold(parts, |mut parts| {
            blocking(move || {
                let Some((copy, export)) = parts.last_mut() else {
                    return Ok(None);
                };
                let sections = copy.with_view(|view| Ok(export.step(view)))??;
                if sections.is_none() {
                    parts.pop();
                }
                Ok(Some((sections.unwrap_or_default(), parts)))
            })
        });
        let chunks = stream::iter([Ok(header)]).chain(sections);
        let chunks = chunks.try_filter(|chunk| std::future::ready(!chunk.is_empty()));
        Ok(Car {
            chunks: chunks.map_ok(Bytes::from).boxed(),
            is_compacted,
        })
    }

    /// Validates the whole file, and then merges its blocks as if a peer had sent them. They are durable on return.
    pub async fn import(&self, file: File, me: PeerId) -> Result<Imported, CarError> {
        let file = Arc::new(file);
        let mut imported = Imported::default();
        let mut check = self.begin(&file, me).await?;
        while let Some((blocks, next)) = step(check).await? {
            let dag = self.clone();
            blocking(move || dag.check_forks(&blocks)).await?;
            check = next;
        }
        let merge = async {
            // The file may have changed, so this pass checks it again.
            let mut pass = self.begin(&file, me).await?;
            while let Some((blocks, next)) = step(pass).await? {
                imported.blocks += blocks.len() as u64;
                for copy in &self.0 {
                    imported.merged += merge(copy, &blocks).await?;
                }
                pass = next;
            }
            for copy in &self.0 {
                copy.sync().await?;
            }
            Ok::<_, CarError>(())
        };
        let merged = merge.await.map_err(Box::new);
        merged.map_err(CarError::Interrupted).map(|()| imported)
    }

    async fn begin(&self, file: &Arc<File>, me: PeerId) -> Result<Pass, CarError> {
        let known = self
            .0
            .iter()
            .map(|copy| (copy.id(), copy.merged()))
            .collect();
        let policy = self.0.first().map(|copy| copy.node().gate.policy());
        let policy = policy.unwrap_or_default();
        let mut file = Arc::clone(file);
        blocking(move || {
            file.rewind()?;
            CarImport::begin(BufReader::new(file), known, me, policy)
        })
        .await
    }

    fn check_forks(&self, blocks: &[Block]) -> Result<(), CarError> {
        for copy in &self.0 {
            let fork = copy.with_view(|view| {
                for block in blocks.iter().filter(|block| block.database() == copy.id()) {
                    let kept = view.block_hash(&block.dot());
                    let kept = kept.map_err(|error| read_error(&error))?;
                    if kept.is_some_and(|it| it != block.hash()) {
                        return Ok(Some(block.dot()));
                    }
                }
                Ok(None)
            });
            if let Some(dot) = fork? {
                return Err(CarError::Fork(dot));
            }
        }
        Ok(())
    }
}

type Pass = CarImport<BufReader<Arc<File>>>;

async fn step(mut pass: Pass) -> Result<Option<(Vec<Block>, Pass)>, CarError> {
    blocking(move || {
        let blocks = pass.step(&mut Zip215(rand::rng()))?;
        Ok((!blocks.is_empty()).then_some((blocks, pass)))
    })
    .await
}

/// Merges the blocks that belong to a copy, and returns how many were new.
async fn merge(copy: &Database, blocks: &[Block]) -> Result<u64, CarError> {
    let own = blocks.iter().filter(|block| block.database() == copy.id());
    let own: Vec<_> = own.cloned().collect();
    if own.is_empty() {
        return Ok(0);
    }
    let _pinned = copy.pin().await;
    let delivery = copy.engine().deliver(copy.id(), own, Source::default());
    let delivery = delivery.await.map_err(|error| copy.unwritten(error))?;
    if let Some(dot) = delivery.disagreements.first() {
        return Err(CarError::Fork(*dot));
    }
    // The import has checked the dependencies of these blocks, so they can only be missing if a repair has removed them since.
    if delivery.held + delivery.dropped > 0 {
        return Err(WriteError::Repairing.into());
    }
    Ok(delivery.merged as u64)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CarError> + Send + 'static,
) -> Result<T, CarError> {
    let done: Result<_, ReadError> = crate::maintenance::blocking(|| Ok(work())).await;
    done?
}
