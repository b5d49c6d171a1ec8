//! Normalizes the log filter. `EnvFilter` takes any unknown word for a module name, and then logs nothing.

use tracing_subscriber::filter::LevelFilter;

/// Prefixes of the modules that an operator may want to see on their own.
const MODULES: [&str; 4] = ["kvdb", "hoarder", "daemon", "libp2p"];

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
