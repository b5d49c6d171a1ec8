//! Listing, creating, changing and dropping databases.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::internal::partition::{Layout, base_name};
use hoarder::controller::DatabaseView;
use hoarder::internal::databases_of;
use hoarder::{DatabaseSettings, Fleet, PartitionError, Partitioning};
use kvdb::{DatabaseInfo, DatabaseName};
use kvdb_client::api::internal::NewDatabase;
use kvdb_client::{Durability, api};

use super::auth::Caller;
use super::backend::{Member, Service};
use super::errors::{diagnosed, no_database};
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

/// The items of a page, and the cursor of the next page.
type Paged<T> = Result<(Vec<T>, Option<String>), Problem>;

impl Page {
    pub(super) async fn of_fleet(self, fleet: &Fleet) -> Paged<DatabaseView> {
        let Self { after, limit } = self;
        let views = fleet.look(move |fleet, _| fleet.databases_view(after.as_ref(), limit + 1));
        Ok(cut(views.await?, limit, |view| &view.name))
    }

    async fn of_node(self, service: &Service) -> Paged<DatabaseInfo> {
        let Self { after, limit } = self;
        let infos = service.with_node(move |node| node.databases_after(after.as_ref(), limit + 1));
        Ok(cut(infos.await?, limit, |info| &info.name))
    }
}

fn cut<T>(
    mut items: Vec<T>,
    limit: usize,
    name: fn(&T) -> &DatabaseName,
) -> (Vec<T>, Option<String>) {
    let more = items.len() > limit;
    items.truncate(limit);
    let last = items.last().filter(|_| more);
    let next = last.map(|item| name(item).to_string());
    (items, next)
}

/// Lists the databases that the caller may use.
pub(crate) async fn list(caller: &Caller, page: Page) -> Result<api::Databases, Problem> {
    let (service, token) = caller.authorize_filtered(Scope::Read)?;
    let mut list = match token.grant.database.clone() {
        None => list_page(service, page).await?,
        Some(name) => {
            let on_page = page.after.is_none_or(|after| after < name);
            let found = summary_of(service, name).await?.filter(|_| on_page);
            api::Databases {
                databases: Vec::from_iter(found),
                next: None,
            }
        }
    };
    for summary in &mut list.databases {
        summary.directory.take_if(|_| token.grant.is_limited());
        if token.grant.prefix.is_some() {
            (summary.digest, summary.keys, summary.revision) = (None, None, None);
        }
    }
    Ok(list)
}

async fn summary_of(
    service: &Service,
    name: DatabaseName,
) -> Result<Option<api::DatabaseSummary>, Problem> {
    if let Ok(Some(layout)) = databases_of(&service.kvdb).layouts().get(&name) {
        return Ok(partitioned_summaries(service, vec![(name, layout)])
            .await?
            .pop());
    }
    let mut local = service
        .with_node(|node| node.databases())
        .await?
        .into_iter();
    let Some(member) = service.member() else {
        return Ok(local.find(|info| info.name == name).map(standalone_summary));
    };
    let view = member
        .fleet
        .look(move |fleet, _| fleet.database_view(&name))
        .await?;
    Ok(view.map(|view| fleet_summary(&view, local.find(|info| info.id == view.database).as_ref())))
}

/// Lists each partitioned database once, at the position of its own name.
async fn list_page(
    service: &Service,
    Page { after, limit }: Page,
) -> Result<api::Databases, Problem> {
    let layouts = databases_of(&service.kvdb).layouts();
    let later = layouts
        .all()
        .filter(|(name, _)| Some(*name) > after.as_ref());
    let later = later
        .take(limit + 1)
        .map(|(name, it)| (name.clone(), it.clone()))
        .collect();
    let api::Databases {
        mut databases,
        next,
    } = list_copies(
        service,
        Page {
            after,
            limit: limit + layouts.partitions(),
        },
    )
    .await?;
    databases.retain(|it| {
        !it.name
            .parse()
            .is_ok_and(|name| matches!(layouts.get(&base_name(&name)), Ok(Some(_))))
    });
    databases.extend(partitioned_summaries(service, later).await?);
    databases.sort_by(|a, b| a.name.cmp(&b.name));
    let has_more = next.is_some() || databases.len() > limit;
    databases.truncate(limit);
    let next = databases
        .last()
        .filter(|_| has_more)
        .map(|it| it.name.clone());
    Ok(api::Databases { databases, next })
}

/// The totals are null unless this node has every partition.
async fn partitioned_summaries(
    service: &Service,
    layouts: Vec<(DatabaseName, Layout)>,
) -> Result<Vec<api::DatabaseSummary>, Problem> {
    let mut summaries = Vec::new();
    for (name, layout) in layouts {
        let (start, count) = (
            crdt::internal::partition::partition_range(&name).start,
            layout.names().len(),
        );
        let mut local = service
            .with_node(move |node| node.databases_after(Some(&start), count))
            .await?;
        local.retain(|it| layout.names().contains(&it.name));
        let failure = local.iter().find_map(|it| it.unavailable.clone());
        let failure =
            failure.or_else(|| (local.len() < count).then(|| "a partition is missing".to_owned()));
        let first = match service.member() {
            Some(member) => {
                let view = member.fleet.look(move |fleet, _| {
                    layout.names().iter().find_map(|it| fleet.database_view(it))
                });
                view.await?.map(|view| fleet_summary(&view, None))
            }
            None => local.first().cloned().map(standalone_summary),
        };
        let all = || failure.is_none().then(|| local.iter());
        summaries.extend(first.map(|first| {
            api::DatabaseSummary {
                digest: all().map(|all| {
                    crdt::Digest(all.map(|it| it.digest.0).fold(0, u128::wrapping_add)).to_string()
                }),
                directory: first
                    .directory
                    .filter(|_| local.is_sorted_by(|a, b| a.directory == b.directory)),
                keys: all().map(|all| all.map(|it| it.keys).sum()),
                name: name.to_string(),
                open: local.iter().any(|it| it.open),
                revision: all().map(|all| all.map(|it| it.revision).sum()),
                unavailable: first.unavailable.map(|_| failure.clone()),
                ..first
            }
        }));
    }
    Ok(summaries)
}

async fn list_copies(service: &Service, page: Page) -> Result<api::Databases, Problem> {
    let Some(member) = service.member() else {
        let (infos, next) = page.of_node(service).await?;
        let databases = infos.into_iter().map(standalone_summary).collect();
        return Ok(api::Databases { databases, next });
    };
    let (views, next) = page.of_fleet(&member.fleet).await?;
    let local = service.with_node(|node| node.databases()).await?;
    let local: BTreeMap<_, _> = local.into_iter().map(|info| (info.id, info)).collect();
    let summary = |view: &DatabaseView| fleet_summary(view, local.get(&view.database));
    let databases = views.iter().map(summary).collect();
    Ok(api::Databases { databases, next })
}

fn standalone_summary(info: DatabaseInfo) -> api::DatabaseSummary {
    api::DatabaseSummary {
        digest: Some(info.digest.to_string()),
        directory: Some(info.directory.display().to_string()),
        generation: info.generation,
        holders: None,
        durability: None,
        id: info.id.to_string(),
        keys: Some(info.keys),
        name: info.name.to_string(),
        open: info.open,
        revision: Some(info.revision),
        unavailable: Some(info.unavailable),
    }
}

fn fleet_summary(view: &DatabaseView, local: Option<&DatabaseInfo>) -> api::DatabaseSummary {
    api::DatabaseSummary {
        digest: local.map(|info| info.digest.to_string()),
        directory: None,
        generation: view.generation,
        holders: Some(view.holders),
        durability: Some(durability_name(view.durability)),
        id: view.database.to_string(),
        keys: local.map(|info| info.keys),
        name: view.name.to_string(),
        open: local.is_some_and(|info| info.open),
        revision: local.map(|info| info.revision),
        unavailable: None,
    }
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
    let (id, view, is_new) = if service.member().is_some() {
        let (view, is_new) = create_in_fleet(service, name, settings, partitioning).await?;
        (view.database, Some(view), is_new)
    } else {
        if has_body && partitioning.is_none() {
            let detail = "creating a database takes no body except its partitioning; to write a key, use …/keys/{key}";
            return Err(Problem::bad_request(detail));
        } else if settings != api::DatabaseSettings::default() {
            service.require_member()?;
        }
        let created = service.database(name).create(partitioning, None).await;
        let is_new = created.map_err(|it| service.problem(name, it))?;
        let first = service.replica(service.parts(name).await?.first()).await?;
        (first.id(), None, is_new)
    };
    let created = api::DatabaseCreated {
        durability: view.as_ref().map(|view| durability_name(view.durability)),
        holders: view.map(|view| view.holders),
        id: id.to_string(),
        name: name.to_string(),
    };
    Ok((created, is_new))
}

async fn create_in_fleet(
    service: &Service,
    name: &DatabaseName,
    settings: api::DatabaseSettings,
    partitioning: Option<Partitioning>,
) -> Result<(DatabaseView, bool), Problem> {
    let member = service.require_member()?;
    let durability = default_durability(&settings)?;
    let wanted = complete_settings(member, settings.holders, durability);
    if let Some(wanted) = wanted {
        check_holders(&member.fleet, wanted.holders).await?;
    }
    let created = service.database(name).create(partitioning, wanted).await;
    let is_new = created.map_err(|it| service.problem(name, it))?;
    let view = view(service, name)
        .await
        .map_err(|problem| match problem.code {
            // One of the two is about to yield.
            Code::DatabaseExists => Problem::new(
                Code::RegistryUnconfirmed,
                format!("{name} is also being created with other partitioning; retry"),
            ),
            _ => problem,
        })?;
    let conflict = match (settings.holders, durability) {
        (Some(asked), _) if asked != view.holders => format!(
            "{} holders, not {asked}; use `kvdb db holders`",
            view.holders
        ),
        (_, Some(asked)) if asked != view.durability => format!(
            "durability {}, not {}; use `kvdb db durability`",
            durability_name(view.durability),
            durability_name(asked)
        ),
        _ => return Ok((view, is_new)),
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
            diagnosed(
                fleet,
                name,
                fleet.reconfigure(name, holders, durability).await,
            )
            .await?;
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
    match service.member() {
        Some(member) => {
            diagnosed(&member.fleet, name, member.fleet.drop_database(name).await).await?;
        }
        None => {
            service.drops.record(name).await;
            service.node.drop_database(name).await?;
        }
    }
    Ok(api::DatabaseDropped {
        dropped: true,
        name: name.to_string(),
    })
}

/// Creates a fleet's configured databases in the background, retrying until the fleet is ready.
pub(crate) fn create_configured(service: Arc<Service>, names: Vec<DatabaseName>) {
    if service.member().is_none() {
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
    let member = service.require_member()?;
    let wanted = name.clone();
    let state = member.fleet.look(move |fleet, _| {
        let first = fleet.membership().live().first().copied();
        (fleet.database_view(&wanted).is_some(), first)
    });
    let (exists, first) = state.await?;
    let exists = exists || service.require_plain(name).is_err();
    if exists || first != Some(service.id) {
        return Ok(exists);
    }
    create_in_fleet(service, name, api::DatabaseSettings::default(), None).await?;
    Ok(true)
}

/// The view of a database, or of its first partition.
pub(super) async fn view(service: &Service, name: &DatabaseName) -> Result<DatabaseView, Problem> {
    let (fleet, parts) = (service.fleet()?, service.parts(name).await?);
    let view = fleet.look(move |fleet, _| fleet.database_view(parts.first()));
    view.await?.ok_or_else(|| no_database(name))
}

/// Fills in the holder count; `None` leaves all settings to the fleet.
fn complete_settings(
    member: &Member,
    holders: Option<u8>,
    durability: Option<hoarder::Durability>,
) -> Option<DatabaseSettings> {
    match (holders, durability, member.defaults) {
        (None, None, DatabaseDefaults::Automatic) => None,
        _ => Some(DatabaseSettings {
            holders: holders.unwrap_or(member.default_holders),
            durability,
        }),
    }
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
