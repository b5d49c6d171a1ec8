//! Reads [`Settings`] from TOML, flags and environment variables, and layers them.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::schema::Settings;
use super::setting::Setting;

impl Settings {
    /// Reads a configuration file, resolving relative paths against its directory.
    ///
    /// # Errors
    /// If the file cannot be read, or as [`Self::parse`].
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let base = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, base).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Parses TOML, resolving relative paths against `base`.
    ///
    /// # Errors
    /// A one-line message with the syntax error, or with every unknown key and wrong type.
    pub fn parse(text: &str, base: &Path) -> Result<Self, String> {
        let locate = |offset: usize, message: &str| {
            let line = 1 + text
                .bytes()
                .take(offset)
                .filter(|byte| *byte == b'\n')
                .count();
            format!("line {line}: {}", message.replace('\n', " "))
        };
        let table = DeTable::parse(text).map_err(|error| {
            let offset = error.span().unwrap_or_default().start;
            let advice = paste_advice(text, offset).unwrap_or_default();
            locate(offset, &format!("{}{advice}", error.message()))
        })?;
        let mut settings = Self::default();
        let mut entries = Vec::new();
        for (name, value) in table.into_inner() {
            let prefix = format!("{name}.");
            match value.get_ref() {
                DeValue::Table(section) if !settings.names_below(&prefix).is_empty() => {
                    entries.extend(
                        section
                            .iter()
                            .map(|(name, value)| (format!("{prefix}{name}"), value.clone())),
                    );
                }
                _ => entries.push((name.to_string(), value)),
            }
        }
        entries.retain(|(key, _)| !super::upgrade::is_retired(key));
        entries.sort_by_key(|(_, value)| value.span().start);
        let mut errors = Vec::new();
        for (key, value) in entries {
            let offset = value.span().start;
            if let Err(error) = settings.set(&key, value, base) {
                errors.push(locate(offset, &format!("{key}: {error}")));
            }
        }
        if errors.is_empty() {
            Ok(settings)
        } else {
            Err(errors.join("; "))
        }
    }

    fn set(&mut self, key: &str, value: Spanned<DeValue<'_>>, base: &Path) -> Result<(), String> {
        for (setting, declared) in self.all_mut().into_iter().zip(Self::default().all()) {
            let Some(key) = declared.spec().keys().find(|known| *known == key) else {
                continue;
            };
            if setting.is_given() {
                return Err(format!("already set as {}; remove one", setting.spec().key));
            }
            return setting
                .read_toml(key, value.into(), base)
                .map_err(|error| without_value(error.message()));
        }
        if !self.names_below(&format!("{key}.")).is_empty() {
            return Err(format!("must be a section, [{key}]"));
        }
        let section = key.trim_end_matches(|c| c != '.');
        Err(format!(
            "unknown key, expected one of {}",
            self.names_below(section).join(", ")
        ))
    }

    /// The keys and sections directly below a prefix such as `http.`.
    fn names_below(&self, prefix: &str) -> Vec<&'static str> {
        let keys = self.all().into_iter().map(|setting| setting.spec().key);
        let mut names: Vec<_> = keys
            .filter_map(|key| key.strip_prefix(prefix)?.split('.').next())
            .collect();
        names.dedup();
        names
    }

    /// Merges two layers. Values in `self` override `lower`; lists are replaced as a whole.
    #[must_use]
    pub fn over(mut self, mut lower: Self) -> Self {
        // A secret and its file exclude each other, so either replaces both.
        for ((value, file), lower) in self.secrets().into_iter().zip(lower.secrets()) {
            if value.given.is_some() || file.given.is_some() {
                lower.0.given = None;
                lower.1.given = None;
            }
        }
        self.node
            .log
            .given
            .take_if(|filter| filter.trim().is_empty());
        self.or(lower)
    }

    fn secrets(&mut self) -> [(&mut Setting<String>, &mut Setting<PathBuf>); 3] {
        [
            (&mut self.p2p.network_key, &mut self.p2p.network_key_file),
            (&mut self.fleet.join, &mut self.fleet.join_file),
            (&mut self.fleet.secret, &mut self.fleet.secret_file),
        ]
    }

    pub(crate) fn directories(&self) -> Vec<PathBuf> {
        self.store.directories.get()
    }

    /// The data directory, if this layer sets it.
    pub fn data_dir(&self) -> Option<&Path> {
        self.node.data_dir.given.as_deref()
    }

    pub(crate) fn has_http_listen(&self) -> bool {
        self.http.listen.given.is_some()
    }
}

/// Names what copying from a web page or a document has left in the line of a syntax error.
fn paste_advice(text: &str, offset: usize) -> Option<String> {
    let start = text.get(..offset)?.rfind('\n').map_or(0, |end| end + 1);
    let line = text.get(start..)?.lines().next()?;
    if line.trim_start().starts_with("```") {
        return Some("; remove the Markdown code fence".into());
    }
    line.chars().take_while(|c| *c != '#').find_map(|c| {
        let advice = match c {
            '\u{a0}' | '\u{202f}' => "use a plain space instead of the no-break space",
            '‘' | '’' | '“' | '”' | '„' => {
                "use a straight quote instead of the curly quote"
            }
            '\u{200b}'..='\u{200f}' | '\u{2060}' => "remove the invisible character",
            _ if c.is_whitespace() && !c.is_ascii() => "use a plain space instead of",
            _ => return None,
        };
        Some(format!("; {advice} U+{:04X}", u32::from(c)))
    })
}

/// Removes the value that serde quotes in a type error, because it may be a secret.
fn without_value(message: &str) -> String {
    match (message.split_once(": "), message.rsplit_once(", expected ")) {
        (Some((what @ ("invalid type" | "invalid value"), _)), Some((_, wanted))) => {
            format!("{what}, expected {wanted}")
        }
        _ => message.to_owned(),
    }
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings").finish_non_exhaustive()
    }
}

impl Args for Settings {
    fn augment_args(command: Command) -> Command {
        static FLAGS: LazyLock<Vec<Arg>> = LazyLock::new(|| {
            Settings::default()
                .all()
                .iter()
                .flat_map(|setting| setting.flags())
                .collect()
        });
        command.args(FLAGS.iter().map(|flag| {
            let heading = if flag.get_id().as_str().starts_with("fleet.") {
                "Fleet settings (override the configuration file)"
            } else {
                "Node settings (override the configuration file)"
            };
            // Clap reads a variable when it is attached, so attach it again for this parse.
            let variable = flag.get_env().unwrap_or_default();
            flag.clone().env(variable).help_heading(heading)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Settings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut settings = Self::default();
        for setting in settings.all_mut() {
            setting.read_flags(matches);
        }
        Ok(settings)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?.or(std::mem::take(self));
        Ok(())
    }
}
