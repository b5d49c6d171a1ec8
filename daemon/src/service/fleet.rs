//! Fleet administration: membership, placement, draining and recovery.

use std::collections::BTreeSet;

use hoarder::controller::{DatabaseView, FleetStats, RegistryError};
use hoarder::fleet::CanStop;
use hoarder::internal::Voters;
use hoarder::membership::MemberState;
use hoarder::recovery::{CopyKind, DatabasePlan, Plan, Risk};
use hoarder::registry::ClaimState;
use hoarder::{Controller, Fleet, FleetError, MemberNames};
use kvdb::{DatabaseName, PeerId};
use kvdb_client::api::{self, RecoveryState};

use super::auth::Caller;
use super::databases::Page;
use super::errors::in_registry;
use super::grant::Target;
use super::strings;
use super::write::durability_name;
use crate::config::Scope;
use crate::problem::{Code, Problem};

/// Most waiting databases listed in the status.
const MAX_WAITING_SHOWN: usize = 1_000;

/// Parses a peer id or a member's or subscriber's name. The caller must already be authorized for the
/// operation that takes the peer.
pub(crate) async fn resolve_peer(caller: &Caller, text: &str) -> Result<PeerId, Problem> {
    let invalid = match text.parse::<PeerId>() {
        Ok(peer) => return Ok(peer),
        Err(error) => Problem::bad_request(format!("{text:?} is not a peer id: {error}")),
    };
    let service = caller.unauthenticated();
    if let Some(replica) = service.edge() {
        let names = replica.edge().names();
        let found = names.iter().find(|(_, name)| *name == text);
        return found.map(|(peer, _)| *peer).ok_or_else(|| {
            Problem::bad_request(format!(
                "{text:?} is neither a peer id nor the name of a member that this replica knows"
            ))
        });
    }
    let Ok(fleet) = service.fleet() else {
        let names = kvdb::internal::Sharing(&service.node).names();
        let found = names.iter().find(|(_, name)| *name == text);
        return found.map(|(peer, _)| *peer).ok_or(invalid);
    };
    fleet.member_names().await?.resolve(text).map_err(|error| {
        Problem::bad_request(format!(
            "{text:?} is not a peer id, and {error}; see `kvdb members`"
        ))
    })
}

pub(crate) async fn members(caller: &Caller) -> Result<api::Members, Problem> {
    let service = caller.authorize(Scope::Read)?;
    let fleet = service.fleet()?;
    let names = fleet.member_names().await?;
    let zones = fleet.member_zones().await?;
    let state = fleet.look(|fleet, now| (fleet.members_view(now), summary(&fleet.figures(now))));
    let (members, fleet) = state.await?;
    let members = members.iter().map(|view| api::Member {
        capacity: view.capacity,
        draining: view.draining,
        name: names.get(&view.peer),
        peer_id: view.peer.to_string(),
        standing: String::from(match view.standing {
            MemberState::Live => "live",
            MemberState::Suspect => "suspect",
            MemberState::Dead => "dead",
            MemberState::Twice => "twice",
        }),
        this: view.peer == service.id,
        zone: zones.get(&view.peer).map(|zone| zone.as_str().to_owned()),
    });
    let members = members.collect();
    Ok(api::Members { fleet, members })
}

pub(super) async fn status(fleet: &Fleet) -> Result<api::FleetStatus, Problem> {
    let status = fleet.look(|fleet, now| {
        let waiting = fleet.waiting(MAX_WAITING_SHOWN, now).into_iter();
        let waiting = waiting.map(|database| api::WaitingDatabase {
            cause: database.cause,
            name: database.name.to_string(),
        });
        api::FleetStatus {
            not_ready: Some(fleet.unready_cause(now)),
            waiting: Some(waiting.collect()),
            ..summary(&fleet.figures(now))
        }
    });
    Ok(status.await?)
}

fn summary(stats: &FleetStats) -> api::FleetStatus {
    let claim = |(state, count): (&ClaimState, &usize)| (claim_state(*state).to_owned(), *count);
    api::FleetStatus {
        calls: stats.calls,
        checked: stats.checked,
        claims: stats.claims.iter().map(claim).collect(),
        cut_off: stats.cut_off,
        databases: stats.databases,
        draining: stats.draining,
        epoch: format!("{:?}", stats.epoch),
        frozen: stats.frozen,
        live: stats.live,
        members: stats.known,
        not_ready: None,
        serving: stats.serving,
        settled: stats.settled,
        twice: stats.twice,
        waiting: None,
        waiting_writes: stats.waiting,
    }
}

pub(crate) async fn add_member(caller: &Caller, peer: PeerId) -> Result<api::MemberAdded, Problem> {
    let fleet = caller.authorize_fleet_change().await?;
    in_registry(fleet, fleet.add_member(peer).await).await?;
    Ok(api::MemberAdded {
        added: true,
        peer_id: peer.to_string(),
    })
}

pub(crate) async fn forget(caller: &Caller, peer: PeerId) -> Result<api::MemberForgotten, Problem> {
    let service = caller.after_sync().await?.authorize(Scope::Admin)?;
    let fleet = service.fleet()?;
    if peer == service.id {
        let detail = "a node cannot forget itself; send the request to another member";
        return Err(Problem::bad_request(detail));
    }
    match fleet.forget(peer).await {
        Ok(()) => Ok(api::MemberForgotten {
            forgotten: true,
            peer_id: peer.to_string(),
        }),
        Err(FleetError::Registry(RegistryError::NotThere)) => Err(no_member(peer)),
        Err(FleetError::Registry(error @ RegistryError::Retiring)) => {
            // The set of codes is closed, so the CLI recognizes this case by the start of the text.
            Err(Problem::new(
                Code::NoAnswer,
                format!("draining {peer}: {error}"),
            ))
        }
        Err(error) => in_registry(fleet, Err(error)).await,
    }
}

fn no_member(peer: PeerId) -> Problem {
    let detail = format!("{peer} is not a fleet member; see `kvdb members`");
    Problem::new(Code::NoMember, detail)
}

pub(crate) async fn can_stop(caller: &Caller, peer: PeerId) -> Result<api::CanStop, Problem> {
    let fleet = caller.authorize(Scope::Read)?.fleet()?;
    let verdict = match fleet.can_stop(peer).await {
        Err(FleetError::Registry(RegistryError::NotThere)) => return Err(no_member(peer)),
        result => in_registry(fleet, result).await?,
    };
    let mut response = api::CanStop::default();
    response.peer_id = peer.to_string();
    match verdict {
        CanStop::Yes => response.can_stop = true,
        CanStop::NeededBy(name) => {
            response.database = Some(name.to_string());
            response.reason = Some(format!(
                "database {name} would lack a quorum; wait until its other holders are healthy and have caught up, or give it more holders; see `kvdb placement {name}`, and `kvdb status` on each holder"
            ));
        }
        _ => {
            let reason = "no majority of the members would be up; start or add another member; see `kvdb members`";
            response.reason = Some(reason.to_owned());
        }
    }
    Ok(response)
}

/// Starts or stops draining a member, by default this one.
pub(crate) async fn drain(
    caller: &Caller,
    peer: Option<PeerId>,
    draining: bool,
) -> Result<api::DrainState, Problem> {
    let service = caller.after_startup().await.authorize(Scope::Admin)?;
    let peer = peer.unwrap_or(service.id);
    service.fleet()?.drain_member(peer, draining).await?;
    let peer_id = peer.to_string();
    Ok(api::DrainState { draining, peer_id })
}

pub(crate) async fn placements(
    caller: &Caller,
    page: Page,
) -> Result<api::PlacementsResponse, Problem> {
    let fleet = caller.authorize(Scope::Read)?.fleet()?;
    let Page { after, limit } = page;
    let views = fleet.look(move |fleet, _| fleet.databases_view(after.as_ref(), limit + 1));
    let mut views = views.await?;
    let has_more = views.len() > limit;
    views.truncate(limit);
    let mut response = api::PlacementsResponse::default();
    response.next = views
        .last()
        .filter(|_| has_more)
        .map(|it| it.name.to_string());
    response.databases = describe_all(fleet, views).await?;
    Ok(response)
}

pub(crate) async fn placement(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::PlacementResponse, Problem> {
    let service = caller.authorize_in(Scope::Read, name, Target::Database)?;
    let fleet = service.fleet()?;
    let mut views = Vec::new();
    for part in service.parts(name).await?.all() {
        let found = service.database(part).identify().await;
        views.extend(found.map_err(|it| service.problem(part, it))?.1);
    }
    let mut parts = describe_all(fleet, views).await?.into_iter();
    let mut whole = parts.next().ok_or(FleetError::NoDatabase)?;
    whole.placement.name = name.to_string();
    // The members of all partitions. None counts as ready while a partition has no ready holder.
    for part in parts {
        whole.survives = whole.survives.min(part.survives);
        whole.voters.extend(part.voters);
        let all = &mut whole.placement;
        let part = part.placement;
        let is_served = !all.ready.is_empty() && !part.ready.is_empty();
        for (union, more) in [
            (&mut all.desired, part.desired),
            (&mut all.declined, part.declined),
            (&mut all.ready, part.ready),
        ] {
            union.extend(more);
            union.sort();
            union.dedup();
        }
        all.ready.retain(|_| is_served);
        all.claims.extend(part.claims);
        all.member_names.extend(part.member_names);
    }
    Ok(whole)
}

pub(crate) async fn claims(caller: &Caller, page: Page) -> Result<api::Claims, Problem> {
    let api::PlacementsResponse {
        databases, next, ..
    } = placements(caller, page).await?;
    let claims = databases
        .into_iter()
        .flat_map(|one| one.placement.claims)
        .collect();
    Ok(api::Claims { claims, next })
}

/// What a [`DatabaseView`] lacks.
struct Quorum {
    automatic: bool,
    survives: Option<usize>,
    voters: Vec<Voters>,
}

impl Quorum {
    fn of(fleet: &Controller, view: &DatabaseView) -> Self {
        Self {
            automatic: fleet.registry().stage(&view.database).is_some(),
            survives: fleet.survives(&view.database),
            voters: fleet.voters(&view.database),
        }
    }
}

async fn describe_all(
    fleet: &Fleet,
    views: Vec<DatabaseView>,
) -> Result<Vec<api::PlacementResponse>, FleetError> {
    let names = fleet.member_names().await?;
    let all = fleet.look(|fleet, _| {
        let all = views
            .into_iter()
            .map(|view| (Quorum::of(fleet, &view), view));
        all.collect::<Vec<_>>()
    });
    let describe = |(quorum, view): (Quorum, DatabaseView)| {
        let mut response = api::PlacementResponse::from(describe_placement(&view, &names, &quorum));
        response.survives = Some(quorum.survives);
        for Voters { peers, write } in quorum.voters {
            let mut set = api::Voters::default();
            set.name = view.name.to_string();
            set.peer_ids = strings(&peers);
            set.write_quorum = write;
            response.voters.push(set);
        }
        response
    };
    Ok(all.await?.into_iter().map(describe).collect())
}

fn describe_placement(view: &DatabaseView, names: &MemberNames, quorum: &Quorum) -> api::Placement {
    let claims = view.claims.iter().map(|(peer, claim)| api::Claim {
        member_name: names.get(peer),
        id: view.database.to_string(),
        name: view.name.to_string(),
        peer_id: peer.to_string(),
        state: claim_state(claim.state).to_owned(),
        store: format!("{:?}", claim.store),
        wanted: view.desired.contains(peer),
        was_ready: claim.was_ready,
    });
    let claimants = view.claims.iter().map(|(peer, _)| peer);
    let members = claimants.chain(&view.desired).chain(&view.declined);
    api::Placement {
        automatic: quorum.automatic,
        member_names: members
            .chain(quorum.voters.iter().flat_map(|it| &it.peers))
            .filter_map(|peer| Some((peer.to_string(), names.get(peer)?)))
            .collect(),
        claims: claims.collect(),
        declined: strings(&view.declined),
        desired: strings(&view.desired),
        durability: durability_name(view.durability),
        generation: view.generation,
        holders: view.holders,
        id: view.database.to_string(),
        name: view.name.to_string(),
        ready: strings(&view.ready),
    }
}

pub(super) fn claim_state(state: ClaimState) -> &'static str {
    match state {
        ClaimState::Joining => "joining",
        ClaimState::Ready => "ready",
        ClaimState::Leaving => "leaving",
    }
}

pub(crate) async fn recovery_plan(
    caller: &Caller,
    replace_lost: bool,
) -> Result<api::RecoveryPlan, Problem> {
    let fleet = caller
        .after_startup()
        .await
        .authorize(Scope::Admin)?
        .fleet()?;
    let plan = if replace_lost {
        fleet.recovery_plan_replacing_lost().await?
    } else {
        fleet.recovery_plan().await?
    };
    Ok(describe_plan(&plan, RecoveryState::Planned))
}

/// Plans a recovery again and applies it, if it forgets only the listed members.
pub(crate) async fn recover(
    caller: &Caller,
    forget: &BTreeSet<PeerId>,
    replace_lost: bool,
) -> Result<api::RecoveryPlan, Problem> {
    let fleet = caller
        .after_startup()
        .await
        .authorize(Scope::Admin)?
        .fleet()?;
    let plan = if replace_lost {
        fleet.recover_replacing_lost(forget).await?
    } else {
        fleet.recover(forget).await?
    };
    Ok(describe_plan(&plan, RecoveryState::Applied))
}

fn describe_plan(plan: &Plan, state: RecoveryState) -> api::RecoveryPlan {
    api::RecoveryPlan {
        state: if plan.has_changes() {
            state
        } else {
            RecoveryState::NoChanges
        },
        majority_lost: plan.majority_lost,
        present: strings(&plan.present),
        forget: strings(&plan.forget),
        databases: plan.databases.iter().map(describe_recovery).collect(),
    }
}

fn describe_recovery(database: &DatabasePlan) -> api::DatabaseRecovery {
    let trusted = database.trusted.iter().map(|copy| api::TrustedCopy {
        peer_id: copy.peer.to_string(),
        kind: String::from(match copy.kind {
            CopyKind::Intact => "intact",
            CopyKind::Restored => "restored",
            CopyKind::Unverified => "unverified",
        }),
        blocks: copy.blocks,
    });
    api::DatabaseRecovery {
        name: database.name.to_string(),
        holders: database.holders,
        durability: durability_name(database.durability),
        trusted: trusted.collect(),
        lost: strings(&database.lost),
        risk: match database.risk {
            Risk::UnconfirmedWrites => api::Risk::UnconfirmedWrites,
            Risk::ConfirmedWrites => api::Risk::ConfirmedWrites,
            Risk::NoCopy => api::Risk::NoCopy,
        },
    }
}
