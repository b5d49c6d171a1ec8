//! Verifies and compares replicas, and replaces a corrupt or divergent replica with a peer's.

use futures::stream::BoxStream;
use hoarder::internal::SalvageFile;
use kvdb::{
    CompareState, Comparison, Damage, Database, DatabaseName, PeerId, RepairError, RepairFailure,
    RepairLoss, Side, Verified,
};
use kvdb_client::api;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::auth::Caller;
use super::backend::Service;
use super::budget::Resource;
use super::grant::Target;
use super::maintenance::with_progress;
use super::strings;
use crate::config::Scope;
use crate::problem::Problem;

const REPLACE_HOLDER: &str =
    "run `kvdb drain --wait 10m`, then `kvdb drain --undo` to get a new copy";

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
    let owned = name.clone();
    let cause = service.with_node(move |node| Ok(node.damage(&owned)));
    if let Some(cause) = cause.await? {
        return Ok(Replica::Corrupt(cause));
    }
    // A copy whose merges fail cannot catch up, so it is not ready again until its repair.
    let all = service.with_node(|node| node.databases()).await?;
    if all.iter().any(|info| info.open && info.name == *name) {
        let database = service.node.existing_database(name).await?;
        if database.is_corrupt() {
            return Ok(Replica::Open(database));
        }
    }
    Err(problem)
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
    progress: impl FnMut(u64, u64) + Send + 'static,
) -> Result<api::Verified, Problem> {
    let service = caller.authorize_in(Scope::Admin, name, Target::Database)?;
    match replica(service, name).await? {
        Replica::Open(database) => {
            let verified = caller.scan(database.clone().verify_reporting(progress));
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

/// A line of a verification's progress. The last is `end` or `error`; skip lines of unknown kinds.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VerifyLine {
    Checking { records: u64, of: u64 },
    End(api::Verified),
    Error(kvdb_client::problem::Problem),
}

/// As [`verify`], as a stream.
pub(crate) fn verify_with_progress(
    caller: Caller,
    name: DatabaseName,
    peer: Option<PeerId>,
) -> Result<BoxStream<'static, VerifyLine>, Problem> {
    caller.authorize_in(Scope::Admin, &name, Target::Database)?;
    Ok(with_progress(|lines| async move {
        let report = move |records, of| drop(lines.try_send(VerifyLine::Checking { records, of }));
        match verify(&caller, &name, peer, report).await {
            Ok(report) => VerifyLine::End(report),
            Err(problem) => VerifyLine::Error(problem.0),
        }
    }))
}

/// Replaces the replica with a peer's, after saving the local values to a file. Without a peer, a replica that does not open starts empty.
pub(crate) async fn repair(
    caller: &Caller,
    name: &DatabaseName,
    from: Option<PeerId>,
    loss: RepairLoss,
) -> Result<api::Repaired, Problem> {
    let service = caller.authorize_maintenance(name).await?;
    let in_fleet = service.member_id().is_some();
    let replica = replica(service, name).await?;
    if in_fleet && loss == RepairLoss::Accept && matches!(replica, Replica::Open(_)) {
        return Err(Problem::bad_request(format!(
            "a fleet holder may not discard writes; omit --lose, or {REPLACE_HOLDER}"
        )));
    }
    if from.is_none() && matches!(replica, Replica::Open(_)) {
        return Err(Problem::bad_request(format!(
            "database {name} opens, so its repair needs a peer (--from); if no peer has it, follow the advice of `kvdb status`"
        )));
    }
    let node = service.node.clone();
    let owned = name.clone();
    let create = move || Ok(SalvageFile::create(node, &owned).map_err(RepairError::Save)?);
    let file = Box::new(super::blocking(create).await?);
    let path = file.path().to_owned();
    let mut document = api::Repaired::default();
    let (saved_keys, unreadable) = if let (Replica::Open(database), Some(from)) = (replica, from) {
        let done = database.repair(from, loss, file).await;
        let done = done.inspect_err(|_| SalvageFile::remove_if_empty(&path));
        let done = done.map_err(|error| with_remedy(error, in_fleet))?;
        document.repaired = Some(true);
        document.verified = Some(report(&done.verified));
        document.compared = Some(done.compared.as_ref().map(comparison));
        (done.saved, done.unreadable)
    } else {
        let done = service.node.begin_anew(name, from, loss, file).await;
        let done = done.inspect_err(|_| SalvageFile::remove_if_empty(&path));
        let done = done.map_err(|error| with_remedy(error, in_fleet))?;
        // A fleet reopens its replicas itself.
        if !in_fleet {
            service.node.database(name).await?;
        }
        document.begun_anew = Some(true);
        (done.saved, done.unreadable)
    };
    Ok(api::Repaired {
        from: from.map_or_default(|peer| peer.to_string()),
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

/// Says how to continue after a refusal to lose writes. A member may accept the loss only for a copy that does not open.
fn with_remedy(error: RepairError, in_fleet: bool) -> Problem {
    let remedy = match &error {
        RepairError::Failed(RepairFailure::Lacking(_)) if in_fleet => {
            format!("; repeat it once the peer has caught up, or {REPLACE_HOLDER}")
        }
        RepairError::Failed(RepairFailure::Lacking(_)) => {
            "; repair from another peer, rebuild a corrupt store as `kvdb status` advises, or accept the loss with --lose".to_owned()
        }
        RepairError::NotKnown => ", with --lose".to_owned(),
        _ => String::new(),
    };
    let mut problem = Problem::from(error);
    problem.detail.push_str(&remedy);
    problem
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

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::{fs, io};

    use kvdb::{Key, Node, Salvage as _};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root to mount a file system"]
    async fn saving_stops_at_the_reserve_and_removes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let mount = ["-t", "tmpfs", "-o", "size=64m", "tmpfs"];
        harness::stdout(Command::new("mount").args(mount).arg(dir.path()));
        let node = Node::open(kvdb::NodeOptions::new(dir.path()))
            .await
            .unwrap();
        let mut file = SalvageFile::create(node, &"demo".parse().unwrap()).unwrap();
        let path = kvdb::internal::SalvageIndex::draft_of(file.path());
        let key = Key::parse(&"k".repeat(1_000)).unwrap();
        let error = std::iter::repeat_with(|| file.save(&key, &[])).find_map(Result::err);
        let written = fs::metadata(&path).unwrap().len();
        drop(file);
        let is_left = path.exists();
        harness::stdout(Command::new("umount").arg("-l").arg(dir.path()));
        assert_eq!(error.unwrap().kind(), io::ErrorKind::StorageFull);
        assert!(written <= 28 << 20 && !is_left, "{written}");
    }
}
