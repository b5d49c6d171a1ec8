//! Splits a JSON stream into values of bounded size, which `serde_json` then parses.
//!
//! Serde's own streaming reports no positions for valid elements and does not limit their size.

use std::io::{BufRead as _, BufReader, Read};

use serde_json::value::RawValue;

use crate::text::{LineCounter, NOT_UTF8};
use crate::{ImportError, MAX_RECORD_BYTES, Position};

/// The cause of the error for a value within which the input ends.
pub(crate) const TRUNCATED: &str = "invalid record: the JSON is truncated";

pub(crate) struct Scanner<'a> {
    input: BufReader<&'a mut dyn Read>,
    lines: LineCounter,
    value: Vec<u8>,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(input: &'a mut dyn Read) -> Self {
        Self {
            input: BufReader::new(input),
            lines: LineCounter::default(),
            value: Vec::new(),
        }
    }

    pub(crate) fn line(&self) -> u64 {
        self.lines.line()
    }

    pub(crate) fn position(&self) -> Position {
        Position::Line(self.line())
    }

    /// Skips whitespace and returns the next byte without consuming it.
    pub(crate) fn peek(&mut self) -> Result<Option<u8>, ImportError> {
        loop {
            let position = self.position();
            let buffer = self
                .input
                .fill_buf()
                .map_err(|error| position.error(error))?;
            match buffer.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.consume(byte),
                next => return Ok(next),
            }
        }
    }

    fn consume(&mut self, byte: u8) {
        self.lines.advance(&[byte]);
        self.input.consume(1);
    }

    /// Consumes this punctuation if it comes next.
    pub(crate) fn accept(&mut self, byte: u8) -> Result<bool, ImportError> {
        let found = self.peek()? == Some(byte);
        if found {
            self.consume(byte);
        }
        Ok(found)
    }

    pub(crate) fn expect(&mut self, byte: u8) -> Result<(), ImportError> {
        if self.accept(byte)? {
            return Ok(());
        }
        let cause = match self.peek()? {
            Some(_) => &format!("invalid JSON: expected `{}`", char::from(byte)),
            None => "the input is truncated; export it again",
        };
        Err(self.position().error(cause))
    }

    /// Calls `item` at the start of each item of an array or object. A trailing comma is allowed.
    pub(crate) fn each<E: From<ImportError>>(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        self.expect(open)?;
        while !self.accept(close)? {
            item(self)?;
            if self.peek()? != Some(close) {
                self.expect(b',')?;
            }
        }
        Ok(())
    }

    /// Reads a field name and its colon.
    pub(crate) fn name(&mut self) -> Result<String, ImportError> {
        let position = self.position();
        let name = serde_json::from_str(self.value(&position)?)
            .map_err(|_| position.error("invalid JSON: expected a field name"))?;
        self.expect(b':')?;
        Ok(name)
    }

    /// Reads one valid JSON value. Errors are reported at `position`.
    pub(crate) fn value(&mut self, position: &Position) -> Result<&str, ImportError> {
        self.peek()?;
        self.value.clear();
        let mut nesting = Nesting::default();
        while self.value.len() <= MAX_RECORD_BYTES {
            let buffer = self
                .input
                .fill_buf()
                .map_err(|error| position.error(error))?;
            let length = buffer
                .iter()
                .take_while(|byte| nesting.includes(**byte))
                .count();
            let (part, rest) = buffer.split_at(length);
            let done = buffer.is_empty() || !rest.is_empty();
            self.value.extend_from_slice(part);
            self.lines.advance(part);
            self.input.consume(length);
            if done {
                break;
            }
        }
        let cause = match serde_json::from_slice::<&RawValue>(&self.value) {
            Ok(value) if self.value.len() <= MAX_RECORD_BYTES => return Ok(value.get()),
            Err(error) if !error.is_eof() => match std::str::from_utf8(&self.value) {
                Err(invalid) if invalid.error_len().is_some() => NOT_UTF8.to_owned(),
                // Serde's "key" would be mistaken for the record's key.
                _ => format!("invalid record: {error} of the record")
                    .replace(
                        "key must be a string",
                        "trailing comma or unquoted field name",
                    )
                    .replace("expected value", "not a JSON value"),
            },
            _ if self.value.len() > MAX_RECORD_BYTES => {
                format!("the record exceeds the limit of {MAX_RECORD_BYTES} bytes")
            }
            _ => TRUNCATED.to_owned(),
        };
        Err(position.error(cause))
    }
}

/// Tracks strings and brackets to find the end of a value.
#[derive(Default)]
struct Nesting {
    depth: usize,
    state: State,
}

#[derive(Default, Clone, Copy, PartialEq)]
enum State {
    #[default]
    Start,
    Plain,
    String,
    Escape,
    Done,
}

impl Nesting {
    /// Whether the next byte still belongs to the value.
    fn includes(&mut self, byte: u8) -> bool {
        let closed = |depth| {
            if depth == 0 {
                State::Done
            } else {
                State::Plain
            }
        };
        self.state = match (self.state, byte) {
            (State::Done, _) => return false,
            (State::String, b'\\') => State::Escape,
            (State::String, b'"') => closed(self.depth),
            (State::String | State::Escape, _) | (_, b'"') => State::String,
            (State::Plain, b',' | b']' | b'}' | ..=b' ') if self.depth == 0 => return false,
            (_, b'[' | b'{') => {
                self.depth += 1;
                State::Plain
            }
            (_, b']' | b'}') => {
                self.depth = self.depth.saturating_sub(1);
                closed(self.depth)
            }
            _ => State::Plain,
        };
        true
    }
}

/// Removes the whitespace between tokens. Field order and the digits of numbers stay as written.
pub(crate) fn compact(json: &str) -> Vec<u8> {
    let mut nesting = Nesting::default();
    json.bytes()
        .filter(|byte| {
            nesting.includes(*byte)
                && (nesting.state == State::String || !byte.is_ascii_whitespace())
        })
        .collect()
}
