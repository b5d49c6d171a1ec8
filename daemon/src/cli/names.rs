//! The names of nodes, which replace peer ids on a terminal.

use std::collections::BTreeMap;

use super::output::is_terminal;
use super::server_flags::{ClientArgs, ServerArgs};

/// Names by peer id.
pub(super) struct Names(BTreeMap<String, String>);

impl Names {
    /// Empty for piped output, or if the requests fail.
    pub(super) fn fetch(server: &ServerArgs) -> Self {
        let mut names = BTreeMap::new();
        if is_terminal()
            && let Ok(client) = server.client()
            && let Ok(fleet) = client.members()
        {
            let replicas = client.replicas().ok();
            let replicas = replicas.iter().flat_map(|all| &all.replicas);
            let members = fleet
                .members
                .iter()
                .map(|member| (&member.peer_id, &member.name));
            let all = members.chain(replicas.map(|replica| (&replica.peer_id, &replica.name)));
            names.extend(all.filter_map(|(id, name)| Some((id.clone(), name.clone()?))));
        } else if is_terminal()
            && let Some(progress) = super::replicas::progress(server)
        {
            names = progress.names;
        } else if is_terminal()
            && let Ok(client) = server.client()
            && let Ok(status) = client.full_status()
        {
            names.clone_from(&status.names);
        }
        Self(names)
    }

    /// As [`Self::fetch`], or with a token for only this database the names of its subscribers.
    pub(super) fn of_authors(client: &ClientArgs) -> Self {
        let mut names = Self::fetch(&client.server);
        if names.0.is_empty()
            && is_terminal()
            && let Ok(database) = client.database()
            && let Ok(status) = database.subscription()
        {
            let subscribers = status.subscribers.iter();
            names.0.extend(subscribers.filter_map(|subscriber| {
                Some((subscriber.peer_id.clone(), subscriber.name.clone()?))
            }));
        }
        names
    }

    /// Replaces the ids in a message, except those in addresses and commands.
    pub(super) fn replace(&self, message: &str) -> String {
        let mut in_command = false;
        let words = message.split(' ').map(|word| {
            let id = word.trim_end_matches([',', ';', ':', '.']);
            let name = self.0.get(id).filter(|_| !in_command);
            in_command ^= word.matches('`').count() % 2 == 1;
            name.map_or_else(|| word.to_owned(), |name| word.replace(id, name))
        });
        words.collect::<Vec<_>>().join(" ")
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
