//! Maintenance of this node's replicas: backup, compaction, quarantine and known peers.

use std::path::PathBuf;

use futures::stream::{self, BoxStream, StreamExt as _};
use kvdb::{
    BackupOptions, BackupProgress, BlockHash, CompactOptions, CompactProgress, DatabaseName,
    PeerId, QuarantineReason, Quarantined,
};
use kvdb_client::api::{self, BackupLine, CompactLine};
use serde::Serialize;
use tokio::sync::mpsc;

use super::auth::Caller;
use super::errors::blocking;
use super::grant::Target;
use crate::config::Scope;
use crate::limits::STREAM_CHUNKS;
use crate::problem::Problem;

/// Runs a task and streams its progress, then its result. Dropping the stream cancels the task.
/// Tasks report with `try_send`, since progress that has to queue is out of date anyway.
pub(super) fn with_progress<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    task: impl FnOnce(mpsc::Sender<T>) -> F,
) -> BoxStream<'static, T> {
    let (sender, mut receiver) = mpsc::channel(STREAM_CHUNKS);
    let task = task(sender.clone());
    kvdb::task::spawn(async move {
        tokio::select! {
            last = task => drop(sender.send(last).await),
            () = sender.closed() => {}
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
}

/// A line of a backup's response. A `warning` precedes the end of a backup that is marked as corrupt.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum BackupEvent {
    Line(BackupLine),
    Warning { warning: String },
}

fn corruption_warning(number: u64) -> BackupEvent {
    BackupEvent::Warning {
        warning: format!(
            "backup {number} contains corrupt data, so all older backups were kept; follow the advice of `kvdb status` and take another backup, or replace this node if it reports nothing"
        ),
    }
}

pub(crate) async fn backup(
    caller: &Caller,
    to: PathBuf,
    keep: Option<usize>,
) -> Result<BoxStream<'static, BackupEvent>, Problem> {
    let node = caller
        .after_startup()
        .await
        .authorize(Scope::Admin)?
        .node
        .clone();
    if !to.is_absolute() {
        let detail = format!(
            "to= must be an absolute path on the node's machine, such as {}",
            kvdb_platform::paths::EXAMPLE_DIRECTORY
        );
        return Err(Problem::bad_request(detail));
    }
    let mut options = BackupOptions::default();
    options.keep = keep.unwrap_or(options.keep);
    Ok(with_progress(|lines| async move {
        let progress = lines.clone();
        let report = move |BackupProgress { bytes, of, .. }| {
            drop(progress.try_send(BackupEvent::Line(BackupLine::Copying { bytes, of })));
        };
        let done = match node.backup(&to, &options, report).await {
            Ok(done) => done,
            Err(error) => return BackupEvent::Line(BackupLine::Error(Problem::from(error).0)),
        };
        if done.is_corrupt {
            drop(lines.send(corruption_warning(done.number)).await);
        }
        BackupEvent::Line(BackupLine::End(api::BackedUp {
            backup: done.number,
            bytes: done.bytes,
            copied_bytes: done.copied,
            corrupt: done.is_corrupt,
            files: done.files,
        }))
    }))
}

pub(crate) async fn compact(
    caller: &Caller,
    name: &DatabaseName,
    options: CompactOptions,
) -> Result<BoxStream<'static, CompactLine>, Problem> {
    let service = caller.authorize_maintenance(name).await?;
    let replicas = service.replicas(name).await?;
    Ok(with_progress(|lines| async move {
        let report = |progress| {
            drop(lines.try_send(match progress {
                CompactProgress::Dropping { blocks, of } => CompactLine::Dropping { blocks, of },
                _ => CompactLine::Rewriting(true),
            }));
        };
        let mut all = Vec::new();
        for database in replicas {
            match database.compact(&options, report).await {
                Ok(done) => all.push(done),
                Err(error) => return CompactLine::Error(Problem::from(error).0),
            }
        }
        let sum = |field: fn(&kvdb::Compacted) -> u64| all.iter().map(field).sum();
        CompactLine::End(api::Compacted {
            blocks: sum(|it| it.blocks),
            bytes: sum(|it| it.bytes),
            history_bytes: sum(|it| it.kept_bytes),
            log_floor: sum(|it| it.log_floor),
            unsafe_bytes: sum(|it| it.unsafe_bytes),
        })
    }))
}

pub(crate) async fn quarantine(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::Quarantine, Problem> {
    let database = caller
        .authorize_in(Scope::Read, name, Target::Database)?
        .replica(name)
        .await?;
    let blocks = blocking(move || Ok(database.quarantine()?)).await?;
    let blocks = blocks.iter().map(describe_block).collect();
    Ok(api::Quarantine { blocks })
}

fn describe_block(block: &Quarantined) -> api::QuarantinedBlock {
    let mut document = api::QuarantinedBlock {
        cid: block.hash.cid().to_string(),
        dot: block.dot.to_string(),
        since_unix_ms: block.since.0,
        ..Default::default()
    };
    document.reason = String::from(match &block.reason {
        QuarantineReason::Waits { missing, bytes } => {
            document.missing = Some(missing.to_string());
            document.bytes = Some(*bytes);
            "waits"
        }
        QuarantineReason::SecondOfItsName { kept } => {
            document.kept = Some(kept.cid().to_string());
            "second_of_its_name"
        }
        QuarantineReason::LinkDiffers { kept, by } => {
            document.kept = Some(kept.cid().to_string());
            document.by = Some(by.cid().to_string());
            "link_differs"
        }
    });
    document
}

/// Discards one quarantined block, or all of them.
pub(crate) async fn forget_blocks(
    caller: &Caller,
    name: &DatabaseName,
    block: Option<BlockHash>,
) -> Result<api::BlocksForgotten, Problem> {
    let service = caller.authorize_maintenance(name).await?;
    let database = service.replica(name).await?;
    let forgotten = blocking(move || Ok(database.forget_quarantined(block)?)).await?;
    Ok(api::BlocksForgotten { forgotten })
}

pub(crate) async fn known_peers(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::KnownPeers, Problem> {
    let database = caller
        .authorize_in(Scope::Read, name, Target::Database)?
        .replica(name)
        .await?;
    let describe = |known: &kvdb::KnownPeer| api::KnownPeer {
        lacks_blocks: known.lacks,
        peer_id: known.peer.to_string(),
    };
    let peers = database.known_peers().await.iter().map(describe).collect();
    Ok(api::KnownPeers { peers })
}

pub(crate) async fn forget_peer(
    caller: &Caller,
    name: &DatabaseName,
    peer: PeerId,
) -> Result<api::PeerForgotten, Problem> {
    let service = caller.authorize_maintenance(name).await?;
    let database = service.replica(name).await?;
    // A connected peer stays known, even if the record of its last absence is deleted.
    let forgotten = database.forget_peer(peer).await
        && database
            .known_peers()
            .await
            .iter()
            .all(|it| it.peer != peer);
    Ok(api::PeerForgotten { forgotten })
}
