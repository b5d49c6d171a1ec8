//! Normalizes the log filter. `EnvFilter` takes any unknown word for a module name, and then logs nothing.

use tracing_subscriber::filter::LevelFilter;

/// How log lines are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Prefixes of the modules that an operator may want to see on their own.
const MODULES: [&str; 4] = ["kvdb", "hoarder", "daemon", "libp2p"];

/// Log targets of earlier releases, and where their messages come from now.
const MOVED: &[(&str, &str)] = &[
    ("daemon::http", "daemon::service"),
    ("hoarder::fleet", "hoarder::read"),
    ("hoarder::group", "kvdb::sharing"),
    (
        "hoarder_proto::controller::calls::format_1",
        "hoarder_proto::legacy::format_1",
    ),
    ("kvdb::compact", "kvdb::maintenance::compaction"),
    ("kvdb::engine", "kvdb_proto::engine"),
    ("kvdb::heal", "kvdb::maintenance::reopen"),
    ("kvdb::known", "kvdb::maintenance::peer_progress"),
    ("kvdb::net", "kvdb::transport"),
    ("kvdb::net", "kvdb_proto::replication"),
    ("kvdb::node", "kvdb::api::node"),
    ("kvdb::remembered", "kvdb::maintenance::peer_addresses"),
    ("kvdb::repair", "kvdb::api::repair"),
    ("kvdb::upkeep", "kvdb::maintenance::cleanup"),
    ("kvdb_proto::edge", "kvdb_proto::replication::sync::edge"),
];

/// Returns the filter to use, and a warning if the given one would have hidden the node's whole log.
pub(super) fn normalize(filter: &str) -> (String, Option<String>) {
    let directives: Vec<String> = filter
        .split(',')
        .map(str::trim)
        .filter(|directive| !directive.is_empty())
        .map(|directive| match directive.rsplit_once('=') {
            Some((module, name)) => format!("{module}={}", level(name)),
            None => level(directive).to_owned(),
        })
        .flat_map(with_moved_targets)
        .collect();
    let is_known = |directive: &String| {
        directive.parse::<LevelFilter>().is_ok()
            || MODULES.iter().any(|module| directive.starts_with(module))
    };
    if directives.is_empty() {
        ("info".to_owned(), None)
    } else if directives.iter().any(is_known) {
        (directives.join(","), None)
    } else {
        let warning = format!(
            "log filter {filter:?} names no level or kvdb module, so the level is info; use off, error, warn, info, debug or trace"
        );
        (format!("info,{}", directives.join(",")), Some(warning))
    }
}

/// Translates the level names of other logging systems.
fn level(name: &str) -> &str {
    match name.to_ascii_lowercase().as_str() {
        "warning" => "warn",
        "err" | "fatal" | "critical" => "error",
        "none" => "off",
        _ => name,
    }
}

fn with_moved_targets(directive: String) -> Vec<String> {
    let moved = |(old, new): &(&str, &str)| Some(format!("{new}{}", directive.strip_prefix(old)?));
    let mut directives: Vec<String> = MOVED.iter().filter_map(moved).collect();
    directives.push(directive);
    directives
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_released_target_also_selects_the_modules_that_replace_it() {
        assert_eq!(
            super::normalize("warn,kvdb::net=debug").0,
            "warn,kvdb::transport=debug,kvdb_proto::replication=debug,kvdb::net=debug"
        );
    }
}
