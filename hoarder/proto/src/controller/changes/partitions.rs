//! Applies an operator's request to all partitions of a name in one registry block, which makes it atomic.

use crdt::internal::partition::Layout;
use crdt::{DatabaseName, PartitionError, Partitioning};

use super::{Proposal, admin};
use crate::controller::context::Context;
use crate::controller::holdings::{Databases, View};
use crate::interface::RegistryError;
use crate::limits::MAX_DATABASES;
use crate::registry::{EXPIRY_LEVEL, NewSettings, REGISTRY_NAME};

type Validated = Result<Proposal, RegistryError>;

pub(crate) fn create(
    cx: &mut Context,
    databases: &Databases,
    name: &DatabaseName,
    partitioning: Option<Partitioning>,
    wanted: NewSettings,
) -> Validated {
    if name.is_partition() {
        return Err(PartitionError::NeedsDatabase.into());
    }
    let existing = cx.registry.layouts().get(name)?;
    let layout = match (partitioning, existing) {
        (None, None) => return admin::create(cx, databases, name, wanted),
        (Some(asked), None) if cx.registry.current(name).is_none() => Layout::new(name, asked)?,
        (asked, Some(layout)) if asked.is_none_or(|it| it == layout.partitioning()) => layout,
        _ => return Ok(Proposal::Redundant(PartitionError::Differs.into())),
    };
    if name.as_str() == REGISTRY_NAME {
        return Err(RegistryError::ReservedName);
    }
    // Create only the missing partitions. An imported database lacks any that its standalone node had lost.
    let is_missing = |partition: &&DatabaseName| {
        partitioning.is_some() && cx.registry.current(partition).is_none()
    };
    let missing: Vec<_> = layout.names().iter().filter(is_missing).collect();
    if missing.is_empty() {
        return Ok(Proposal::Redundant(RegistryError::Exists));
    }
    if !cx.supports(EXPIRY_LEVEL) {
        return Err(PartitionError::NotUpgraded.into());
    }
    if (View { cx, databases }).is_importing(name) {
        return Err(RegistryError::NotReady);
    }
    if cx.registry.count() + missing.len() > MAX_DATABASES {
        return Err(RegistryError::TooMany);
    }
    combine(
        missing
            .into_iter()
            .map(|it| admin::create(cx, databases, it, wanted)),
    )
}

/// Changes or drops a database. If a name has several layouts, the plain name or any partition selects one of them.
pub(crate) fn each(
    cx: &mut Context,
    name: &DatabaseName,
    change: impl Fn(&mut Context, &DatabaseName) -> Validated,
) -> Validated {
    let base = name.base_name();
    let selected = match cx.registry.layouts().get(&base) {
        Ok(Some(_)) if name.is_partition() => return Err(PartitionError::NeedsDatabase.into()),
        Ok(Some(layout)) => Some(layout.partitioning()),
        Err(conflict) if cx.registry.current(name).is_none() => return Err(conflict.into()),
        Err(_) => name.partitioning(),
        // The request may be the retry of an unconfirmed drop.
        Ok(None)
            if cx.registry.current(name).is_none()
                && cx.registry.family(&base).any(DatabaseName::is_partition) =>
        {
            return Ok(Proposal::Redundant(RegistryError::NotThere));
        }
        Ok(None) => return change(cx, name),
    };
    let names = cx
        .registry
        .existing(&base)
        .filter(|it| it.partitioning() == selected);
    let names: Vec<_> = names.cloned().collect();
    combine(names.iter().map(|it| change(cx, it)))
}

/// Merges the proposals into one write that reports the first one's result. The first error or redundant proposal is returned instead, if
/// there is one.
fn combine(proposals: impl Iterator<Item = Validated>) -> Validated {
    let mut first = None;
    let mut all = Vec::new();
    for proposal in proposals {
        let Ok(Proposal::Write(done, entries)) = proposal else {
            return proposal;
        };
        first.get_or_insert(done);
        all.extend(entries);
    }
    Ok(Proposal::Write(first.ok_or(RegistryError::NotReady)?, all))
}
