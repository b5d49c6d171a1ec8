//! The display names of subscribers.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

use super::Group;
use kvdb_proto::internal::admission::{MemberName, MemberNames};

impl Group {
    /// A node's label in messages. Any node can choose any name, so the name is followed by the end of the peer id.
    pub(crate) fn label(&self, peer: &PeerId) -> String {
        let id = peer.to_string();
        let end = id.get(id.len().saturating_sub(8)..).unwrap_or(&id);
        match self.roster().presence(peer).and_then(|it| it.name.as_ref()) {
            _ if *peer == self.me => "this node".to_owned(),
            Some(name) => format!("{} (…{end})", name.as_str()),
            None => id,
        }
    }
}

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
