//! A database's blocks, as IPLD.

use std::path::Path;

use bytes::Bytes;
use futures::stream::{StreamExt as _, TryStreamExt as _};
use kvdb::BlockHash;
use kvdb::internal::{CarError, Dag};

use super::error::Because as _;
use super::{Database, Error, ErrorKind, Role, Stream};
use crate::Serving;

/// These calls use this node's copy, so a member must hold the database with all its partitions.
#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl Database {
    /// The DAG-CBOR bytes of the block with a CID, if it is retained. This searches the history from its end.
    pub async fn block(&self, cid: &str) -> Result<Option<Bytes>, Error> {
        let hash = cid.parse::<BlockHash>();
        let hash = hash.map_err(|error| ErrorKind::Invalid.because(error))?;
        Ok(self.dag().await?.block(hash).await?)
    }

    /// Returns an opaque summary of the blocks that this node has. Pass it to [`Self::export_car`] on any node to get the other blocks.
    pub async fn version(&self) -> Result<String, Error> {
        Ok(self.dag().await?.version())
    }

    /// Streams a CAR (v1) file with the blocks that a [version](Self::version) lacks, and fails if some are no longer retained. The
    /// empty version lacks all blocks. With `None`, the file has whatever is retained.
    pub async fn export_car(&self, since: Option<&str>) -> Result<Stream<Bytes>, Error> {
        let car = self.dag().await?.export(since.map(str::to_owned)).await?;
        Ok(car.chunks.err_into().boxed())
    }

    /// Merges the blocks of a CAR file at a standalone node, and returns how many were new. They are on disk on return.
    ///
    /// A file that is corrupt, belongs to another database, or builds on blocks that this node lacks, is [`ErrorKind::Invalid`] and
    /// changes nothing. After [`ErrorKind::MaybeWritten`] or a dropped call, repeat the import.
    pub async fn import_car(&self, path: impl AsRef<Path>) -> Result<u64, Error> {
        Role(&self.kvdb).check_import()?;
        let file = tokio::fs::File::open(path.as_ref()).await;
        let file = file.map_err(CarError::from)?.into_std().await;
        let me = self.kvdb.node().peer_id();
        Ok(self.dag().await?.import(file, me).await?.merged)
    }

    async fn dag(&self) -> Result<Dag, Error> {
        let parts = self.handle()?.synced_parts().await?;
        let mut copies = Vec::new();
        for part in parts.all() {
            let Serving::Here(copy) = self.kvdb.databases.get(part).serving().await? else {
                let cause = format!("this member is not a ready holder of {part}; use one that is");
                return Err(ErrorKind::Unavailable.because(cause));
            };
            copies.push(copy);
        }
        Ok(Dag(copies))
    }
}

impl From<CarError> for Error {
    fn from(error: CarError) -> Self {
        match error {
            CarError::Read(error) => crate::read::ReadFailure::from(error).into(),
            CarError::Interrupted(_) => ErrorKind::MaybeWritten.because(error),
            _ => ErrorKind::Invalid.because(error),
        }
    }
}
