//! Finds the separator and columns of a CSV or TSV file and decodes its rows. Cells are never trimmed or converted.

use std::io::Read;

use csv::ByteRecord;

use crate::collector::{Collector, Parsed, Record, Stop};
use crate::record::{base64, is_base64};
use crate::report::quote;
use crate::rows::{Row, Rows};
use crate::text::NOT_UTF8;
use crate::{Format, ImportError, Options, Position};

/// Rows that are searched for the header.
const HEADER_SEARCH_ROWS: usize = 20;

/// Whether the sample has a header, or rows that need none.
pub(crate) fn is_table(sample: &[u8], options: &Options) -> bool {
    Layout::detect(sample, options).is_ok()
}

pub(crate) fn read(
    input: &mut dyn Read,
    sample: &[u8],
    out: &mut Collector<'_>,
) -> Result<(), Stop> {
    let layout = Layout::detect(sample, out.options)?;
    out.report.format = Some(match layout.separator {
        b'\t' => Format::Tsv,
        _ => Format::Csv,
    });
    let mut rows = Rows::new(input, layout.separator, !out.options.keep_quotes);
    while let Some(row) = rows.read()? {
        let position = Position::Line(row.line);
        if row.line > layout.header_line {
            let parsed = layout.decode(&row, &mut |message| out.report.note(&position, message));
            out.push(&position, parsed)?;
        } else if row.line < layout.header_line && !row.cells.as_slice().starts_with(b"sep=") {
            out.report.note(&position, "row above the header skipped");
        }
    }
    Ok(())
}

#[derive(Default)]
struct Layout {
    separator: u8,
    /// Zero if there is no header.
    header_line: u64,
    header: ByteRecord,
    /// The column names, up to the last one that is not empty.
    names: Vec<String>,
    key: usize,
    value: usize,
    encoding: Option<usize>,
    /// Whether a space follows each separator, as in `key, value`.
    spaced: bool,
}

impl Layout {
    fn detect(sample: &[u8], options: &Options) -> Result<Self, ImportError> {
        let separators: &[u8] = match options.format {
            Some(Format::Tsv) => b"\t",
            Some(_) => b",;|",
            None => b",;|\t",
        };
        let key = options.key_column.as_deref().unwrap_or("key");
        let value = options.value_column.as_deref().unwrap_or("value");
        let named = options.key_column.is_some() || options.value_column.is_some();
        let mut headers = Vec::new();
        let mut headerless = Vec::new();
        for &separator in separators {
            let mut input = sample;
            let mut rows = Rows::new(&mut input, separator, !options.keep_quotes);
            let rows: Vec<Row> = std::iter::from_fn(|| rows.read().ok()?)
                .take(HEADER_SEARCH_ROWS)
                .collect();
            headers.extend(rows.iter().find_map(|row| {
                let layout = Self::from_header(row, separator, key, value).transpose()?;
                Some((row.line, layout))
            }));
            // Without a header, only a leading slash tells a key from a column name.
            let is_pair =
                |row: &Row| row.cells.len() == 2 && row.cells.as_slice().starts_with(b"/");
            if !named && rows.first().is_some_and(is_pair) {
                headerless.push(separator);
            }
        }
        match (headers.into_iter().min_by_key(|(line, _)| *line), headerless.as_slice()) {
            (Some((_, layout)), _) => layout,
            (None, &[separator]) => Ok(Self { separator, names: vec![key.to_owned(), value.to_owned()], value: 1, ..Self::default() }),
            (None, _) => Err(Position::Line(1).error(format!(
                "the format is not recognized; pass --format, or for a table add a header row with {key:?} and {value:?}, or pass --key-column and --value-column"
            ))),
        }
    }

    fn from_header(
        row: &Row,
        separator: u8,
        key: &str,
        value: &str,
    ) -> Result<Option<Self>, ImportError> {
        let mut names: Vec<_> = row
            .cells
            .iter()
            .map(|cell| String::from_utf8_lossy(cell).trim().to_owned())
            .collect();
        while names.pop_if(|name| name.is_empty()).is_some() {}
        let find = |wanted: &str| -> Vec<usize> {
            let columns = names.iter().enumerate();
            columns
                .filter_map(|(at, name)| {
                    (name.to_lowercase() == wanted.to_lowercase()).then_some(at)
                })
                .collect()
        };
        match (find(key).as_slice(), find(value).as_slice()) {
            ([], _) | (_, []) => Ok(None),
            (&[key], &[value]) => Ok(Some(Self {
                separator,
                header_line: row.line,
                header: row.cells.clone(),
                key,
                value,
                encoding: find("encoding")
                    .into_iter()
                    .find(|at| ![key, value].contains(at)),
                spaced: row.cells.iter().skip(1).all(|cell| cell.starts_with(b" ")),
                names,
            })),
            _ => Err(Position::Line(row.line).error(format!(
                "several columns are named {key:?} or {value:?}; rename the others"
            ))),
        }
    }

    fn decode(&self, row: &Row, note: &mut dyn FnMut(&str)) -> Parsed {
        if let Some(column) = row.misquoted {
            return Err(format!(
                "column {column}: unclosed or stray quote; enclose the cell in quotes and double the quotes inside it, or pass --keep-quotes"
            ));
        }
        if row.unquoted && self.separator == b'\t' {
            note("quotes around a cell removed; pass --keep-quotes if they belong to it");
        }
        if row.cells == self.header {
            note("repeated header skipped");
            return Ok(None);
        }
        for (at, cell) in row.cells.iter().enumerate() {
            let used = at == self.key || at == self.value || Some(at) == self.encoding;
            match self.names.get(at) {
                _ if used || cell.trim_ascii().is_empty() => {}
                Some(name) => note(&format!("column {} ({}) not imported", at + 1, quote(name))),
                None => {
                    return Err(format!(
                        "column {}: the table has only {} columns; put quotes around a cell that contains {:?}",
                        at + 1,
                        self.names.len(),
                        char::from(self.separator)
                    ));
                }
            }
        }
        let key = self.cell(row, self.key)?;
        if key != key.trim() {
            note("key begins or ends with whitespace, which is kept");
        }
        let value = self.cell(row, self.value)?;
        if key.is_empty() && value.is_empty() {
            return Ok(None);
        }
        let bytes = match self.encoding {
            Some(at) if is_base64(self.cell(row, at)?, note)? => base64("value", value)?,
            _ => value.into(),
        };
        Ok(Some(Record::new(key.to_owned(), bytes)))
    }

    fn cell<'a>(&self, row: &'a Row, at: usize) -> Result<&'a str, String> {
        let name = self.names.get(at).map_or("", String::as_str);
        let error = |cause| format!("column {name:?}: {cause}");
        let cell = row
            .cells
            .get(at)
            .ok_or_else(|| error("missing; the row has too few cells"))?;
        let cell = std::str::from_utf8(cell).map_err(|_| error(NOT_UTF8))?;
        match cell.strip_prefix(' ').filter(|_| self.spaced && at > 0) {
            Some(rest) if rest.starts_with('"') => Err(error("remove the space before the quote")),
            rest => Ok(rest.unwrap_or(cell)),
        }
    }
}
