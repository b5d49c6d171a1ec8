//! Adapts a backup's configuration file, so that the restored node cannot open the original's data directories.

use std::cmp::Reverse;
use std::path::PathBuf;

use toml::de::DeTable;

/// Replaces the values of `data_dir` and `store.directories` with the restored directories, the home first. Without them, a node that is
/// given only this file would start empty. All other text stays, even a syntax error, which the node reports when it starts.
pub(crate) fn with_restored_paths(text: &str, directories: &[PathBuf]) -> String {
    let (table, _) = DeTable::parse_recoverable(text);
    let table = table.into_inner();
    let mut paths = directories
        .iter()
        .map(|it| toml::Value::from(&*it.to_string_lossy()));
    let home = paths.next();
    let further = toml::Value::Array(paths.collect());
    let mut edits = Vec::new();
    if let (Some(value), Some(home)) = (table.get("data_dir"), home) {
        edits.push((value.span(), home.to_string()));
    }
    let in_section = table
        .get("store")
        .and_then(|store| store.get_ref().get("directories"));
    for value in in_section.into_iter().chain(table.get("store.directories")) {
        edits.push((value.span(), further.to_string()));
    }
    edits.sort_by_key(|(span, _)| Reverse(span.start));
    let mut text = text.to_owned();
    for (span, replacement) in edits {
        if text.get(span.clone()).is_some() {
            text.replace_range(span, &replacement);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{Settings, template};

    #[test]
    fn no_form_of_a_data_path_survives_a_restore() {
        for text in [
            "data_dir = '/old' # here\n[store]\ndirectories = [\n  '/old/a', # one\n  '/old/b',\n]\ntrash = true",
            "store.directories = ['/old/a']\n\"data_dir\" = \"\"\"/old\"\"\"",
            "store = { trash = true, directories = ['/old/a'] }",
            "'store.directories' = ['/old/a']",
            &template(Path::new("/old")),
        ] {
            let directories = ["/new", "/new/a"].map(PathBuf::from);
            let restored = with_restored_paths(text, &directories);
            assert!(!restored.contains("/old"), "{restored}");
            assert_eq!(restored.contains("trash"), text.contains("trash"));
            let settings = Settings::parse(&restored, Path::new("")).unwrap();
            let home = text.contains("data_dir").then_some(Path::new("/new"));
            assert_eq!(settings.data_dir(), home);
            assert_eq!(settings.directories(), directories[1..]);
        }
    }

    #[test]
    fn syntax_error_stays_without_the_paths() {
        let restored = with_restored_paths("data_dir = '/old'\nlog = = 1\n", &["/new".into()]);
        assert_eq!(restored, "data_dir = \"/new\"\nlog = = 1\n");
    }
}
