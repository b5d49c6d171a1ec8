//! Finds the records in JSON input: in sequence, in arrays, or in etcd's range responses.

use std::io::Read;

use crate::collector::{Collector, Stop};
use crate::record::{Fields, Saved};
use crate::report::quote;
use crate::scanner::{Scanner, TRUNCATED};
use crate::{Format, ImportError, Position, couchdb, documents};

pub(crate) fn read(
    input: &mut dyn Read,
    sample: &[u8],
    out: &mut Collector<'_>,
) -> Result<(), Stop> {
    let has_records = out.options.key_field.is_none();
    let format = if has_records {
        out.options.format
    } else {
        Some(Format::Json)
    };
    let names = first_names(sample);
    let responses = matches!(format, None | Some(Format::Etcd)) && is_etcd(&names);
    out.report.format = format.or(responses.then_some(Format::Etcd));
    let mut scanner = Scanner::new(input);
    if couchdb::is_response(&names, out.options.key_field.as_deref()) {
        return couchdb::read(&mut scanner, out);
    }
    let mut reader = Reader {
        out,
        records: 0,
        ended: false,
        saved: None,
        resembles_export: has_records,
        advice: advice(sample),
        remaining: None,
    };
    while let Some(byte) = scanner.peek()? {
        if responses {
            reader.etcd_response(&mut scanner)?;
        } else if byte == b'[' {
            reader.array(&mut scanner)?;
        } else {
            let position = scanner.position();
            match scanner.value(&position) {
                Err(error) if error.cause == TRUNCATED && reader.lacks_end() => {
                    return reader.cut_short(&position);
                }
                json => reader.record(json?, &position)?,
            }
            scanner.accept(b',')?;
        }
    }
    if let Some(count) = reader.remaining {
        let cause =
            format!("etcd has {count} more keys than the input, which was exported with a limit");
        return out.incomplete(&scanner.position(), &cause);
    }
    if reader.lacks_end() {
        return reader.cut_short(&scanner.position());
    }
    if reader.resembles_export && reader.saved.is_none() && !reader.ended && !responses {
        out.report.incomplete = Some("the input has no end record and may be incomplete".into());
    }
    Ok(())
}

/// What to do about objects that are no records. Flattening several would merge them.
fn advice(mut sample: &[u8]) -> &'static str {
    let mut scanner = Scanner::new(&mut sample);
    let is_object = scanner.peek() == Ok(Some(b'{'));
    // The sample may end anywhere.
    let has_more =
        scanner.value(&Position::Line(1)).is_ok() && matches!(scanner.peek(), Ok(Some(_)));
    if is_object && !has_more {
        "or pass --flatten for nested configuration, or --key-field to store the document whole"
    } else {
        "or pass --key-field NAME to store each document whole, under the value of that field"
    }
}

/// The field names of the object with which the input starts, in lower case.
fn first_names(mut sample: &[u8]) -> Vec<String> {
    let mut names = Vec::new();
    // The sample may end anywhere.
    let _: Result<(), ImportError> = Scanner::new(&mut sample).each(*b"{}", |scanner| {
        names.push(scanner.name()?.to_ascii_lowercase());
        scanner.value(&scanner.position()).map(drop)
    });
    names
}

/// Whether these are the fields of a range response. An empty response has only a header.
fn is_etcd(names: &[String]) -> bool {
    let has = |wanted| names.iter().any(|name| name == wanted);
    (has("kvs") || has("header")) && !has("key") && !has("value")
}

struct Reader<'a, 'b> {
    out: &'a mut Collector<'b>,
    records: u64,
    ended: bool,
    saved: Option<Saved>,
    /// Whether everything so far looks like an export of release 0.8.0 or earlier, which has an end record but no mark.
    resembles_export: bool,
    advice: &'static str,
    /// The keys after etcd's last response. Each page counts its own keys and all later ones.
    remaining: Option<u64>,
}

impl Reader<'_, '_> {
    fn lacks_end(&self) -> bool {
        matches!(self.saved, Some(Saved::Export | Saved::Salvage)) && !self.ended
    }

    fn cut_short(&mut self, position: &Position) -> Result<(), Stop> {
        let cause = format!(
            "the input was cut short: it has {} whole record(s) and no end record",
            self.records
        );
        self.out.incomplete(position, &cause)
    }

    fn array(&mut self, scanner: &mut Scanner<'_>) -> Result<(), Stop> {
        self.resembles_export = false;
        scanner.each(*b"[]", |scanner| {
            let position = Position::Element {
                line: scanner.line(),
                number: self.records + 1,
            };
            self.record(scanner.value(&position)?, &position)
        })
    }

    fn etcd_response(&mut self, scanner: &mut Scanner<'_>) -> Result<(), Stop> {
        let before = self.records;
        let mut count = 0_u64;
        let mut more = false;
        scanner.each(*b"{}", |scanner| {
            let position = scanner.position();
            let name = scanner.name()?;
            if name == "kvs" && scanner.peek()? != Some(b'n') {
                return self.array(scanner);
            }
            let value = scanner.value(&position)?;
            match name.as_str() {
                "count" => count = value.trim_matches('"').parse().unwrap_or(0),
                "more" => more = value == "true",
                "header" | "kvs" => {}
                _ => {
                    let cause = format!("field {}: not part of an etcd response", quote(&name));
                    return Err(position.error(cause).into());
                }
            }
            Ok(())
        })?;
        let remaining = count.saturating_sub(self.records - before).max(more.into());
        self.remaining = (remaining > 0).then_some(remaining);
        Ok(())
    }

    fn record(&mut self, json: &str, position: &Position) -> Result<(), Stop> {
        if self.ended {
            return Err(position
                .error("unexpected data after the end record")
                .into());
        }
        let records = self.records;
        self.records += 1;
        if let Some(field) = &self.out.options.key_field {
            let path = match position {
                Position::Element { .. } => ".[]",
                _ => "",
            };
            return self
                .out
                .push(position, documents::decode(json, field, path));
        }
        let fields = Fields::parse(json);
        self.resembles_export &= fields.is_ok();
        let fields = fields.map_err(|cause| {
            if json.starts_with('{') {
                format!("{cause}, {}", self.advice)
            } else {
                cause
            }
        });
        let end_count = fields.as_ref().map_or(Ok(None), Fields::end_count);
        if let Ok(Some(count)) = end_count {
            self.ended = true;
            if count == records {
                return Ok(());
            }
            let cause = format!("the end record counts {count} records, the input has {records}");
            return self.out.incomplete(position, &cause);
        }
        let parsed = fields.and_then(|mut fields| {
            end_count?;
            if records == 0 {
                self.saved = fields.identify()?;
                self.out.is_saved = self.saved.is_some();
            }
            self.resembles_export &= fields.has("encoding") || fields.has("siblings");
            let report = &mut self.out.report;
            if report.format.is_none() && fields.resembles_consul() {
                report.note(position, "field \"flags\" is not a number, so the file is read as plain JSON; if it is from consul, correct that field");
            }
            let format = *report.format.get_or_insert_with(|| fields.format());
            fields.decode(format, self.advice, &mut |message| report.note(position, message))
        });
        self.out.push(position, parsed)
    }
}
