//! What the file stores of all front ends need from a database. `hoarder_proto::files` has the rules.

use futures::stream::{StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::files::{FileError, FileKey, Owner, Scan, Uploader};
use kvdb::internal::{Disks, EdgeCopy, Partitions};
use kvdb::{After, DatabaseName, Entry, ListItem, ListOptions, Node, ReadError};

use super::{CallError, Databases, Handle};
use crate::read::{ReadFailure, ReadStream, Reader};
use crate::{Durability, FleetError, ReadOptions, WriteOptions, new_request};

impl Databases {
    /// This node, for a call that only reads files.
    pub fn uploader(&self) -> Uploader {
        let node = &self.copies.node;
        let owner = Owner::node(node.peer_id(), &Disks(node).store_ids());
        match self.fleet {
            Some(_) => Uploader::Quorum(owner),
            None => Uploader::Node(owner),
        }
    }
}

impl Reader {
    /// Opens a listing for the rules of files.
    ///
    /// # Errors
    /// As [`Self::list`].
    #[doc(hidden, alias = "internal")]
    pub async fn scan(&self, scan: Scan) -> Result<ReadStream<Entry>, ReadFailure> {
        let mut options = ListOptions::new(scan.prefix).after(scan.after.map(After::Key));
        options.keys_only = scan.keys_only;
        let items = self.list(options).await?.value;
        let entries = items.try_filter_map(|item| {
            std::future::ready(Ok(match item {
                ListItem::Entry(entry) => Some(entry),
                ListItem::CommonPrefix(_) => None,
            }))
        });
        Ok(entries.boxed())
    }
}

#[expect(clippy::missing_errors_doc, reason = "the error type lists the causes")]
impl Handle<'_> {
    /// This node, for a call that changes a file with these options.
    pub async fn uploader(
        &self,
        file: &FileKey,
        options: WriteOptions,
    ) -> Result<Uploader, CallError> {
        let uploader = self.all.uploader();
        let (Some(fleet), Uploader::Quorum(member)) = (&self.fleet, uploader) else {
            return Ok(uploader);
        };
        let name = self.synced_parts().await?.first().clone();
        let asked = options.durability;
        let found = fleet.look(move |controller, _| {
            let id = controller.registry().current(&name)?.0;
            Some((
                controller.durability(&id, asked),
                controller.write_quorum(&id),
            ))
        });
        let (durability, quorum) = found.await?.ok_or(FleetError::NoDatabase)?;
        let seeks_quorum = !options.attempt && durability.needed() >= quorum;
        let reads_stale = match durability {
            Durability::Require(_) if seeks_quorum => return Ok(uploader),
            // Like a plain write, such a call sees all confirmed writes while a quorum is reachable.
            Durability::Prefer(_) if seeks_quorum => {
                let reads = ReadOptions {
                    deadline: options.deadline / 2,
                    ..ReadOptions::default()
                };
                let reader = self.reader(reads).await?;
                Box::pin(reader.get(file.key())).await.is_err()
            }
            _ => true,
        };
        Ok(Uploader::NoQuorum {
            member,
            reads_stale,
        })
    }

    /// Refuses a file whose key is too short for the partitions, if this node may not write it, or if `bytes` more do not fit on this
    /// node's disk. A member without a copy leaves that to the holders.
    pub async fn admit_file(
        &self,
        file: &FileKey,
        bytes: u64,
        has_version: bool,
    ) -> Result<(), CallError> {
        let parts = self.synced_parts().await?;
        if let Some(partitioning) = parts.partitioning() {
            file.check_depth(partitioning.depth())?;
        }
        let part = parts.of_key(file.key()).clone();
        if self.fleet.is_none() {
            let copy = EdgeCopy::new(&self.all.copies.open(&part).await?);
            copy.check_creatable(&file.start())?;
            if has_version && copy.check_writable(&file.prefix()).is_err() {
                return Err(FileError::AddOnly(file.key().clone()).into());
            }
        }
        let node = self.all.copies.node.clone();
        if self.fleet.is_some() && !Partitions(&node).has_copy(&part) {
            return Ok(());
        }
        let check = kvdb::task::spawn_blocking(move || spare_bytes(&node, &part, bytes));
        let spare = check.await.map_err(|_| ReadError::Closed)??;
        if bytes > spare {
            let needed = bytes;
            return Err(FileError::NoSpace { needed, spare }.into());
        }
        Ok(())
    }

    /// Outside a fleet, waits until the file's earlier writes have the requested durability.
    pub async fn confirm_file(
        &self,
        file: &FileKey,
        options: WriteOptions,
    ) -> Result<(), CallError> {
        let Some(barrier) = self.barrier(&options, false)? else {
            return Ok(());
        };
        let me = self.all.copies.node.peer_id();
        for copy in self.local(&file.prefix().into()).await? {
            barrier.confirm(&copy, me, None, new_request()).await?;
        }
        Ok(())
    }
}

/// Counts the trash only if that matters. A node evicts it before it refuses puts.
fn spare_bytes(node: &Node, part: &DatabaseName, needed: u64) -> Result<u64, ReadError> {
    let spare = Disks(node).spare_bytes(part)?;
    if spare >= needed {
        return Ok(spare);
    }
    Ok(spare + node.trash_usage()?.map_or(0, |trash| trash.bytes))
}
