//! Member names, which replace peer ids in terminal tables.

use std::collections::BTreeMap;

use super::args::ServerArgs;

/// Names by peer id.
pub(super) struct Names(BTreeMap<String, String>);

impl Names {
    /// Empty on a standalone node, or if the request fails.
    pub(super) fn fetch(server: &ServerArgs) -> Self {
        let fleet = server.client().ok().and_then(|node| node.members().ok());
        let members = fleet.iter().flat_map(|fleet| &fleet.members);
        let named = members.filter_map(|one| Some((one.peer_id.clone(), one.name.clone()?)));
        Self(named.collect())
    }

    /// The peer's name, or else its id.
    pub(super) fn peer<'a>(&'a self, id: &'a str) -> &'a str {
        self.0.get(id).map_or(id, String::as_str)
    }

    /// The author's name, or else the end of its id, since all ids start alike.
    pub(super) fn author(&self, id: Option<&str>) -> String {
        let Some(id) = id else { return "-".to_owned() };
        let end = id.get(id.len().saturating_sub(8)..).unwrap_or(id);
        self.0.get(id).cloned().unwrap_or_else(|| format!("…{end}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peers_without_a_name_are_shown_by_id() {
        let names = Names([("12D3KooWaaaaaaaa".into(), "node-1".into())].into());
        assert_eq!(names.peer("12D3KooWaaaaaaaa"), "node-1");
        assert_eq!(names.peer("12D3KooWbbbbbbbb"), "12D3KooWbbbbbbbb");
        assert_eq!(names.author(Some("12D3KooWaaaaaaaa")), "node-1");
        assert_eq!(names.author(Some("12D3KooWbbbbbbbb")), "…bbbbbbbb");
        assert_eq!(names.author(None), "-");
    }
}
