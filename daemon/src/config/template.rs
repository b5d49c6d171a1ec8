//! Generates the commented configuration file from the declarations.

use std::path::Path;

use super::schema::Settings;

const HEADER: &str = "\
# kvdb node configuration. Flags override KVDB_ environment variables, which override this file.
# `kvdb run --help` lists every key's variable and flag.
";

/// The configuration file that `kvdb init` writes, with each key's meaning, range and default.
pub fn template(data_dir: &Path) -> String {
    let mut lines = vec![HEADER.to_owned()];
    let mut current = "";
    for setting in Settings::default().all() {
        let spec = setting.spec();
        let (section, name) = spec.key.split_once('.').unwrap_or(("", spec.key));
        // Fleet keys are errors on a standalone node.
        let comment = if section == "fleet" { "# " } else { "" };
        if section != current {
            lines.push(format!("{comment}[{section}]"));
            current = section;
        }
        lines.extend(spec.doc.lines().map(|line| format!("#{line}")));
        lines.extend(
            spec.range
                .as_ref()
                .map(|range| format!("# Range: {} to {}.", range.start(), range.end())),
        );
        let value = match spec.key {
            "data_dir" => Some(toml::Value::from(&*data_dir.to_string_lossy()).to_string()),
            _ => setting.default_toml(),
        };
        lines.push(match value {
            // `kvdb peer` has other defaults for these.
            Some(value) if matches!(spec.key, "p2p.listen" | "p2p.mdns") => {
                format!("# {name} = {value}\n")
            }
            Some(value) => format!("{comment}{name} = {value}\n"),
            None => format!("# {name} = {}\n", spec.example.unwrap_or_default()),
        });
    }
    lines.join("\n")
}
