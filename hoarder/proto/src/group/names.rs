//! The display names of subscribers.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

use super::Group;
use crate::names::{MemberName, MemberNames};

/// The names of a node and of its groups' subscribers. Nodes choose their own, so duplicates are qualified as in a fleet.
pub fn distinct_names<'a>(
    me: PeerId,
    own: Option<&MemberName>,
    groups: impl Iterator<Item = &'a Group>,
) -> BTreeMap<PeerId, String> {
    let mut names = MemberNames::default();
    for roster in groups.map(Group::roster) {
        let entry = |peer| Some((peer, roster.presence(&peer)?.name.clone()?));
        names
            .0
            .extend(roster.rights().into_keys().filter_map(entry));
    }
    names.0.extend(own.map(|it| (me, it.clone())));
    let peers = names.0.keys();
    peers
        .filter_map(|peer| Some((*peer, names.get(peer)?)))
        .collect()
}
