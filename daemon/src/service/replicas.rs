//! The administration of edge replicas on a member, and their metrics.

use std::collections::BTreeSet;

use hoarder::internal::{Grant, LastSync, LastVitals};
use hoarder::{Fleet, FleetError, NameError, RegistryError, Replica};
use kvdb::health::Severity;
use kvdb::{DatabaseName, PeerId, Prefix};
use kvdb_client::api;
use kvdb_client::api::internal::{EdgeReplica, EdgeReplicas, GrantRequest, Granted, ReplicaReport};

use super::auth::Caller;
use super::backend::Service;
use super::errors::in_registry;
use super::exposition::{LabelledSample, Scrape};
use super::strings;
use crate::config::Scope;
use crate::problem::{Code, Problem};

type Writable = BTreeSet<(DatabaseName, Prefix)>;

pub(super) fn parse_databases(names: &[String]) -> Result<BTreeSet<DatabaseName>, Problem> {
    names
        .iter()
        .map(|name| Ok(DatabaseName::parse(name)?))
        .collect()
}

/// Parses the entries of a request's field.
pub(super) fn parse_prefixes(
    field: &str,
    entries: Option<&Vec<String>>,
    databases: &BTreeSet<DatabaseName>,
) -> Result<Writable, Problem> {
    let parse = |entry: &String| {
        let invalid = |cause: &str| Problem::bad_request(format!("{field} {entry:?}: {cause}"));
        let (name, text) = entry.split_once(':').unwrap_or((entry, "/"));
        let name = databases.iter().find(|it| it.as_str() == name);
        let name = name.ok_or_else(|| {
            invalid("expected DATABASE or DATABASE:/PREFIX, with one of the replica's databases")
        })?;
        let prefix = Prefix::parse(text).map_err(|error| invalid(&error.to_string()))?;
        // An unset variable in `sales:/shops/$SHOP` must not grant every shop.
        if entry.ends_with([':', '/']) || prefix.as_str() != text {
            return Err(invalid(
                "a prefix is written like /shops/7, without empty segments or a final slash",
            ));
        }
        Ok((name.clone(), prefix))
    };
    entries.into_iter().flatten().map(parse).collect()
}

/// Where a grant permits writes, also if it names no prefixes.
fn writable(grant: &Grant) -> Writable {
    let whole = grant.base.databases.iter().filter(|it| grant.is_whole(it));
    whole
        .map(|database| (database.clone(), Prefix::root()))
        .chain(grant.writable.clone())
        .collect()
}

pub(super) fn describe(grant: &Grant) -> Granted {
    let entry = |(name, prefix): (DatabaseName, Prefix)| match prefix.as_str() {
        "/" => name.to_string(),
        prefix => format!("{name}:{prefix}"),
    };
    Granted {
        add_only: grant.add_only.iter().cloned().map(entry).collect(),
        databases: strings(&grant.base.databases),
        site: grant.site.as_ref().map(|site| site.as_str().to_owned()),
        writable: writable(grant).into_iter().map(entry).collect(),
    }
}

pub(crate) async fn list(caller: &Caller) -> Result<EdgeReplicas, Problem> {
    let replicas = all(caller.authorize(Scope::Read)?).await?;
    Ok(EdgeReplicas { replicas })
}

fn report(LastVitals { seen_ms, vitals }: LastVitals, now_ms: u64) -> ReplicaReport {
    ReplicaReport {
        age_seconds: now_ms.saturating_sub(seen_ms) / 1_000,
        conditions: strings(vitals.reasons().iter().map(|it| it.as_str())),
        free_bytes: vitals.free_bytes(),
        health: vitals.severity.map_or("ok", Severity::as_str).to_owned(),
        unsent_writes: vitals.unsent,
    }
}

/// What this member knows about an edge replica.
struct KnownReplica {
    vitals: Option<LastVitals>,
    peer: PeerId,
    grant: Grant,
    last: LastSync,
}

async fn all(service: &Service) -> Result<Vec<EdgeReplica>, Problem> {
    let found = service.fleet()?.look(|fleet, _| {
        let states = fleet.replica_states().into_iter();
        let states: Vec<_> = states
            .map(|(peer, grant, last)| KnownReplica {
                vitals: fleet.replica_vitals(&peer),
                peer,
                grant,
                last,
            })
            .collect();
        (fleet.replica_names(), states)
    });
    let (names, states) = found.await?;
    let now = service.node.time().0;
    let connected: BTreeSet<_> = service.node.peers().iter().map(|it| it.peer).collect();
    let replica = |known| {
        let KnownReplica {
            vitals,
            peer,
            grant,
            last,
        } = known;
        let Granted {
            add_only,
            databases,
            site,
            writable,
        } = describe(&grant);
        let last_sync_ms = (last.synced_ms > 0).then_some(last.synced_ms);
        EdgeReplica {
            add_only,
            connected: connected.contains(&peer),
            databases,
            excluded_writes: last.excluded,
            last_sync_ms: last_sync_ms.map(|at| service.node.clock().offset().to_system(at)),
            last_sync_seconds: last_sync_ms.map(|at| now.saturating_sub(at) / 1_000),
            name: names.get(&peer),
            peer_id: peer.to_string(),
            read_only: grant.base.read_only,
            report: vitals.map(|it| report(it, now)),
            site,
            writable,
        }
    };
    Ok(states.into_iter().map(replica).collect())
}

pub(super) async fn replica_metrics(replica: &Replica, out: &mut Scrape) -> Result<(), Problem> {
    let progress = super::edge::describe(replica).await?;
    out.metric(
        "edge_offline_seconds",
        "Time without a response from a member",
    )
    .value(progress.offline_seconds.unwrap_or(0));
    if let Some(count) = progress.unsent_writes {
        out.metric(
            "edge_unsent_writes",
            "Commits that the fleet has not confirmed",
        )
        .value(count);
    }
    Ok(())
}

pub(super) async fn member_metrics(service: &Service, out: &mut Scrape) -> Result<(), Problem> {
    let replicas = all(service).await?;
    let labels = |replica: &EdgeReplica| {
        vec![
            (
                "replica",
                replica.name.as_ref().unwrap_or(&replica.peer_id).clone(),
            ),
            ("site", replica.site.clone().unwrap_or_default()),
        ]
    };
    let each = |value: fn(&EdgeReplica) -> u64| {
        replicas.iter().map(move |replica| LabelledSample {
            labels: labels(replica),
            value: value(replica),
        })
    };
    let reported = |value: fn(&ReplicaReport) -> Option<u64>| {
        let all = replicas.iter();
        all.filter_map(move |replica| {
            Some(LabelledSample {
                labels: labels(replica),
                value: value(replica.report.as_ref()?)?,
            })
        })
    };
    out.metric(
        "edge_last_sync_timestamp_seconds",
        "A replica's last sync; 0 for never",
    )
    .samples(each(|it| it.last_sync_ms.unwrap_or(0) / 1_000));
    out.metric(
        "edge_excluded_writes",
        "Writes that a replica has set aside",
    )
    .samples(each(|it| it.excluded_writes));
    out.metric(
        "edge_reported_health",
        "A replica's health: 0 ok, 1 warning, 2 critical",
    )
    .samples(reported(|report| match report.health.as_str() {
        "ok" => Some(0),
        "warning" => Some(1),
        _ => Some(2),
    }));
    out.metric(
        "edge_reported_free_bytes",
        "Free space on a replica's fullest disk",
    )
    .samples(reported(|it| it.free_bytes));
    out.metric(
        "edge_reported_unsent_writes",
        "A replica's unconfirmed commits",
    )
    .samples(reported(|it| Some(it.unsent_writes)));
    Ok(())
}

fn unknown(text: &str) -> Problem {
    let detail = format!("{text:?} is not a replica of this fleet; see `kvdb replicas`");
    Problem::new(Code::NoMember, detail)
}

async fn resolve(fleet: &Fleet, text: &str) -> Result<PeerId, Problem> {
    let names = fleet.look(|fleet, _| fleet.replica_names()).await?;
    text.parse()
        .or_else(|_| names.resolve(text))
        .map_err(|error| match error {
            NameError::Ambiguous(names) => Problem::bad_request(format!(
                "several replicas have this name; use one of {}",
                names.join(", ")
            )),
            _ => unknown(text),
        })
}

/// The grant of the site with this name, or else of the replica.
async fn current(fleet: &Fleet, text: &str) -> Result<(Option<PeerId>, Grant), Problem> {
    let site = text.parse().ok();
    let found = fleet.look(move |fleet, _| {
        (
            site.and_then(|it| fleet.site_grant(&it)),
            fleet.replica_states(),
        )
    });
    let (site, states) = found.await?;
    if let Some(grant) = site {
        return Ok((None, grant));
    }
    let peer = resolve(fleet, text).await?;
    let (_, grant, _) = states
        .into_iter()
        .find(|(replica, ..)| *replica == peer)
        .ok_or_else(|| unknown(text))?;
    if let Some(site) = &grant.site {
        let detail = format!(
            "{text} shares the grant of the site {}; name the site instead",
            site.as_str()
        );
        return Err(Problem::bad_request(detail));
    }
    Ok((Some(peer), grant))
}

/// Changes the grant of a site or a replica.
pub(crate) async fn grant(
    caller: &Caller,
    text: &str,
    request: GrantRequest,
) -> Result<Granted, Problem> {
    let fleet = caller.authorize_fleet_change().await?;
    let (replica, mut grant) = current(fleet, text).await?;
    grant.writable = writable(&grant);
    if let Some(names) = &request.databases {
        grant.base.databases = parse_databases(names)?;
        for prefixes in [&mut grant.writable, &mut grant.add_only] {
            prefixes.retain(|(name, _)| grant.base.databases.contains(name));
        }
    }
    if request.writable.is_some() || request.add_only.is_some() {
        let databases = &grant.base.databases;
        grant.writable = parse_prefixes("writable", request.writable.as_ref(), databases)?;
        grant.add_only = parse_prefixes("add-only", request.add_only.as_ref(), databases)?;
    }
    grant.base.read_only = grant.writable.is_empty() && grant.add_only.is_empty();
    if grant.add_only.is_empty() && grant.base.databases.iter().all(|it| grant.is_whole(it)) {
        // The form that older members and replicas understand.
        grant.writable.clear();
    }
    let granted = describe(&grant);
    in_registry(fleet, fleet.change_grant(replica, grant).await).await?;
    Ok(granted)
}

/// Removes the replica with this peer id or name.
pub(crate) async fn remove(caller: &Caller, text: &str) -> Result<api::ReplicaRemoved, Problem> {
    let fleet = caller.authorize_fleet_change().await?;
    let peer = resolve(fleet, text).await?;
    match fleet.remove_replica(peer).await {
        Ok(()) => Ok(api::ReplicaRemoved {
            peer_id: peer.to_string(),
            removed: true,
        }),
        Err(FleetError::Registry(RegistryError::NotThere)) => Err(unknown(text)),
        Err(error) => in_registry(fleet, Err(error)).await,
    }
}
