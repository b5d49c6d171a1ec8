//! Listing, creating, changing and dropping databases.

use std::sync::Arc;

use hoarder::internal::Summary;
use hoarder::{DatabaseSettings, Fleet, PartitionError, Partitioning};
use kvdb::DatabaseName;
use kvdb_client::api::internal::NewDatabase;
use kvdb_client::{Durability, api};

use super::auth::Caller;
use super::backend::Service;
use super::errors::diagnosed;
use super::write::{durability_name, fleet_durability, parse_durability};
use crate::config::{DatabaseDefaults, Scope};
use crate::limits::CREATE_AGAIN;
use crate::problem::{Code, Problem};

pub(crate) use hoarder::limits::MAX_HOLDERS;

/// A range of databases in name order.
pub(crate) struct Page {
    pub(crate) after: Option<DatabaseName>,
    pub(crate) limit: usize,
}

/// Lists the databases that the caller may use.
pub(crate) async fn list(caller: &Caller, page: Page) -> Result<api::Databases, Problem> {
    let (service, token) = caller.authorize_filtered(Scope::Read)?;
    let (summaries, next) = match token.grant.database.clone() {
        None => service.databases().list(page.after, page.limit).await?,
        Some(name) => {
            let on_page = page.after.is_none_or(|after| after < name);
            let found = service.databases().summary(name).await?;
            (Vec::from_iter(found.filter(|_| on_page)), None)
        }
    };
    let mut databases: Vec<_> = summaries.iter().filter_map(describe).collect();
    for summary in &mut databases {
        summary.directory.take_if(|_| token.grant.is_limited());
        if token.grant.prefix.is_some() {
            summary.digest = None;
            summary.keys = None;
            summary.revision = None;
        }
    }
    let next = next.map(|it| it.to_string());
    Ok(api::Databases { databases, next })
}

/// The totals of a partitioned database are null unless this node can read every partition.
fn describe(summary: &Summary) -> Option<api::DatabaseSummary> {
    let view = summary.view.as_ref();
    let copies = &summary.copies;
    let local = copies.first().filter(|_| view.is_none());
    let registered = view.map(|view| (view.database, view.generation));
    let (id, generation) = registered.or(local.map(|copy| (copy.id, copy.generation)))?;
    let is_complete = copies.len() == summary.parts;
    let failure = copies.iter().find_map(|it| it.unavailable.clone());
    let has_totals = is_complete && (summary.parts == 1 || failure.is_none());
    let all = || has_totals.then(|| copies.iter());
    let digest = all().map(|all| all.map(|it| it.digest.0).fold(0, u128::wrapping_add));
    let directory = local.filter(|first| copies.iter().all(|it| it.directory == first.directory));
    let missing = (!is_complete).then(|| "a partition is missing".to_owned());
    Some(api::DatabaseSummary {
        digest: digest.map(|sum| crdt::Digest(sum).to_string()),
        directory: directory.map(|copy| copy.directory.display().to_string()),
        generation,
        holders: view.map(|it| it.holders),
        durability: view.map(|it| durability_name(it.durability)),
        id: id.to_string(),
        keys: all().map(|all| all.map(|it| it.keys).sum()),
        name: summary.name.to_string(),
        open: copies.iter().any(|it| it.open),
        revision: all().map(|all| all.map(|it| it.revision).sum()),
        unavailable: local.map(|_| failure.or(missing)),
    })
}

/// Creates a database unless it exists with these settings. Also returns whether it is new.
pub(crate) async fn create(
    caller: &Caller,
    name: &DatabaseName,
    body: Option<NewDatabase>,
) -> Result<(api::DatabaseCreated, bool), Problem> {
    let service = caller.authorize_database_change(name).await?;
    service.check_manages_databases()?;
    let has_body = body.is_some();
    let NewDatabase {
        durability,
        holders,
        partition_depth,
        partitions,
    } = body.unwrap_or_default();
    let settings = api::DatabaseSettings {
        durability,
        holders,
    };
    let partitioning = match (partitions, partition_depth) {
        (None, None) => None,
        (Some(count), Some(depth)) => Some(Partitioning::new(count, depth)?),
        _ => return Err(PartitionError::OutOfRange.into()),
    };
    if has_body && partitioning.is_none() {
        let detail = if settings == api::DatabaseSettings::default() {
            "creating a database takes no body except its partitioning; to write a key, use …/keys/{key}"
        } else {
            "this node is not in a fleet, so a database has no holders or durability of its own; omit those settings"
        };
        service.fleet().map_err(|_| Problem::bad_request(detail))?;
    }
    create_with(service, name, &settings, partitioning).await
}

async fn create_with(
    service: &Service,
    name: &DatabaseName,
    settings: &api::DatabaseSettings,
    partitioning: Option<Partitioning>,
) -> Result<(api::DatabaseCreated, bool), Problem> {
    let database = service.database(name);
    let wanted = complete_settings(service, settings).await?;
    let created = database.create(partitioning, wanted).await;
    let is_new = created.map_err(|it| service.problem(name, it))?;
    let (id, view) = database.identify().await.map_err(|error| {
        let problem = service.problem(name, error);
        if problem.code != Code::DatabaseExists {
            return problem;
        }
        // One of the two is about to yield.
        let detail = format!("{name} is also being created with other partitioning; retry");
        Problem::new(Code::RegistryUnconfirmed, detail)
    })?;
    let conflict = match (&view, settings.holders, wanted.and_then(|it| it.durability)) {
        (Some(view), Some(asked), _) if asked != view.holders => format!(
            "{} holders, not {asked}; use `kvdb db holders`",
            view.holders
        ),
        (Some(view), _, Some(asked)) if asked != view.durability => format!(
            "durability {}, not {}; use `kvdb db durability`",
            durability_name(view.durability),
            durability_name(asked)
        ),
        _ => {
            let created = api::DatabaseCreated {
                durability: view.as_ref().map(|view| durability_name(view.durability)),
                holders: view.map(|view| view.holders),
                id: id.to_string(),
                name: name.to_string(),
            };
            return Ok((created, is_new));
        }
    };
    let detail = format!("{name} already exists with {conflict} or PATCH");
    Err(Problem::new(Code::DatabaseExists, detail))
}

pub(crate) async fn change(
    caller: &Caller,
    name: &DatabaseName,
    settings: api::DatabaseSettings,
) -> Result<api::DatabaseChanged, Problem> {
    let fleet = caller.authorize_database_change(name).await?.fleet()?;
    let durability = match (settings.holders, default_durability(&settings)?) {
        (Some(holders), durability) => {
            check_holders(fleet, holders).await?;
            let changed = fleet.reconfigure(name, holders, durability).await;
            diagnosed(fleet, name, changed).await?;
            None
        }
        (None, Some(durability)) => {
            diagnosed(fleet, name, fleet.set_durability(name, durability).await).await?;
            Some(durability_name(durability))
        }
        (None, None) => {
            let detail = r#"the body must be {"holders": n}, {"durability": word} or both"#;
            return Err(Problem::bad_request(detail));
        }
    };
    Ok(api::DatabaseChanged {
        durability,
        holders: settings.holders,
        name: name.to_string(),
    })
}

/// Drops a database. Its name can be reused as soon as this returns.
pub(crate) async fn drop(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::DatabaseDropped, Problem> {
    let service = caller.authorize_database_change(name).await?;
    service.check_manages_databases()?;
    let database = service.database(name);
    let record = service.drops.record(name);
    let dropped = database.drop_database(record).await;
    dropped.map_err(|it| service.problem(name, it))?;
    Ok(api::DatabaseDropped {
        dropped: true,
        name: name.to_string(),
    })
}

/// Creates a fleet's configured databases in the background, retrying until the fleet is ready.
pub(crate) fn create_configured(service: Arc<Service>, names: Vec<DatabaseName>) {
    if service.fleet().is_err() {
        return;
    }
    kvdb::task::spawn(async move {
        for name in names {
            loop {
                match try_create_configured(&service, &name).await {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(problem) if problem.code == Code::Closed => return,
                    Err(problem) => {
                        tracing::debug!(%name, problem.detail, "cannot create database yet");
                    }
                }
                tokio::time::sleep(CREATE_AGAIN).await;
            }
        }
    });
}

/// Returns whether the database exists. To avoid a race, only the first live member creates it.
async fn try_create_configured(service: &Service, name: &DatabaseName) -> Result<bool, Problem> {
    let wanted = name.clone();
    let state = service.fleet()?.look(move |fleet, _| {
        let first = fleet.membership().live().first().copied();
        (fleet.database_view(&wanted).is_some(), first)
    });
    let (exists, first) = state.await?;
    let exists = exists || service.require_plain(name).is_err();
    if exists || first != Some(service.id) {
        return Ok(exists);
    }
    create_with(service, name, &api::DatabaseSettings::default(), None).await?;
    Ok(true)
}

/// Fills in the holder count; `None` leaves all settings to the fleet. Only members accept settings.
async fn complete_settings(
    service: &Service,
    settings: &api::DatabaseSettings,
) -> Result<Option<DatabaseSettings>, Problem> {
    if *settings == api::DatabaseSettings::default()
        && service.defaults == DatabaseDefaults::Automatic
    {
        return Ok(None);
    }
    let fleet = service.fleet()?;
    let durability = default_durability(settings)?;
    let holders = settings.holders.unwrap_or(service.default_holders);
    check_holders(fleet, holders).await?;
    Ok(Some(DatabaseSettings {
        holders,
        durability,
    }))
}

fn default_durability(
    settings: &api::DatabaseSettings,
) -> Result<Option<hoarder::Durability>, Problem> {
    let durability = settings.durability.as_deref().map(parse_durability);
    match durability.transpose()? {
        Some(Durability::Sync | Durability::Buffered) => Err(Problem::bad_request(
            "a fleet database's durability must be require(k), prefer(k) or local",
        )),
        durability => Ok(durability.map(fleet_durability)),
    }
}

async fn check_holders(fleet: &Fleet, holders: u8) -> Result<(), Problem> {
    let members = fleet.look(|fleet, _| fleet.membership().known()).await?;
    if usize::from(holders) <= members {
        return Ok(());
    }
    let detail = format!(
        "cannot place {holders} holders in a fleet of {members}; add members or use fewer holders"
    );
    Err(Problem::bad_request(detail).with_limit(members))
}
