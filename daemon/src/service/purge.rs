//! Prefix deletion and purge.

use std::time::Duration;

use hoarder::read::ReadFailure;
use hoarder::{DeleteFailure, WriteOptions};
use kvdb::{DatabaseName, DeleteError, Prefix, PurgeReport, Selection};
use kvdb_client::api;

use super::auth::Caller;
use super::backend::Member;
use super::budget::Resource;
use super::errors::ReadProblem;
use super::grant::Target;
use super::partitions::require_whole;
use crate::config::Scope;
use crate::problem::{Code, Problem};

pub(crate) async fn delete_prefix(
    caller: &Caller,
    name: &DatabaseName,
    prefix: &Prefix,
) -> Result<api::PrefixDeleted, Problem> {
    let service = caller.after_first_sync(None).await?.authorize_in(
        Scope::Write,
        name,
        Target::Prefix(prefix),
    )?;
    require_whole(name)?;
    let _slot = caller
        .slots(Resource::Listings, service.listing_slots(name, prefix))
        .await?;
    let deleted = match service.member() {
        Some(member) => {
            let fleet = caller.guard(member);
            let deleted = fleet.delete_prefix(name, prefix, options(caller, member));
            deleted.await.map_err(|error| fleet_problem(name, error))?
        }
        None => service.local(service.copies.delete_prefix(name, prefix).await)?,
    };
    Ok(api::PrefixDeleted { deleted })
}

pub(crate) async fn purge(
    caller: &Caller,
    name: &DatabaseName,
    selection: Selection,
    wait: Duration,
) -> Result<api::PurgeReport, Problem> {
    // A purge discards the history of all keys, whichever it selects.
    let service = caller
        .after_sync()
        .await?
        .authorize_in(Scope::Admin, name, Target::Database)?;
    require_whole(name)?;
    let _slot = caller.slot(Resource::Listings).await?;
    Ok(describe(&match service.member() {
        Some(member) => {
            let fleet = caller.guard(member);
            let report = fleet.purge(name, selection, options(caller, member), wait);
            report.await.map_err(|error| fleet_problem(name, error))?
        }
        None => service.local(service.copies.purge(name, &selection, wait).await)?,
    }))
}

pub(crate) async fn status(
    caller: &Caller,
    name: &DatabaseName,
    wait: Duration,
) -> Result<api::PurgeReport, Problem> {
    let service = caller.authorize_in(Scope::Admin, name, Target::Database)?;
    service.check_tracks_purges(name)?;
    Ok(describe(&match service.member() {
        Some(member) => {
            let report = member.fleet.purge_status(name, wait);
            report.await.map_err(|error| read_problem(name, error))?
        }
        None => service.local(service.copies.purge_status(name, wait).await)?,
    }))
}

fn options(caller: &Caller, member: &Member) -> WriteOptions {
    WriteOptions {
        deadline: caller.limit(member.deadline),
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

fn read_problem(name: &DatabaseName, failure: ReadFailure) -> Problem {
    *ReadProblem::new(name, failure).problem
}

fn fleet_problem(name: &DatabaseName, error: DeleteFailure) -> Problem {
    let detail = error.to_string();
    let code = match error {
        DeleteFailure::NotStarted(failure) => return read_problem(name, failure),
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
                error @ (kvdb::WriteError::ReadOnly | kvdb::WriteError::NotGranted { .. }),
            ) => return error.into(),
            DeleteError::Write(error) => Self::from(error).code,
            _ => Code::Internal,
        };
        Self::new(code, detail).maybe_written()
    }
}
