//! Validates an operator's requests: creating, dropping and reconfiguring databases.

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;

use super::Proposal;
use crate::Durability;
use crate::controller::context::Context;
use crate::controller::holdings::{Databases, View};
use crate::interface::{RecordDone, RegistryError};
use crate::limits::{MAX_DATABASES, MAX_HOLDERS};
use crate::registry::{
    NewSettings, REGISTRY_NAME, Settings, VOTERS_LEVEL, Voters, database_key, dropped_key,
    encode_number, majority, recreated_key,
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

    let mut entries = settings.entries(name, generation, stage);
    // Record the time of re-creation, so that every member can refuse the retry of a write to an earlier generation.
    if cx.supports(VOTERS_LEVEL) && cx.registry.was_dropped(name) {
        let time = cx
            .clock
            .current(cx.last)
            .map(|crdt::WallTime(unix_ms)| Some(encode_number(unix_ms)));
        entries.extend(recreated_key(name).zip(time));
    }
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
    let voters = cx.registry.holders(&id);
    let is_away = |peer: &PeerId| {
        cx.membership.is_member(peer)
            && !(cx.membership.live().contains(peer) && voters.is_intact(peer))
    };
    // Refuse to reduce N while a voter is down or has lost its copy, because placement could choose that voter to remain.
    if holders < live.settings.holders && voters.configuration.voters().any(is_away) {
        return Err(RegistryError::Away);
    }
    let majority_of = |holders: u8| u8::try_from(majority(holders.into())).unwrap_or(holders);
    let kept = match live.settings.durability {
        // A database with default settings gets a majority, so that the result does not depend on how far it has grown with the fleet.
        _ if cx.registry.stage(&id).is_some() => Durability::Require(majority_of(holders)),
        // A durability that required all holders continues to require all.
        Durability::Require(k) if k == live.settings.holders => Durability::Require(holders),
        Durability::Prefer(k) if k == live.settings.holders => Durability::Prefer(holders),
        Durability::Require(k) if k == majority_of(live.settings.holders) => {
            Durability::Require(majority_of(holders))
        }
        other => other,
    };
    let least = live.least.min(holders);
    let creator = live.settings.creator;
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
    Proposal::put(RecordDone::Changed, key, settings.encode(), Vec::new())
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
        // A lower write quorum means a higher read quorum. Refuse the change if that quorum is unreachable, or the database would stop
        // serving.
        let holders = cx.registry.holders(id);
        let voters = holders.configuration.current.peers.iter().copied();
        let voters = Voters::new(
            voters.filter(|it| cx.membership.is_member(it)),
            settings.least,
        );
        if !voters.peers.is_empty()
            && !voters.is_read_quorum(|voter| cx.is_reachable(voter) && holders.is_intact(voter))
        {
            return Err(RegistryError::Away);
        }
    }
    Ok(())
}
