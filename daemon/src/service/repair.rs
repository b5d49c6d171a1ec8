//! Verifies and compares replicas, and replaces a corrupt or divergent replica with a peer's.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kvdb::{
    CompareState, Comparison, Damage, Database, DatabaseName, Expiry, Key, PeerId, RepairError,
    RepairLoss, Salvage, SavedSibling, Side, Verified,
};
use kvdb_client::api;
use serde::Serialize;

use super::auth::Caller;
use super::backend::Service;
use super::budget::Resource;
use super::grant::Target;
use super::strings;
use crate::config::Scope;
use crate::encoding::Encoding;
use crate::problem::Problem;

enum Replica {
    Open(Database),
    /// Too corrupt to open, with the cause.
    Corrupt(String),
}

async fn replica(service: &Service, name: &DatabaseName) -> Result<Replica, Problem> {
    let problem = match service.replica(name).await {
        Ok(database) => return Ok(Replica::Open(database)),
        Err(problem) => problem,
    };
    let name = name.clone();
    let cause = service.with_node(move |node| Ok(node.damage(&name)));
    cause.await?.map(Replica::Corrupt).ok_or(problem)
}

pub(crate) async fn disagreements(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::Disagreements, Problem> {
    let database = caller
        .authorize_in(Scope::Read, name, Target::Database)?
        .replica(name)
        .await?;
    let comparisons = database.disagreements().await;
    let disagreements = comparisons.iter().map(comparison).collect();
    Ok(api::Disagreements { disagreements })
}

/// Checks all stored data, and optionally compares it with a peer's.
pub(crate) async fn verify(
    caller: &Caller,
    name: &DatabaseName,
    peer: Option<PeerId>,
) -> Result<api::Verified, Problem> {
    let service = caller.authorize_in(Scope::Admin, name, Target::Database)?;
    match replica(service, name).await? {
        Replica::Open(database) => {
            let scanned = database.clone();
            let verified = caller.scan(async move { scanned.verify().await });
            let mut report = report(&verified.await??);
            if let Some(peer) = peer {
                let _slot = caller.slot(Resource::Listings).await?;
                report.compared = Some(comparison(&database.compare(peer).await?));
            }
            Ok(report)
        }
        Replica::Corrupt(cause) => {
            let part = "the state";
            Ok(report(&Verified {
                damages: vec![Damage::Unreadable { part, cause }],
                ..Verified::default()
            }))
        }
    }
}

/// Replaces the replica with a peer's, after saving the local values to a file.
pub(crate) async fn repair(
    caller: &Caller,
    name: &DatabaseName,
    from: PeerId,
    loss: RepairLoss,
) -> Result<api::Repaired, Problem> {
    let service =
        caller
            .after_startup()
            .await
            .authorize_in(Scope::Admin, name, Target::Database)?;
    let in_fleet = service.member().is_some();
    let replica = replica(service, name).await?;
    if in_fleet && loss == RepairLoss::Accept && matches!(replica, Replica::Open(_)) {
        return Err(Problem::bad_request(
            "cannot repair a fleet holder in place; run `kvdb drain --wait 10m`, then \
             `kvdb drain --undo` to get a new copy",
        ));
    }
    let directory = service.node.data_dir().join("salvage");
    let (file, path) = SalvageFile::create(&directory, name).map_err(RepairError::Save)?;
    let mut document = api::Repaired::default();
    let (saved_keys, unreadable) = if let Replica::Open(database) = replica {
        let done = database.repair(from, loss, file).await;
        let done = done.inspect_err(|_| remove_if_empty(&path))?;
        document.repaired = Some(true);
        document.verified = Some(report(&done.verified));
        document.compared = Some(done.compared.as_ref().map(comparison));
        (done.saved, done.unreadable)
    } else {
        let done = service.node.begin_anew(name, from, loss, file).await;
        let done = done.inspect_err(|_| remove_if_empty(&path))?;
        // A fleet reopens its replicas itself.
        if !in_fleet {
            service.open(name).await?;
        }
        document.begun_anew = Some(true);
        (done.saved, done.unreadable)
    };
    Ok(api::Repaired {
        from: from.to_string(),
        saved_keys,
        saved_to: path.display().to_string(),
        unreadable: api::Unreadable {
            ended: unreadable.ended,
            keys: unreadable.rows,
            values: unreadable.values,
        },
        ..document
    })
}

fn remove_if_empty(path: &Path) {
    if fs::metadata(path).is_ok_and(|file| file.len() == 0) {
        drop(fs::remove_file(path));
    }
}

pub(crate) fn report(verified: &Verified) -> api::Verified {
    api::Verified {
        blocks: verified.blocks,
        compared: None,
        damages: strings(&verified.damages),
        keys: verified.keys,
        more: verified.more,
        sound: verified.damages.is_empty(),
        values: verified.siblings,
    }
}

fn comparison(comparison: &Comparison) -> api::Comparison {
    let keys = comparison.keys.iter().map(|(key, side)| api::DifferingKey {
        at: String::from(match side {
            Side::Here => "here",
            Side::There => "there",
            Side::Both => "both",
        }),
        key: key.as_str().to_owned(),
    });
    api::Comparison {
        complete: comparison.state == CompareState::Done,
        equal: comparison.is_equal(),
        keys: keys.collect(),
        more: comparison.more,
        peer_id: comparison.peer.to_string(),
        running: comparison.state == CompareState::Running,
        state: comparison.state.to_string(),
        two_blocks: strings(&comparison.two_blocks),
    }
}

/// An NDJSON file of the values that a repair replaces, with one [`SavedKey`] per line.
struct SalvageFile(BufWriter<File>);

#[derive(Serialize)]
struct SavedKey<'a> {
    key: &'a str,
    siblings: Vec<SavedValue>,
}

#[derive(Serialize)]
struct SavedValue {
    dot: String,
    encoding: Option<Encoding>,
    expires_unix_ms: Option<u64>,
    stamp: String,
    value: Option<String>,
}

impl SalvageFile {
    fn create(directory: &Path, name: &DatabaseName) -> io::Result<(Box<Self>, PathBuf)> {
        fs::create_dir_all(directory)?;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let path = directory.join(format!("{name}-{now}.ndjson"));
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        Ok((Box::new(Self(BufWriter::new(options.open(&path)?))), path))
    }
}

impl Salvage for SalvageFile {
    fn save(&mut self, key: &Key, siblings: &[SavedSibling]) -> io::Result<()> {
        let siblings = siblings.iter().map(|sibling| {
            let (encoding, value) = sibling.value.as_deref().map(Encoding::encode).unzip();
            SavedValue {
                dot: sibling.dot.to_string(),
                encoding,
                expires_unix_ms: sibling.expiry.map(Expiry::unix_ms),
                stamp: sibling.stamp.to_string(),
                value,
            }
        });
        let line = SavedKey {
            key: key.as_str(),
            siblings: siblings.collect(),
        };
        serde_json::to_writer(&mut self.0, &line)?;
        writeln!(self.0)
    }

    fn finish(&mut self) -> io::Result<()> {
        self.0.flush()?;
        self.0.get_ref().sync_all()
    }
}
