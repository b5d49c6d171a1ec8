//! Starts the engine and store operations that the replication machine requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::SnapshotId;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::replication::backend::{Backend, SnapshotView as _, read};
use kvdb_proto::replication::lanes;
use kvdb_proto::replication::machine::{Input, Output};
use tokio::sync::OwnedSemaphorePermit;

use super::tasks::{Done, HeldView, TaskSpawner};

/// The deliveries of received blocks that the engine has not finished yet.
pub(super) type Deliveries = FuturesUnordered<BoxFuture<'static, Input<OwnedSemaphorePermit>>>;

/// Has no access to the swarm or the machine: each result returns to the driver as an input.
pub(super) struct StoreTasks<'a, B: Backend> {
    pub(super) backend: &'a B,
    pub(super) views: &'a BTreeMap<SnapshotId, Arc<B::View>>,
    pub(super) deliveries: &'a Deliveries,
    pub(super) tasks: &'a TaskSpawner<B::View>,
}

impl<B: Backend> StoreTasks<'_, B> {
    /// Starts log reads and the deliveries of received blocks.
    pub(super) fn block_work(&self, output: Output<OwnedSemaphorePermit>) {
        let backend = self.backend.clone();
        match output {
            Output::ReadLog {
                session,
                database,
                from,
                max_bytes,
                skip,
            } => {
                self.tasks.spawn_blocking(move || {
                    let chunk = read(&backend, &database, &from, max_bytes, &skip);
                    if let Err(error) = &chunk {
                        tracing::warn!(%database, %error, "cannot read the log for a peer");
                    }
                    Input::LogRead(session, chunk.ok())
                });
            }
            Output::Deliver(lanes::Load {
                session,
                database,
                source,
                blocks,
                bytes,
                room,
            }) => {
                self.deliveries.push(Box::pin(async move {
                    let count = blocks.len();
                    let result = backend.deliver(database, blocks, source).await;
                    if let Err(error) = &result {
                        tracing::warn!(%database, %error, "received blocks were not merged");
                    }
                    drop(room);
                    Input::Delivered(session, bytes, lanes::outcome(result, count))
                }));
            }
            Output::DeliverGossip {
                database,
                from,
                author,
                source,
                block,
            } => {
                self.tasks.spawn(async move {
                    let delivery = backend.deliver(database, vec![block], source).await.ok();
                    Input::GossipDelivered {
                        database,
                        from,
                        author,
                        delivery,
                    }
                });
            }
            _ => {}
        }
    }

    /// Spawns the store operations of snapshots and range comparisons.
    pub(super) fn snapshot_work(&self, output: Output<OwnedSemaphorePermit>) {
        let backend = self.backend.clone();
        match output {
            Output::OpenView { id, database } => {
                self.tasks.spawn_blocking(move || {
                    let opened = backend.view(&database).and_then(|view| {
                        Ok(HeldView {
                            opened: view.opened(id)?,
                            view: Arc::new(view),
                        })
                    });
                    if let Err(error) = &opened {
                        tracing::warn!(%database, %error, "cannot open a view for a snapshot");
                    }
                    Done::ViewOpened(id, opened.ok())
                });
            }
            Output::ReadView { id, at } => {
                let Some(view) = self.views.get(&id).cloned() else {
                    return;
                };
                self.tasks.spawn_blocking(move || {
                    let chunk = view.read(&at);
                    if let Err(error) = &chunk {
                        tracing::warn!(%id, %error, "cannot read a snapshot for a peer");
                    }
                    Input::ViewRead(id, at, chunk.ok())
                });
            }
            Output::ReadRange {
                reader,
                database,
                task,
            } => {
                self.tasks.spawn_blocking(move || {
                    let read = backend.read_range(&database, &task);
                    if let Err(error) = &read {
                        tracing::warn!(%database, %error, "cannot read rows to compare them with a peer's");
                    }
                    Input::RangeRead(reader, database, read.ok())
                });
            }
            Output::Stage {
                database,
                id,
                write,
            } => {
                self.tasks.spawn(async move {
                    let result = backend.stage(database, write.clone()).await;
                    if let Err(WriteError::DiskFull { free, .. }) = &result {
                        tracing::warn!(%database, free, "failed to stage a snapshot for lack of space; will retry");
                    } else if let Err(error) = &result {
                        tracing::warn!(%database, %error, "failed to stage snapshot data");
                    }
                    Input::Staged(database, id, result.is_ok().then_some(write))
                });
            }
            _ => {}
        }
    }
}
