//! Listing, creating, changing and dropping databases.

use std::collections::BTreeMap;
use std::sync::Arc;

use hoarder::controller::{DatabaseView, RegistryError};
use hoarder::{DatabaseSettings, Fleet, FleetError};
use kvdb::{DatabaseInfo, DatabaseName};
use kvdb_client::{Durability, api};

use super::auth::Caller;
use super::backend::{Member, Service};
use super::errors::{diagnosed, in_database, no_database};
use super::grant::Target;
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

async fn list_page(service: &Service, page: Page) -> Result<api::Databases, Problem> {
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
    settings: Option<api::DatabaseSettings>,
) -> Result<(api::DatabaseCreated, bool), Problem> {
    let service = caller
        .after_sync()
        .await?
        .authorize_in(Scope::Admin, name, Target::Database)?;
    service.check_manages_databases()?;
    let (id, view, is_new) = if let Some(member) = service.member() {
        let (view, is_new) = create_in_fleet(member, name, settings.unwrap_or_default()).await?;
        (view.database, Some(view), is_new)
    } else if settings.is_some() {
        let detail = "creating a database takes no body; to write a key, use …/keys/{key}";
        return Err(Problem::bad_request(detail));
    } else {
        let wanted = name.clone();
        let exists = service.with_node(move |node| node.has_database(&wanted));
        let is_new = !exists.await?;
        (service.open(name).await?.id(), None, is_new)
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
    member: &Member,
    name: &DatabaseName,
    settings: api::DatabaseSettings,
) -> Result<(DatabaseView, bool), Problem> {
    let durability = default_durability(&settings)?;
    let created = match complete_settings(member, settings.holders, durability) {
        Some(wanted) => {
            check_holders(&member.fleet, wanted.holders).await?;
            member.fleet.create(name, wanted).await
        }
        None => member.fleet.create_default(name).await,
    };
    let is_new = match created {
        Err(FleetError::Registry(RegistryError::Exists)) => false,
        created => diagnosed(&member.fleet, name, created)
            .await
            .map(|_| true)?,
    };
    let view = view(&member.fleet, name).await?;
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
    let fleet = caller
        .after_sync()
        .await?
        .authorize_in(Scope::Admin, name, Target::Database)?
        .fleet()?;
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
    let service = caller
        .after_sync()
        .await?
        .authorize_in(Scope::Admin, name, Target::Database)?;
    service.check_manages_databases()?;
    match service.member() {
        Some(member) => {
            diagnosed(&member.fleet, name, member.fleet.drop_database(name).await).await?;
        }
        None => service.node.drop_database(name).await?,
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
    if exists || first != Some(service.id) {
        return Ok(exists);
    }
    create_in_fleet(member, name, api::DatabaseSettings::default()).await?;
    Ok(true)
}

pub(super) async fn view(fleet: &Fleet, name: &DatabaseName) -> Result<DatabaseView, Problem> {
    // Unlike the view, this syncs the registry before it reports a missing database.
    let placement = fleet.placement(name).await;
    placement.map_err(|error| in_database(name, error))?;
    let wanted = name.clone();
    let view = fleet.look(move |fleet, _| fleet.database_view(&wanted));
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
