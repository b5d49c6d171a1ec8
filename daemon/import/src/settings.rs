//! Reads `.env` and Java `.properties` files.
//!
//! The `dotenvy` crate would expand variables from the importer's own environment, and `java-properties` rejects surrogate pairs.

use crate::collector::{Collector, Record, Stop};
use crate::{Format, ImportError, Position};

/// The setting that starts at a line.
struct SettingLine {
    line: u64,
    /// `None` is a name without a value.
    setting: Result<Option<Definition>, &'static str>,
}

/// A name with its value.
#[derive(PartialEq)]
struct Definition {
    name: String,
    value: String,
}

const BLANK: [char; 3] = [' ', '\t', '\x0c'];

/// `text` has only LF line ends.
pub(crate) fn read(
    text: &str,
    format: Option<Format>,
    out: &mut Collector<'_>,
) -> Result<(), Stop> {
    let format = format.map_or_else(|| detect(text), Ok)?;
    out.report.format = Some(format);
    let settings: &mut dyn Iterator<Item = SettingLine> = match format {
        Format::Env => &mut env(text),
        _ => &mut properties(text),
    };
    for SettingLine { line, setting } in settings {
        let position = Position::Line(line);
        if setting == Ok(None) {
            out.report.note(&position, "name without a value skipped");
        }
        if let Ok(Some(Definition { name, value })) = &setting {
            let is_quoted = value.len() > 1 && value.starts_with('"') && value.ends_with('"');
            let doubts = [
                (
                    value.contains("${"),
                    "${...} is stored as written, not expanded",
                ),
                (
                    is_quoted && format == Format::Properties,
                    "quotes are part of the value, as in Java",
                ),
                (
                    name.contains('\u{a0}') || value.contains('\u{a0}'),
                    "a no-break space is kept as text",
                ),
            ];
            for (_, doubt) in doubts.iter().filter(|(applies, _)| *applies) {
                out.report.note(&position, doubt);
            }
        }
        let record = setting
            .map(|parsed| parsed.map(|setting| Record::new(setting.name, setting.value.into())));
        out.push(&position, record.map_err(str::to_owned))?;
    }
    Ok(())
}

/// Almost any text is valid as properties, so an error in a `.env` file is no evidence. Each line must mean the same in both
/// formats, unless it is a `!` comment or a plain `name: value`.
fn detect(text: &str) -> Result<Format, ImportError> {
    let mut format = Format::Env;
    for (line, number) in text.split('\n').zip(1..) {
        let as_env = env(line).next().map(|it| it.setting);
        let as_properties = properties(line).next().map(|it| it.setting);
        match (as_env, as_properties) {
            (a, b) if a == b => {}
            (Some(Err(_)), None) => format = Format::Properties,
            (Some(Err(_)), Some(Ok(Some(Definition { name, value }))))
                if is_plain_pair(line, &name, &value) =>
            {
                format = Format::Properties;
            }
            _ => {
                let cause = "this line means different things in .env and .properties files; pass --format env or --format properties";
                return Err(Position::Line(number).error(cause));
            }
        }
    }
    Ok(format)
}

/// Whether the line is `name: value`, without the quotes or comment that the `.env` dialects with colons would remove.
fn is_plain_pair(line: &str, name: &str, value: &str) -> bool {
    let parts = line.split_once(':').map(|(a, b)| (a.trim(), b.trim()));
    parts == Some((name, value)) && !value.starts_with(['"', '\'']) && !value.contains('#')
}

/// The text before a comment.
fn uncommented(text: &str) -> &str {
    let mut comments = text.match_indices('#').map(|(at, _)| text.split_at(at).0);
    comments
        .find(|before| before.ends_with(BLANK))
        .unwrap_or(text)
}

/// Whether only blanks or a comment remain.
fn is_end(rest: &str) -> bool {
    matches!(rest.trim_start().chars().next(), None | Some('#'))
}

fn env(text: &str) -> impl Iterator<Item = SettingLine> {
    let mut lines = text.split('\n').zip(1..);
    std::iter::from_fn(move || {
        let is_setting = |line: &str| !line.is_empty() && !line.starts_with('#');
        let (line, number) = lines.find(|(line, _)| is_setting(line.trim_start()))?;
        Some(SettingLine {
            line: number,
            setting: env_setting(line, &mut lines.by_ref().map(|(line, _)| line)),
        })
    })
}

fn env_setting<'a>(
    line: &'a str,
    more: &mut dyn Iterator<Item = &'a str>,
) -> Result<Option<Definition>, &'static str> {
    const EXPECTED: &str = "expected NAME=value";
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    // Compose takes the value of such a name from its own environment.
    if matches!(words(uncommented(line))[..], [name] | ["export", name] if is_name(name)) {
        return Ok(None);
    }
    let (name, rest) = line.split_once('=').ok_or(EXPECTED)?;
    let name = match words(name)[..] {
        [name] | ["export", name] if !name.contains([':', '\\', '"', '\'', '!']) => name.to_owned(),
        _ => return Err(EXPECTED),
    };
    let mut chars = rest.trim_start().chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let value = uncommented(rest).trim().to_owned();
        return Ok(Some(Definition { name, value }));
    };
    let mut value = String::new();
    loop {
        match chars.next() {
            None => {
                chars = more.next().ok_or("the quote is never closed")?.chars();
                value.push('\n');
            }
            Some(c) if c == quote => break,
            Some('\\') if quote == '"' => match chars.next() {
                Some('n') => value.push('\n'),
                Some('r') => value.push('\r'),
                Some('t') => value.push('\t'),
                Some(c @ ('"' | '\\' | '$')) => value.push(c),
                other => value.extend(['\\'].into_iter().chain(other)),
            },
            // In a shell, `'C:\'` ends with the backslash. Where that reading fails, it is an escape, as in python-dotenv.
            Some('\\')
                if chars
                    .as_str()
                    .strip_prefix(quote)
                    .is_some_and(|rest| !is_end(rest)) =>
            {
                value.extend(chars.next());
            }
            Some(c) => value.push(c),
        }
    }
    if !is_end(chars.as_str()) {
        return Err("unexpected text after the closing quote");
    }
    Ok(Some(Definition { name, value }))
}

/// Up to three words, which is enough to tell `NAME` and `export NAME` from other text.
fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().take(3).collect()
}

/// Follows `java.util.Properties.load`.
fn properties(text: &str) -> impl Iterator<Item = SettingLine> {
    let mut lines = text
        .split('\n')
        .map(|line| line.trim_start_matches(BLANK))
        .zip(1..);
    std::iter::from_fn(move || {
        let (mut part, number) =
            lines.find(|(line, _)| !line.is_empty() && !line.starts_with(['#', '!']))?;
        let mut line = part.to_owned();
        while (part.len() - part.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            part = lines.next().map_or("", |(line, _)| line);
            line.push_str(part);
        }
        let mut escaped = false;
        let end = line.find(|c| {
            let ends = !escaped && (c == '=' || c == ':' || BLANK.contains(&c));
            escaped = !escaped && c == '\\';
            ends
        });
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        let rest = rest.trim_start_matches(BLANK);
        let value = rest
            .strip_prefix(['=', ':'])
            .unwrap_or(rest)
            .trim_start_matches(BLANK);
        let setting = unescape(name).zip(unescape(value));
        Some(SettingLine {
            line: number,
            setting: setting
                .map(|(name, value)| Some(Definition { name, value }))
                .ok_or("invalid \\u escape; write a backslash as \\\\"),
        })
    })
}

fn unescape(text: &str) -> Option<String> {
    let mut chars = text.chars();
    let mut units = Vec::new();
    while let Some(mut c) = chars.next() {
        if c == '\\' {
            c = match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'f' => '\x0c',
                'u' => {
                    let unit =
                        (0..4).try_fold(0, |sum, _| Some(sum * 16 + chars.next()?.to_digit(16)?));
                    units.push(u16::try_from(unit?).ok()?);
                    continue;
                }
                other => other,
            };
        }
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}
