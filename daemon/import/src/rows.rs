//! Reads delimited rows, adding what the `csv` crate leaves out: a size limit, exact line numbers and strict quoting.

use std::collections::VecDeque;
use std::io::{self, Read};

use crdt::limits::MAX_VALUE_BYTES;
use csv::{ByteRecord, Reader, ReaderBuilder};

use crate::text::LineCounter;
use crate::{ImportError, Position};

/// Fits a value of the maximum size that consists of quotes, and other columns.
const MAX_ROW_BYTES: usize = 4 * MAX_VALUE_BYTES;

/// Keeps the bytes that were read but not yet returned as a row.
struct Recorder<'a> {
    input: &'a mut dyn Read,
    pending: VecDeque<u8>,
}

impl Read for Recorder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.pending.len() > MAX_ROW_BYTES {
            return Err(io::Error::other(format!(
                "the row exceeds the limit of {MAX_ROW_BYTES} bytes; check for an unclosed quote"
            )));
        }
        let length = self.input.read(buffer)?;
        self.pending.extend(buffer.split_at(length).0);
        Ok(length)
    }
}

pub(crate) struct Row {
    pub(crate) line: u64,
    pub(crate) cells: ByteRecord,
    /// The number of the first column with invalid quoting.
    pub(crate) misquoted: Option<usize>,
    /// Whether quotes were removed from a cell.
    pub(crate) unquoted: bool,
}

pub(crate) struct Rows<'a> {
    reader: Reader<Recorder<'a>>,
    lines: LineCounter,
    quoting: bool,
}

impl<'a> Rows<'a> {
    pub(crate) fn new(input: &'a mut dyn Read, separator: u8, quoting: bool) -> Self {
        let input = Recorder {
            input,
            pending: VecDeque::new(),
        };
        Self {
            reader: ReaderBuilder::new()
                .delimiter(separator)
                .quoting(quoting)
                .has_headers(false)
                .flexible(true)
                .from_reader(input),
            lines: LineCounter::default(),
            quoting,
        }
    }

    /// Reads the next row that is not blank.
    pub(crate) fn read(&mut self) -> Result<Option<Row>, ImportError> {
        let mut cells = ByteRecord::new();
        loop {
            let start = self.reader.position().byte();
            let found = self.reader.read_byte_record(&mut cells);
            let length = usize::try_from(self.reader.position().byte() - start).unwrap_or(0);
            let source: Vec<u8> = self.reader.get_mut().pending.drain(..length).collect();
            let ends = source.iter().take_while(|byte| b"\r\n".contains(byte));
            let (blank, source) = source.split_at(ends.count());
            self.lines.advance(blank);
            let line = self.lines.line();
            self.lines.advance(source);
            if !found.map_err(|error| Position::Line(line).error(error))? {
                return Ok(None);
            }
            if !cells.as_slice().trim_ascii().is_empty() {
                let misquoted = misquoted(source, &cells).filter(|_| self.quoting);
                let quotes = |bytes: &[u8]| bytes.split(|byte| *byte == b'"').count();
                let unquoted = quotes(source) > quotes(cells.as_slice());
                return Ok(Some(Row {
                    line,
                    cells,
                    misquoted,
                    unquoted,
                }));
            }
        }
    }
}

/// The parser accepts an unclosed quote and swallows the following rows. Quoting each cell again reveals that.
fn misquoted(mut source: &[u8], cells: &ByteRecord) -> Option<usize> {
    for (cell, column) in cells.iter().zip(1..) {
        let mut length = cell.len();
        if source.starts_with(b"\"") {
            let parts: Vec<_> = cell.split(|byte| *byte == b'"').collect();
            let quoted = [b"\"", parts.join(&b"\"\""[..]).as_slice(), b"\""].concat();
            if !source.starts_with(&quoted) {
                return Some(column);
            }
            length = quoted.len();
        }
        source = source.get(length + 1..).unwrap_or_default();
    }
    None
}
