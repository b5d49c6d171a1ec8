//! Chooses a reader from the options, the file's name and the start of its content.

use std::io::Read;
use std::path::Path;

use crate::collector::{Collector, Stop};
use crate::text::{self, LineCounter, NOT_UTF8};
use crate::{Format, ImportError, Position, json, nested, settings, table};

/// How much of the input is used to detect its format.
const SAMPLE_BYTES: u64 = 64 << 10;
/// The largest `.env`, `.properties` or YAML file. These are parsed in memory.
const MAX_CONFIGURATION_BYTES: usize = 16 << 20;

const START: Position = Position::Line(1);
const NEEDS_FLATTEN: &str = "this looks like YAML; pass --flatten to store one key per leaf";

pub(crate) fn read(input: &mut dyn Read, out: &mut Collector<'_>) -> Result<(), Stop> {
    let options = out.options;
    let mut input = text::decode(input, options.charset).map_err(|error| START.error(error))?;
    let sample = read_up_to(&mut input, SAMPLE_BYTES)?;
    let input = &mut sample.as_slice().chain(input);
    let start = sample.trim_ascii_start();
    if start.is_empty() && (sample.len() as u64) < SAMPLE_BYTES {
        return out.incomplete(&START, "the input is empty");
    }
    if options.key_field.is_some() {
        if options.flatten || !matches!(options.format, None | Some(Format::Json | Format::Ndjson))
        {
            return Err(START
                .error("--key-field stores JSON documents whole, so omit --flatten and --format")
                .into());
        }
        if !matches!(start, [] | [b'{' | b'[', ..]) {
            let cause = pasted_text(start)
                .unwrap_or("--key-field needs JSON objects; for a table, pass --key-column");
            return Err(START.error(cause).into());
        }
        return json::read(input, &sample, out);
    }
    let named = options.file_name.as_deref().and_then(format_of_name);
    let is_json = matches!(start, [] | [b'{' | b'[', ..]);
    let format = match (options.format, named) {
        (Some(format), _) => Some(format),
        (None, Some(Format::Yaml)) if options.flatten => named,
        (None, _) if let Some(cause) = pasted_text(start) => return Err(START.error(cause).into()),
        (None, Some(Format::Yaml)) if !is_json => return Err(START.error(NEEDS_FLATTEN).into()),
        (None, Some(_)) if !is_json => named,
        (None, _) => {
            check_supported(start)?;
            (options.flatten && !is_json).then_some(Format::Yaml)
        }
    };
    match format {
        Some(Format::Yaml) => nested::read_yaml(&configuration(input)?, out),
        None | Some(Format::Json | Format::Ndjson) if options.flatten => {
            nested::read_json(input, out)
        }
        Some(format) if options.flatten => {
            let cause = format!("--flatten applies to JSON and YAML, not to {format}");
            Err(START.error(cause).into())
        }
        Some(Format::Env | Format::Properties) => {
            settings::read(&configuration(input)?, format, out)
        }
        Some(Format::Csv | Format::Tsv) => table::read(input, &sample, out),
        Some(_) => json::read(input, &sample, out),
        None if is_json => json::read(input, &sample, out),
        None if table::is_table(&sample, options) => table::read(input, &sample, out),
        None => {
            let sample = String::from_utf8_lossy(&sample);
            let lines: Vec<_> = significant_lines(&sample).collect();
            let is_setting = |line: &&str| separator(line) == Some('=');
            let is_yaml =
                |line: &&str| line.ends_with(':') || line.starts_with("- ") || *line == "---";
            if lines.iter().any(|line| is_section(line)) {
                Err(unsupported("TOML or INI").into())
            } else if lines
                .first()
                .is_some_and(|line| separator(line).is_some() && !is_yaml(line))
                && lines.iter().any(is_setting)
            {
                settings::read(&configuration(input)?, None, out)
            } else if lines
                .first()
                .is_some_and(|line| is_yaml(line) || separator(line) == Some(':'))
            {
                Err(START
                    .error(format!("{NEEDS_FLATTEN}, or --format properties"))
                    .into())
            } else {
                // Its error says what a table needs.
                table::read(input, sample.as_bytes(), out)
            }
        }
    }
}

/// The error for input that starts with a code fence or a comment.
fn pasted_text(start: &[u8]) -> Option<&'static str> {
    match start {
        [b'`', b'`', b'`', ..] => Some("remove the Markdown code fence"),
        [b'/', b'/' | b'*', b' ', ..] => Some("comments are not supported; remove this one"),
        _ => None,
    }
}

fn format_of_name(path: &Path) -> Option<Format> {
    let name = path.file_name()?.to_str()?.to_ascii_lowercase();
    match name.rsplit_once('.')?.1 {
        "properties" => Some(Format::Properties),
        "yaml" | "yml" => Some(Format::Yaml),
        "json" | "ndjson" | "csv" | "tsv" => None,
        extension => (extension == "env" || name.starts_with(".env.")).then_some(Format::Env),
    }
}

fn check_supported(start: &[u8]) -> Result<(), ImportError> {
    let text = String::from_utf8_lossy(start);
    Err(unsupported(match start {
        [b'<', b'?' | b'!', ..] => "XML or HTML",
        [b'<', ..] if text.contains("</") => "XML or HTML",
        [b'R', b'E', b'D', b'I', b'S', b'0', ..] => "a Redis dump",
        _ if start.starts_with(b"SQLite format") => "an SQLite database",
        _ if start.get(16..20) == Some(b"\xed\xda\x0c\xed") => "an etcd snapshot",
        _ if significant_lines(&text).next().is_some_and(is_section) => "TOML or INI",
        _ => return Ok(()),
    }))
}

fn unsupported(format: &str) -> ImportError {
    START.error(format!(
        "this looks like {format}, which is not supported; convert or export it to JSON, CSV or YAML"
    ))
}

fn significant_lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.split(['\n', '\r']).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '!', ';']))
}

/// Whether the line is like `[server]`.
fn is_section(line: &str) -> bool {
    let name = line.trim_matches(['[', ']']);
    let is_name = name.starts_with(char::is_alphabetic) && !name.contains([',', '{', '=']);
    line.starts_with('[') && line.ends_with(']') && is_name
}

/// The `=` or `:` that follows the line's first word.
fn separator(line: &str) -> Option<char> {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let (name, rest) = line.split_at(line.find(['=', ':'])?);
    let is_name = !name.trim_end().contains([' ', '\t', ',', ';', '|']);
    rest.chars().next().filter(|_| is_name)
}

fn line_after(bytes: &[u8]) -> Position {
    let mut lines = LineCounter::default();
    lines.advance(bytes);
    Position::Line(lines.line())
}

fn read_up_to(input: &mut dyn Read, limit: u64) -> Result<Vec<u8>, ImportError> {
    let mut bytes = Vec::new();
    let read = input.take(limit).read_to_end(&mut bytes);
    read.map_err(|error| line_after(&bytes).error(error))?;
    Ok(bytes)
}

/// The whole input, with LF line ends.
fn configuration(input: &mut dyn Read) -> Result<String, ImportError> {
    let bytes = read_up_to(input, MAX_CONFIGURATION_BYTES as u64 + 1)?;
    if bytes.len() > MAX_CONFIGURATION_BYTES {
        let cause =
            format!("the file exceeds the limit of {MAX_CONFIGURATION_BYTES} bytes; split it");
        return Err(START.error(cause));
    }
    let text = str::from_utf8(&bytes)
        .map_err(|error| line_after(bytes.split_at(error.valid_up_to()).0).error(NOT_UTF8))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}
