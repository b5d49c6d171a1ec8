//! Validates an operator's requests: creating, dropping and reconfiguring databases.

use crdt::{DatabaseId, DatabaseName};

use super::Proposal;
use crate::Durability;
use crate::claims::read_quorum;
use crate::controller::context::Context;
use crate::controller::holdings::{Databases, View};
use crate::interface::{RecordDone, RegistryError};
use crate::limits::{DEFAULT_WRITE_QUORUM, MAX_DATABASES, MAX_HOLDERS};
use crate::registry::{
    NewSettings, REGISTRY_NAME, Settings, claim_key, database_key, dropped_key, encode_number,
};

fn check_holders(cx: &Context, holders: u8) -> Result<(), RegistryError> {
    if !(1..=MAX_HOLDERS).contains(&holders) {
        return Err(RegistryError::Holders { holders });
    }
    let members = cx.membership.known();
    if usize::from(holders) > members {
        Err(RegistryError::Members { holders, members })
    } else {
        Ok(())
    }
}

fn absent(cx: &Context, name: &DatabaseName) -> Result<Proposal, RegistryError> {
    if cx.registry.dropped_below(name) > 0 {
        return Ok(Proposal::Redundant(RegistryError::NotThere));
    }
    Err(RegistryError::NotThere)
}

pub(crate) fn create(
    cx: &mut Context,
    databases: &Databases,

    name: &DatabaseName,
    wanted: NewSettings,
) -> Result<Proposal, RegistryError> {
    let NewSettings {
        holders,
        durability,
        stage,
    } = wanted;
    check_holders(cx, holders)?;
    let needed = durability.needed();
    if !(1..=holders).contains(&needed) {
        return Err(RegistryError::Durability { needed, holders });
    }
    if name.as_str() == REGISTRY_NAME {
        return Err(RegistryError::ReservedName);
    }
    if !cx.local.store_checked || !cx.is_member() {
        return Err(RegistryError::NotReady);
    }
    if cx.registry.current(name).is_some() {
        return Ok(Proposal::Redundant(RegistryError::Exists));
    }
    if (View { cx, databases }).is_importing(name) {
        return Err(RegistryError::NotReady);
    }
    if cx.registry.count() >= MAX_DATABASES {
        return Err(RegistryError::TooMany);
    }
    let generation = cx.registry.dropped_below(name);
    let change = cx.out.random() >> 1;
    let mut settings = Settings {
        holders,
        least: holders,
        durability,
        creator: cx.me,
        change,
    };
    settings.least = settings.write_quorum();
    let id = DatabaseId::of(name, generation);

    let entries = settings.entries(name, generation, stage);
    Ok(Proposal::Write(RecordDone::Created(id), entries))
}

pub(crate) fn drop_database(cx: &Context, name: &DatabaseName) -> Result<Proposal, RegistryError> {
    let Some((id, live)) = cx.registry.current(name) else {
        return absent(cx, name);
    };
    let below = encode_number(live.generation + 1);
    Proposal::put(
        RecordDone::Dropped(id),
        dropped_key(name, &cx.me),
        below,
        Vec::new(),
    )
}

pub(crate) fn set_holders(
    cx: &mut Context,

    name: &DatabaseName,
    holders: u8,
    durability: Option<Durability>,
) -> Result<Proposal, RegistryError> {
    check_holders(cx, holders)?;
    let change = cx.out.random() >> 1;
    let Some((id, live)) = cx.registry.current(name) else {
        return absent(cx, name);
    };
    let (claims, alive) = (cx.registry.claims(&id), cx.membership.live());
    let (members, gone): (Vec<_>, Vec<_>) = claims
        .iter()
        .partition(|(peer, _)| cx.membership.is_member(peer));
    let mut least = live.least;
    let mut removed = Vec::new();
    if holders < live.settings.holders {
        // Each forgotten holder may have had a copy of a confirmed write. Its claim is removed
        // at once, because too few members may remain for a normal eviction.
        let lost = gone.iter().filter(|(_, claim)| claim.ever_ready).count();
        least = least.saturating_sub(u8::try_from(lost).unwrap_or(u8::MAX));
        removed = gone
            .iter()
            .filter_map(|(peer, _)| claim_key(&id, peer))
            .collect();
        // Do not reduce the holders while one is offline or recovering: its lost disk could
        // then count as a whole quorum.
        if least == 0
            || members
                .iter()
                .any(|(peer, claim)| !alive.contains(peer) || claim.ever_ready != claim.was_ready)
        {
            return Err(RegistryError::Away);
        }
    }
    let kept = match live.settings.durability {
        // The result must not depend on how far the database has grown.
        _ if cx.registry.stage(&id).is_some() => {
            Durability::Require(DEFAULT_WRITE_QUORUM.min(holders))
        }
        // A durability that required all holders continues to require all.
        Durability::Require(k) if k == live.settings.holders => Durability::Require(holders),
        Durability::Prefer(k) if k == live.settings.holders => Durability::Prefer(holders),
        other => other,
    };
    let (least, creator) = (least.min(holders), live.settings.creator);
    let mut settings = Settings {
        holders,
        least,
        durability: kept,
        creator,
        change,
    };
    if let Some(durability) = durability {
        change_durability(cx, &id, &mut settings, durability)?;
    }
    let key = database_key(name, live.generation);
    Proposal::put(RecordDone::Changed, key, settings.encode(), removed)
}

pub(crate) fn set_durability(
    cx: &mut Context,

    name: &DatabaseName,
    durability: Durability,
) -> Result<Proposal, RegistryError> {
    let change = cx.out.random() >> 1;
    let Some((id, live)) = cx.registry.current(name) else {
        return absent(cx, name);
    };
    let mut settings = Settings {
        least: live.least,
        change,
        ..live.settings.clone()
    };
    change_durability(cx, &id, &mut settings, durability)?;
    let key = database_key(name, live.generation);
    Proposal::put(RecordDone::Changed, key, settings.encode(), Vec::new())
}

fn change_durability(
    cx: &Context,
    id: &DatabaseId,
    settings: &mut Settings,
    durability: Durability,
) -> Result<(), RegistryError> {
    let needed = durability.needed();
    if !(1..=settings.holders).contains(&needed) {
        return Err(RegistryError::Durability {
            needed,
            holders: settings.holders,
        });
    }
    settings.durability = durability;
    if settings.write_quorum() < settings.least {
        settings.least = settings.write_quorum();
        // A lower write quorum means a higher read quorum; without it the database would stop serving.
        let claims = cx.registry.claims(id);
        if claims.values().any(|claim| claim.ever_ready)
            && cx.copies(id) < read_quorum(claims, settings.least)
        {
            return Err(RegistryError::Away);
        }
    }
    Ok(())
}
