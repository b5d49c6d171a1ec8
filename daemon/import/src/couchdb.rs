//! Finds the documents in a `CouchDB` response from `_all_docs` or a view, one row at a time.

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::collector::{Collector, Parsed, Stop};
use crate::report::quote;
use crate::scanner::Scanner;
use crate::{Position, documents};

const FIELDS: [&str; 4] = ["total_rows", "offset", "update_seq", "rows"];

#[derive(Deserialize)]
struct Row<'a> {
    #[serde(borrow)]
    doc: Option<&'a RawValue>,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct Revision {
    deleted: bool,
}

/// Whether an object with these fields is a response, and not itself a document.
pub(crate) fn is_response(names: &[String], key_field: Option<&str>) -> bool {
    let is_known =
        |name: &String| FIELDS.contains(&name.as_str()) && key_field != Some(name.as_str());
    names.len() > 1 && names.iter().any(|name| name == "rows") && names.iter().all(is_known)
}

/// Reads one response, or the pages of one.
pub(crate) fn read(scanner: &mut Scanner<'_>, out: &mut Collector<'_>) -> Result<(), Stop> {
    let Some(key_field) = &out.options.key_field else {
        let cause =
            "this looks like an export of CouchDB; pass --key-field _id to store its documents";
        return Err(scanner.position().error(cause).into());
    };
    let mut rows = 0_u64;
    let mut total_rows = 0;
    while scanner.peek()?.is_some() {
        scanner.each(*b"{}", |scanner| {
            let position = scanner.position();
            let name = scanner.name()?;
            match name.as_str() {
                "rows" => scanner.each(*b"[]", |scanner| {
                    rows += 1;
                    let position = Position::Element {
                        line: scanner.line(),
                        number: rows,
                    };
                    let row = scanner.value(&position)?;
                    let parsed = decode(row, key_field, &mut |message| {
                        out.report.note(&position, message);
                    });
                    out.push(&position, parsed)
                })?,
                "total_rows" => total_rows = scanner.value(&position)?.parse().unwrap_or(0),
                known if FIELDS.contains(&known) => {
                    scanner.value(&position)?;
                }
                _ => {
                    let cause = format!("field {}: not part of a CouchDB response", quote(&name));
                    return Err(Stop::from(position.error(cause)));
                }
            }
            Ok(())
        })?;
    }
    if rows < total_rows {
        out.report.incomplete = Some(format!(
            "the input has only {rows} of CouchDB's {total_rows} rows"
        ));
    }
    Ok(())
}

fn decode(row: &str, key_field: &str, note: &mut dyn FnMut(&str)) -> Parsed {
    let row: Row<'_> = serde_json::from_str(row).map_err(|_| "not a row of a CouchDB response")?;
    if let Some(document) = row.doc {
        return documents::decode(document.get(), key_field, ".rows[].doc");
    }
    let revision = row.value.map(|json| serde_json::from_str(json.get()));
    if let Some(Ok(Revision { deleted: true })) = revision {
        note("deleted document skipped");
        return Ok(None);
    }
    Err("field \"doc\": missing; export with include_docs=true, or to store the rows themselves, pipe the input through `jq -c '.rows[]'`".into())
}
