//! The display names of subscribers.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

use super::Group;
use kvdb_proto::internal::admission::{MemberName, MemberNames};

/// The names of a node and of its groups' subscribers. Nodes choose their own, so duplicates are qualified as in a fleet.
pub fn distinct_names<'a>(
    me: PeerId,
    own: Option<&MemberName>,
    groups: impl Iterator<Item = &'a Group>,
) -> BTreeMap<PeerId, String> {
    let mut chosen = BTreeMap::new();
    for roster in groups.map(Group::roster) {
        let entry = |peer| Some((peer, roster.presence(&peer)?.name.clone()?));
        chosen.extend(roster.rights().into_keys().filter_map(entry));
    }
    chosen.extend(own.map(|name| (me, name.clone())));
    MemberNames::new(chosen).distinct()
}
