//! Adding members. A new member is a learner until the members agree that it votes.

use kvdb_proto::PeerId;

use crate::controller::context::Context;
use crate::interface::RegistryError;
use crate::limits::MAX_MEMBERS;
use crate::membership::public_key;
use crate::registry::{
    Configuration, Entries, QUORUM_CHECK_LEVEL, Voters, encode_number, member_key, retiring_key,
};
use crate::{Moment, Output};

/// Applies the addition of a member.
pub(crate) fn member_added(cx: &mut Context, peer: PeerId, now: Moment) {
    let known_to_all = cx.registry.added().get(&peer) == Some(&true);
    if !cx.membership.is_member(&peer) {
        tracing::info!(%peer, "member added");
    }
    update_voters(cx);
    cx.membership.add(peer, known_to_all, now);
    if peer != cx.me {
        cx.out.push(Output::LetIn(peer));
    }
}

/// Updates the voters of the registry, after a change of the members or of their configuration.
pub(crate) fn update_voters(cx: &mut Context) {
    let has_learners = cx.supports(QUORUM_CHECK_LEVEL);
    let added = cx.registry.added().iter();
    let learners =
        added.filter(|(peer, known)| has_learners && !**known && cx.registry.store(peer).is_none());
    cx.membership
        .set_learners(learners.map(|(peer, _)| *peer).collect());
    cx.fleet = in_force(cx);
    let agreed = cx.fleet.sets().filter(|_| cx.fleet.is_agreed());
    cx.membership.set_agreed(agreed.cloned().collect());
}

fn in_force(cx: &Context) -> Configuration {
    let all = Voters::majority(cx.membership.voters().copied());
    let Some(recorded) = cx.registry.agreed(&cx.registry_id) else {
        // Without agreed voters, as at protocol level 4, a quorum of the established members is needed too, until they all know the new
        // members.
        let old = Voters::majority(cx.membership.established().copied());
        let next = Some(all).filter(|it| *it != old);
        return Configuration {
            next,
            ..Configuration::of(old)
        };
    };
    // Leave out forgotten members: without a majority, an operator forgets them without agreement. A restore can even replace the members'
    // identities, in which case all current voters are used.
    let remaining = |set: &Voters| {
        let peers = set
            .peers
            .iter()
            .filter(|voter| !cx.registry.forgotten().contains(voter));
        let set = Voters::majority(peers.copied());
        let is_usable =
            !set.peers.is_empty() && set.peers.iter().all(|it| cx.membership.is_member(it));
        if is_usable { set } else { all.clone() }
    };
    Configuration {
        number: recorded.number,
        next: recorded.next.as_ref().map(remaining),
        ..Configuration::of(remaining(&recorded.current))
    }
}

/// The entries that add a member, or keep one that is retiring.
pub(crate) fn member_entries(cx: &Context, peer: PeerId) -> Result<Entries, RegistryError> {
    if cx.registry.forgotten().contains(&peer) {
        return Err(RegistryError::Gone);
    }
    if public_key(&peer).is_none() {
        return Err(RegistryError::Identity);
    }
    if cx.membership.known() >= MAX_MEMBERS && !cx.membership.is_member(&peer) {
        return Err(RegistryError::TooManyMembers);
    }
    if cx.registry.retiring().contains(&peer) {
        return Ok(Vec::from_iter(retiring_key(&peer).map(|key| (key, None))));
    }
    let key = member_key(&peer).filter(|_| !cx.registry.added().contains_key(&peer));
    Ok(Vec::from_iter(key.map(|key| (key, Some(encode_number(0))))))
}
