//! Prefix deletion and purge.

use std::time::Duration;

use hoarder::{DeleteFailure, PartitionError, WriteOptions};
use kvdb::{DatabaseName, DeleteError, Prefix, PurgeReport, Selection};
use kvdb_client::api;

use super::auth::Caller;
use super::budget::{Call, Resource};
use super::errors::ReadProblem;
use super::grant::Target;
use super::write::Write;
use crate::config::Scope;
use crate::problem::{Code, Problem};

pub(crate) async fn delete_prefix(
    write: &Write<'_>,
    prefix: &Prefix,
) -> Result<api::PrefixDeleted, Problem> {
    let caller = write.caller;
    let name = &write.database;
    let service = caller.after_first_sync(None).await?.authorize_in(
        Scope::Write,
        name,
        Target::Prefix(prefix),
    )?;
    require_whole(name)?;
    let _slot = caller
        .admit(Call::Listing, name, &prefix.clone().into())
        .await?;
    let deleted = caller
        .guard(name)
        .delete_prefix(prefix, write.options(service)?)
        .await;
    let deleted = deleted.map_err(|it| service.problem(name, it))?;
    Ok(api::PrefixDeleted { deleted })
}

pub(crate) async fn purge(
    caller: &Caller,
    name: &DatabaseName,
    selection: Selection,
    wait: Duration,
) -> Result<api::PurgeReport, Problem> {
    // A purge discards the history of all keys, whichever it selects.
    let service = caller.authorize_database_change(name).await?;
    require_whole(name)?;
    let _slot = caller.slot(Resource::Listings).await?;
    let report = caller
        .guard(name)
        .purge(selection, options(caller), wait)
        .await;
    Ok(describe(&report.map_err(|it| service.problem(name, it))?))
}

pub(crate) async fn status(
    caller: &Caller,
    name: &DatabaseName,
    wait: Duration,
) -> Result<api::PurgeReport, Problem> {
    let service = caller.authorize_in(Scope::Admin, name, Target::Database)?;
    service.check_tracks_purges(name)?;
    let report = service.database(name).purge_status(wait).await;
    Ok(describe(&report.map_err(|it| service.problem(name, it))?))
}

fn require_whole(name: &DatabaseName) -> Result<(), PartitionError> {
    (!name.is_partition())
        .then_some(())
        .ok_or(PartitionError::NeedsDatabase)
}

fn options(caller: &Caller) -> WriteOptions {
    WriteOptions {
        deadline: caller.limit(caller.unauthenticated().deadline),
        ..WriteOptions::default()
    }
}

fn describe(report: &PurgeReport) -> api::PurgeReport {
    let nodes = report.nodes.iter().map(|(peer, state)| api::PurgeProgress {
        peer_id: peer.to_string(),
        state: state.to_string(),
    });
    api::PurgeReport {
        complete: report.is_complete(),
        deleted: report.deleted,
        nodes: nodes.collect(),
    }
}

pub(super) fn fleet_problem(name: &DatabaseName, error: DeleteFailure) -> Problem {
    let detail = error.to_string();
    let code = match error {
        DeleteFailure::NotStarted(failure) => return *ReadProblem::new(name, failure).problem,
        DeleteFailure::Read(failure) => Problem::from(failure).code,
        DeleteFailure::Write(error) => Problem::from(error).code,
        _ => Code::Internal,
    };
    Problem::new(code, detail).maybe_written()
}

impl From<DeleteError> for Problem {
    fn from(error: DeleteError) -> Self {
        let detail = error.to_string();
        let code = match error {
            DeleteError::Read(error) => Self::from(error).code,
            DeleteError::Write(
                error @ (kvdb::WriteError::ReadOnly
                | kvdb::WriteError::NotGranted { .. }
                | kvdb::WriteError::NotWriter { .. }
                | kvdb::WriteError::NotOwner { .. }),
            ) => return error.into(),
            DeleteError::Write(error) => Self::from(error).code,
            _ => Code::Internal,
        };
        Self::new(code, detail).maybe_written()
    }
}
